//! Follows the choice of the master, and announces its changes to this node's own subscribers in Sentinel's formats.
//!
//! Lock order: the state here, then gossip, the settings or the pub/sub maps.

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use annulus_kv::gossip::Gossip;
use annulus_model::membership::Key;
use annulus_model::ring::Member;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::command::context::Services;
use crate::command::sentinel::is_sentinel_channel;
use crate::command::sentinel::master::{Instance, MasterChoice, Roles};
use crate::session::{Client, ClientId, SubscriptionKind};

const SWITCH_CHANNEL: &str = "+switch-master";
/// How often changes are looked for when no client asks.
const TICK: Duration = Duration::from_millis(250);
/// How long announcements are held back. The clients of a killed master reconnect at once, and ioredis stops reconnecting
/// if it receives `+switch-master` while it asks for the new master.
const ANNOUNCE_DELAY: Duration = Duration::from_secs(1);
/// After a tick that took this long, the other members may have sent the clients elsewhere.
const STALL: Duration = Duration::from_secs(3);
/// Limits on the master names that are remembered for announcements.
const MAX_NAMES: usize = 64;
const MAX_NAME_BYTES: usize = 256;

/// This node's part as a Sentinel.
pub struct Sentinel {
    gossip: Arc<Gossip>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    choice: MasterChoice,
    /// The roles as last announced. While this node is cut off, the master stays the last one.
    announced: Roles,
    /// The changes since then, oldest first. They wait for [`ANNOUNCE_DELAY`], which limits their number.
    pending: VecDeque<Change>,
    /// The names that clients have asked for, most recent last.
    names: VecDeque<String>,
}

struct Change {
    roles: Roles,
    at: Instant,
    /// Connections from this ID on were opened after the change. An announcement would only make them reconnect.
    first_new_client: ClientId,
}

impl Sentinel {
    pub fn new(gossip: Arc<Gossip>) -> Sentinel {
        Sentinel { gossip, state: Mutex::default() }
    }

    /// Finds changes and announces them. Never returns.
    pub async fn run(&self, services: &Services) {
        let mut seen = Arc::default();
        while !services.coordinator.is_standalone() {
            // Gossip replaces its view in every round, and when a connection or the topology changes.
            let view = self.gossip.view();
            if !Arc::ptr_eq(&view, &seen) {
                seen = view;
                self.roles(services);
            }
            self.announce_pending(services, ANNOUNCE_DELAY);
            let asleep = Instant::now();
            sleep(TICK).await;
            if asleep.elapsed() >= STALL {
                self.state.lock().choice.restart();
            }
        }
        std::future::pending().await
    }

    /// Sends clients to other nodes, because this one is stopping.
    pub(crate) fn withdraw(&self, services: &Services) {
        self.state.lock().choice.stop();
        self.roles(services);
        self.announce_pending(services, Duration::ZERO);
    }

    /// Returns the `sentinel-port` that `member` advertises.
    pub(super) fn port_of(&self, member: &Member) -> Option<u16> {
        Some(u16::from_le_bytes(*self.gossip.value(member.id, Key::SENTINEL_PORT)?.first_chunk()?))
    }

    /// Includes a master name in future announcements.
    pub(super) fn remember(&self, name: &[u8]) {
        // The words of a message are separated by spaces.
        let is_word = |name: &&str| (1..=MAX_NAME_BYTES).contains(&name.len()) && !name.contains(char::is_whitespace);
        let Some(name) = str::from_utf8(name).ok().filter(is_word) else { return };
        let names = &mut self.state.lock().names;
        names.retain(|known| known != name);
        if names.len() == MAX_NAMES {
            names.pop_front();
        }
        names.push_back(name.to_owned());
    }

    /// Returns the current roles, and queues an announcement if they have changed.
    pub(super) fn roles(&self, services: &Services) -> Roles {
        let State { choice, announced, pending, .. } = &mut *self.state.lock();
        let last = pending.back().map_or(&*announced, |change| &change.roles);
        let roles = choice.update(services, &self.gossip, last.master.as_ref());
        if roles.master.is_some() && roles != *last {
            if let (Some(old), Some(new)) = (&last.master, &roles.master)
                && old.member.id != new.member.id
            {
                tracing::info!(from = old.member.name, to = new.member.name, "Sentinel clients get a new master");
            }
            let first_new_client = services.registry.next_id();
            pending.push_back(Change { roles: roles.clone(), at: Instant::now(), first_new_client });
        }
        roles
    }

    /// Announces the changes that are at least `age` old.
    fn announce_pending(&self, services: &Services, age: Duration) {
        let State { announced, pending, names, .. } = &mut *self.state.lock();
        while let Some(change) = pending.pop_front_if(|change| change.at.elapsed() >= age) {
            // Where Sentinel is not in use, applications that subscribe to patterns must not get its events.
            let listeners = services.channels.subscriber_count(SubscriptionKind::Channel, SWITCH_CHANNEL.as_bytes());
            if !names.is_empty() || listeners > 0 || services.admin.tunables().sentinel_port.is_some() {
                let names = BTreeSet::from_iter(configured_names(services).into_iter().chain(names.iter().cloned()));
                announce(services, &names, announced, &change);
            }
            *announced = change.roles;
        }
    }
}

/// Returns the names in `sentinel-master-names`.
pub(super) fn configured_names(services: &Services) -> BTreeSet<String> {
    let setting = services.admin.settings().into_iter().find(|setting| setting.name == "sentinel-master-names");
    let names = setting.map(|setting| setting.value.replace(',', " ")).unwrap_or_default();
    names.split_whitespace().map(str::to_owned).collect()
}

/// Whether `client` is connected to this node's separate TLS port.
pub(super) fn is_on_tls_port(services: &Services, client: &Client) -> bool {
    services.admin.tls_port(services.admin.identity().node_id) == Some(client.local_address.port())
}

/// Returns the announced address of `member`, with its TLS port if that is wanted and it has one.
pub(super) fn announced_address(services: &Services, member: &Member, wants_tls_port: bool) -> SocketAddr {
    let tls_port = wants_tls_port.then(|| services.admin.tls_port(member.id)).flatten();
    SocketAddr::new(member.clients.ip(), tls_port.unwrap_or(member.clients.port()))
}

fn announce(services: &Services, names: &BTreeSet<String>, before: &Roles, change: &Change) {
    let tls_port = services.admin.tls_port(services.admin.identity().node_id);
    let limit = (&services.admin.tunables().message_limit, services.coordinator.replica().clock().hlc_now().wall_ms());
    for wants_tls_port in [false, true] {
        let address = |instance: &Instance| announced_address(services, &instance.member, wants_tls_port);
        let is_receiver = |client: &Client| {
            client.id < change.first_new_client && (tls_port == Some(client.local_address.port())) == wants_tls_port
        };
        for (channel, message) in names.iter().flat_map(|name| events(name, before, &change.roles, address)) {
            debug_assert!(is_sentinel_channel(channel.as_bytes()), "clients could forge {channel}");
            let channel = (SubscriptionKind::Channel, channel.as_bytes());
            for channels in [&*services.channels, services.channels.of_sentinel_port()] {
                channels.publish_to(channel, message.as_bytes(), limit, is_receiver);
            }
        }
    }
}

/// Returns the channels and messages that describe a change of roles.
fn events(
    name: &str,
    before: &Roles,
    after: &Roles,
    address: impl Fn(&Instance) -> SocketAddr,
) -> Vec<(&'static str, String)> {
    let (Some(old), Some(new)) = (&before.master, &after.master) else { return Vec::new() };
    let words = |instance: &Instance| format!("{} {}", address(instance).ip(), address(instance).port());
    let is_up = |roles: &Roles, id| roles.instances.iter().find(|it| it.member.id == id).map(Instance::is_up);
    let (mut events, is_switch) = (Vec::new(), old.member.id != new.member.id || address(old) != address(new));
    if is_switch {
        if is_up(after, old.member.id) != Some(true) {
            events.push(("+sdown", format!("master {name} {}", words(old))));
        }
        events.push((SWITCH_CHANNEL, format!("{name} {} {}", words(old), words(new))));
    } else if let Some(old) = before.replaced_remote_master(after, &new.member.dc) {
        // Jedis moves only on an announcement, and the Sentinel that named its master may have died with it.
        events.push((SWITCH_CHANNEL, format!("{name} {} {}", words(old), words(new))));
    }
    for replica in after.except(new.member.id) {
        let channel = match (is_up(before, replica.member.id), replica.is_up()) {
            (Some(true), false) => "+sdown",
            (Some(false), true) => "-sdown",
            (None, true) => "+slave",
            (Some(true), true) if is_switch => "+slave",
            _ => continue,
        };
        events.push((channel, format!("slave {} {} @ {name} {}", address(replica), words(replica), words(new))));
    }
    events
}
