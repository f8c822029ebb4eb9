//! A node's periodic housekeeping: checks the store's health, closes idle connections, measures the command rate,
//! runs eviction and the scrub, and follows the change feeds.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_frontend::command::rdb::new_key_file;
use annulus_frontend::command::{Admin, Services, follow_feeds};
use annulus_frontend::session::{Client, ClientRegistry};
use annulus_kv::ledger::Cause;
use annulus_kv::services::{Evictor, FieldExpirer};
use annulus_model::ring::Candidate;
use tokio_util::sync::CancellationToken;

use crate::admin::NodeAdmin;
use crate::decommission::LeaverClients;
use crate::error::salvage_hint;
use crate::{Ending, handshakes, preflight, status, users};

/// How often the store is checked for failure.
const TICK: Duration = Duration::from_millis(250);
/// Ticks between checks of connections and rates.
const SLOW_TICKS: u32 = 4;

/// Runs until `stopping` is cancelled, or until the node must stop, in which case it returns the reason. `joiner` is
/// the description under which the node would rejoin.
pub(super) async fn run(
    services: Arc<Services>,
    admin: Arc<NodeAdmin>,
    joiner: Option<Candidate>,
    clients: LeaverClients,
    stopping: CancellationToken,
) -> Option<Ending> {
    let (coordinator, feeds) = (Arc::clone(&services.coordinator), follow_feeds(Arc::clone(&services)));
    let is_paused = {
        let services = Arc::clone(&services);
        move || services.client_pause().is_some()
    };
    let scrub_stats = Arc::clone(&admin.scrub_stats);
    let scrubber = Arc::clone(&services.scrubber);
    let scrub = scrubber.run(admin.current_settings().duration("scrub-interval"), &scrub_stats, new_key_file);
    tokio::select! {
        biased;
        ending = users::import_file_during(Arc::clone(&services), run_checks(services, Arc::clone(&admin), joiner, stopping)) => ending,
        () = Box::pin(Evictor::new(&coordinator).run(&is_paused)) => None,
        () = Box::pin(FieldExpirer::new(&coordinator).run(&is_paused)) => None,
        () = scrub => None,
        () = Box::pin(coordinator.catch_up_for_syncs()) => None,
        () = feeds => None,
        () = Box::pin(clients.disconnect_after_handover(&admin)) => None,
        () = Box::pin(handshakes::test_periodically(&admin)) => None,
    }
}

async fn run_checks(
    services: Arc<Services>,
    admin: Arc<NodeAdmin>,
    joiner: Option<Candidate>,
    stopping: CancellationToken,
) -> Option<Ending> {
    let clock = Arc::clone(&admin.env.clock);
    let mut last = (services.stats.total_calls(), clock.monotonic());
    let (mut logged, mut warnings) = (BTreeSet::new(), BTreeSet::new());
    let mut advisories = BTreeSet::new();
    for tick in 1_u32.. {
        tokio::select! {
            biased;
            () = stopping.cancelled() => return None,
            () = tokio::time::sleep(TICK) => {}
        }
        if let Some(reason) = admin.replica.failure() {
            return Some(Ending::Failed(reason));
        }
        let topology = admin.agreement.current().topology();
        if topology.was_removed(admin.identity.node_id) {
            let is_given_up =
                admin.replica.data_loss().is_some_and(|suspect_data| suspect_data.cause == Cause::GivenUp);
            if !is_given_up && joiner.is_some_and(|joiner| preflight::replacement(&topology, &joiner).is_some()) {
                return Some(Ending::Replaced);
            }
            return Some(if is_given_up { Ending::GivenUp } else { Ending::Left });
        }
        if admin.cluster.get().is_none() && topology.is_multi_node() {
            return Some(Ending::Accompanied);
        }
        admin.record_moves();
        services.limit_tracked_keys();
        services.coordinator.repropose_refused();
        if let Some(txns) = services.coordinator.transactions() {
            txns.resolve_old_locks();
        }
        if tick.is_multiple_of(SLOW_TICKS) {
            if preflight::is_refused_as_duplicate(&admin.peers) {
                return Some(Ending::Twin);
            }
            services.coordinator.sweep_txn_logs();
            services.backups.expire_snapshots();
            truncate_spill_file(&admin);
            log_corruption(&admin, &mut logged);
            admin.cluster_settings.refresh(&admin);
            warnings = log_changes(&warnings, admin.warnings(), |text| tracing::error!("{text}"));
            advisories = log_changes(&advisories, status::logged_advisories(&admin), |text| tracing::warn!("{text}"));
            let now = (services.stats.total_calls(), clock.monotonic());
            let elapsed_ms = now.1.saturating_sub(last.1).as_millis().max(1) as u64;
            admin.set_command_rate(now.0.saturating_sub(last.0) * 1000 / elapsed_ms);
            last = now;
            let idle_ms = admin.tunables().idle_timeout_ms.load(Ordering::Relaxed);
            close_idle(&services.registry, clock.wall_ms(), idle_ms);
        }
    }
    None
}

fn truncate_spill_file(admin: &NodeAdmin) {
    if admin.spill.has_unused_end() {
        let spill = Arc::clone(&admin.spill);
        // If the pool is full, the next call tries again.
        _ = admin.env.pool.run(Box::new(move || spill.truncate()));
    }
}

/// Logs each corrupt SSTable once, with advice.
fn log_corruption(admin: &NodeAdmin, logged: &mut BTreeSet<String>) {
    for damage in admin.replica.engine().damage() {
        if !logged.contains(&damage) {
            let remedy = salvage_hint(admin.identity().data.as_ref());
            tracing::error!(
                "{damage}: all other keys are served; with three or more replicas the node repairs itself, and otherwise \
                 reads of the affected keys fail: {remedy}"
            );
            logged.insert(damage);
        }
    }
}

/// Logs the warnings that have appeared or cleared since `before`, and returns the current set.
fn log_changes(before: &BTreeSet<String>, now: Vec<String>, log_new: impl Fn(&str)) -> BTreeSet<String> {
    let now = BTreeSet::from_iter(now);
    now.difference(before).for_each(|warning| log_new(warning));
    before.difference(&now).for_each(|warning| tracing::info!("resolved: {warning}"));
    now
}

/// Closes connections that have sent nothing for `idle_ms`, except blocked, subscribed and monitoring ones. Zero
/// disables the timeout.
fn close_idle(registry: &ClientRegistry, now_ms: u64, idle_ms: u64) {
    if idle_ms == 0 {
        return;
    }
    let clients = registry.list();
    let is_idle = |active_ms: u64| now_ms.saturating_sub(active_ms) >= idle_ms;
    let waits =
        |client: &Client| client.is_blocked() || client.is_subscribed() || client.is_monitor.load(Ordering::Relaxed);
    let idle = clients.iter().filter(|client| is_idle(client.active_ms.load(Ordering::Relaxed)) && !waits(client));
    idle.for_each(|client| client.kill());
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::sync::atomic::Ordering;

    use annulus_frontend::session::ClientRegistry;

    use super::close_idle;

    #[test]
    fn only_idle_connections_are_closed() {
        let registry = ClientRegistry::new(2);
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let old = registry.admit(address, address, 1_000).expect("room for two");
        let new = registry.admit(address, address, 5_000).expect("room for two");
        close_idle(&registry, 6_000, 0);
        assert!(!old.is_killed());
        old.subscriptions[0].store(1, Ordering::Relaxed);
        close_idle(&registry, 6_000, 5_000);
        old.subscriptions[0].store(0, Ordering::Relaxed);
        old.is_monitor.store(true, Ordering::Relaxed);
        close_idle(&registry, 6_000, 5_000);
        assert!(!old.is_killed(), "it listens, or watches");
        old.is_monitor.store(false, Ordering::Relaxed);
        close_idle(&registry, 6_000, 5_000);
        assert!(old.is_killed() && !new.is_killed());
    }
}
