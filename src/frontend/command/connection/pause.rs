//! CLIENT PAUSE and UNPAUSE, which apply to all members. Each node holds its own clients (`server/pipeline/pause.rs`).
//!
//! A paused node keeps exchanging its state with the others, and a starting node asks them before it serves clients. A
//! member that missed either command therefore follows as soon as it is back.
//!
//! ```text
//! request                  answer
//! 0 (exchange) | state     the merged state
//! 1 (pause)    | state     the same, once the commands that were running have ended
//! ```

use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::Args;
use annulus_env::Clock as _;
use annulus_kv::coordinator::{Cluster, Coordinator, PeerCalls, Rpc};
use annulus_kv::wire::{PeerMessage, topic};
use annulus_resp::parse_i64;
use tokio::time::{Instant, sleep};

use crate::command::arguments::is_word;
use crate::command::context::{PlanContext, Services};
use crate::command::error::{CommandError, Result};
use crate::session::{ClientRegistry, PauseMode, PauseState};

const MERGE: Rpc<(u8, PauseState), PauseState> = Rpc::new(topic::CONTROL);

const EXCHANGE: u8 = 0;
const PAUSE: u8 = 1;

/// How often a paused node exchanges its state with the other members.
const EXCHANGE_INTERVAL: Duration = Duration::from_millis(250);
/// How long a pause waits for commands that are already running.
const MAX_RUNNING_WAIT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

pub(super) fn plan_pause(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let (mode, milliseconds) = parse_pause(args)?;
    let pauses = ClusterPause::new(planning.services);
    let until_ms = pauses.now_ms().saturating_add(milliseconds);
    // A transaction may hold locks, so it does not wait.
    if planning.session.in_exec {
        drop(pauses.send(EXCHANGE, pauses.registry.pause.extend(mode, until_ms)));
        return Ok(());
    }
    // Otherwise the pause would wait for its own command.
    planning.session.client.end_execution();
    planning.batch.wait_for(Box::pin(async move {
        pauses.pause(mode, until_ms).await;
        Ok(())
    }));
    Ok(())
}

fn parse_pause(args: Args<'_>) -> Result<(PauseMode, u64)> {
    let mode = match args.count() {
        3 => PauseMode::All,
        4 if is_word(args.get(3), "ALL") => PauseMode::All,
        4 if is_word(args.get(3), "WRITE") => PauseMode::Write,
        4 => return Err(CommandError::text("ERR CLIENT PAUSE mode must be WRITE or ALL")),
        _ => {
            let before = "ERR unknown subcommand or wrong number of arguments for '";
            return Err(CommandError::quoting(before, args.get(1), "'. Try CLIENT HELP."));
        }
    };
    let timeout = parse_i64(args.get(2)).ok_or(CommandError::text("ERR timeout is not an integer or out of range"))?;
    Ok((mode, u64::try_from(timeout).map_err(|_| CommandError::text("ERR timeout is negative"))?))
}

pub(super) fn plan_unpause(planning: &mut PlanContext<'_>, _: Args<'_>) -> Result<()> {
    let pauses = ClusterPause::new(planning.services);
    let state = pauses.registry.pause.end(pauses.now_ms());
    if planning.session.in_exec {
        drop(pauses.send(EXCHANGE, state));
        return Ok(());
    }
    planning.batch.wait_for(Box::pin(async move {
        pauses.exchange(EXCHANGE, state).await;
        Ok(())
    }));
    Ok(())
}

impl Services {
    /// Returns the mode of the pause that is in effect, and how long it lasts.
    pub fn client_pause(&self) -> Option<(PauseMode, Duration)> {
        let now_ms = self.coordinator.replica().clock().time_source().wall_ms();
        self.registry.pause.at(now_ms).map(|(mode, left_ms)| (mode, Duration::from_millis(left_ms)))
    }
}

/// Keeps this node's pause in step with that of the other members.
pub struct ClusterPause {
    registry: Arc<ClientRegistry>,
    coordinator: Arc<Coordinator>,
}

impl ClusterPause {
    pub fn new(services: &Services) -> ClusterPause {
        ClusterPause { registry: Arc::clone(&services.registry), coordinator: Arc::clone(&services.coordinator) }
    }

    /// Exchanges the state with the other members once.
    pub async fn synchronize(&self) {
        self.exchange(EXCHANGE, self.registry.pause.state()).await;
    }

    /// Exchanges the state whenever a pause is in effect. Never returns.
    pub async fn run(&self) {
        let mut changes = self.registry.pause.watch();
        while changes.wait_for(|state| state.at(self.now_ms()).is_some()).await.is_ok() {
            sleep(EXCHANGE_INTERVAL).await;
            self.synchronize().await;
        }
    }

    /// Answers another member's request. Returns `None` if it is malformed.
    pub async fn answer(&self, request: &[u8]) -> Option<PeerMessage> {
        let (kind, state) = request.split_first().filter(|(kind, _)| [EXCHANGE, PAUSE].contains(kind))?;
        let merged = self.registry.pause.merge(postcard::from_bytes(state).ok()?);
        if *kind == PAUSE {
            self.wait_for_running_commands().await;
        }
        Some(MERGE.answer(&merged))
    }

    async fn pause(&self, mode: PauseMode, until_ms: u64) {
        // If this node has missed a CLIENT UNPAUSE, the others ignore the first attempt and answer with its generation.
        for _ in 0..2 {
            let state = self.registry.pause.extend(mode, until_ms);
            tokio::join!(self.exchange(PAUSE, state), self.wait_for_running_commands());
            if self.registry.pause.state().generation == state.generation {
                return;
            }
        }
    }

    async fn wait_for_running_commands(&self) {
        // The member that asked gives up after the request timeout.
        let limit = self.cluster().map_or(MAX_RUNNING_WAIT, |cluster| cluster.options().timeout / 2);
        let (deadline, mut running) = (Instant::now() + limit.min(MAX_RUNNING_WAIT), self.registry.list());
        loop {
            running.retain(|client| client.is_executing() && !client.is_closing());
            if running.is_empty() || Instant::now() >= deadline {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn exchange(&self, kind: u8, state: PauseState) {
        let Some(mut calls) = self.send(kind, state) else { return };
        while let Some((_, theirs)) = calls.next().await {
            self.registry.pause.merge(theirs);
        }
    }

    fn send(&self, kind: u8, state: PauseState) -> Option<PeerCalls<'_, PauseState>> {
        self.cluster().map(|cluster| MERGE.ask(cluster, &cluster.responsive_peers(), &(kind, state)))
    }

    fn cluster(&self) -> Option<&Arc<Cluster>> {
        self.coordinator.cluster()
    }

    fn now_ms(&self) -> u64 {
        self.coordinator.replica().clock().time_source().wall_ms()
    }
}
