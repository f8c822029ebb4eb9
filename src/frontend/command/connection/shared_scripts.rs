//! Makes the script caches of a cluster's nodes act as one, and finds the scripts and functions that run on other nodes.
//!
//! SCRIPT LOAD and SCRIPT FLUSH are sent to all responsive members. A node that is asked for a SHA-1 that it does not
//! have asks the others which of them has it, and fetches it from the first. That covers scripts cached by EVAL, and
//! nodes that were down or joined later.
//!
//! ```text
//! request                          answer
//! 0 (find)   | SHA-1 in hex ..     one byte for each: 1 if it is cached
//! 1 (fetch)  | SHA-1 in hex        1 and the text, or nothing
//! 2 (load)   | text                nothing
//! 3 (flush)                        nothing
//! 4 (kill scripts)                 1 if one was running, else 2 if a function is, else 0
//! 5 (kill functions)               1 if one was running, else 2 if a script is, else 0
//! 6 (running function)             postcard: name | command | milliseconds; or nothing
//! 7 (longest run)                  postcard, optional: milliseconds that the oldest script has run | its kind
//! ```
//!
//! Invariant: a script is cached under the SHA-1 that this node has computed from its text.
//! Invariant: a request is answered from the local cache alone, so lookups never cascade.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use annulus_base::types::{Args, NodeNumber, ScriptKind};
use annulus_env::Clock;
use annulus_kv::coordinator::{Cluster, Coordinator, ExternalFuture};
use annulus_kv::replica::Failure;
use annulus_kv::wire::{PeerMessage, topic};
use annulus_script::{Script, ScriptCache, ScriptOrigin, ScriptSha};
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use crate::command::arguments::is_word;
use crate::command::error::CommandError;
use crate::status::{Remedy, Warning};

const FIND: u8 = 0;
const FETCH: u8 = 1;
const LOAD: u8 = 2;
const FLUSH: u8 = 3;
const KILL: u8 = 4;
const KILL_FUNCTION: u8 = 5;
const RUNNING_FUNCTION: u8 = 6;
const LONGEST_RUN: u8 = 7;

/// How often the node of a late script's caller asks whether a script is the cause.
const BUSY_POLL: Duration = Duration::from_millis(50);

/// When a script is reported if `busy-reply-threshold` is 0, so that commands wait for it without end.
const DEFAULT_THRESHOLD_MS: u64 = 5000;

/// The length of a SHA-1 in hexadecimal.
const SHA_DIGITS: usize = 40;
/// Maximum number of scripts that one command or transaction looks for; as many as a cache holds.
const MAX_MISSING: usize = 10_000;
/// Maximum number of concurrent lookups. Others wait their turn, and often find the script cached by then.
const MAX_LOOKUPS: usize = 8;

/// What a request to kill scripts of one kind has found.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum KillResult {
    Idle = 0,
    Killed = 1,
    OtherKind = 2,
}

impl KillResult {
    /// Returns the error for a client that wanted to kill a script of this `kind`.
    pub(super) fn error(self, kind: ScriptKind) -> Option<&'static str> {
        match (self, kind) {
            (KillResult::Killed, _) => None,
            (KillResult::Idle, _) => Some("NOTBUSY No scripts in execution right now."),
            (KillResult::OtherKind, ScriptKind::Eval) => {
                Some("BUSY Redis is busy running a script. You can only call FUNCTION KILL or SHUTDOWN NOSAVE.")
            }
            (KillResult::OtherKind, ScriptKind::Function) => {
                Some("BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.")
            }
        }
    }
}

/// A function that blocks writers, as FUNCTION STATS shows it.
#[derive(Serialize, Deserialize)]
pub(in crate::command) struct RunningFunction {
    pub name: String,
    pub command: Vec<Vec<u8>>,
    pub duration_ms: u64,
}

impl RunningFunction {
    pub(in crate::command) fn decode(answer: &[u8]) -> Option<RunningFunction> {
        postcard::from_bytes(answer).ok()
    }
}

/// This node's part in sharing scripts. Does nothing on a standalone node.
pub struct SharedScripts {
    cache: Arc<ScriptCache>,
    cluster: Option<Arc<Cluster>>,
    clock: Arc<dyn Clock>,
    lookups: Semaphore,
    /// The number of [`BusyGuard`]s for each [`ScriptKind`].
    overdue_calls: [AtomicUsize; 2],
}

struct BusyGuard<'a>(&'a AtomicUsize);

impl Drop for BusyGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl SharedScripts {
    /// Shares `cache` with the other members of the coordinator's cluster.
    pub fn new(cache: &Arc<ScriptCache>, coordinator: &Coordinator, clock: &Arc<dyn Clock>) -> Arc<SharedScripts> {
        let (cache, cluster) = (Arc::clone(cache), coordinator.cluster().cloned());
        let lookups = Semaphore::new(MAX_LOOKUPS);
        let overdue_calls = [0, 0].map(AtomicUsize::new);
        Arc::new(SharedScripts { cache, cluster, clock: Arc::clone(clock), lookups, overdue_calls })
    }

    /// The kind of script, if any, for which this node's clients get `BUSY`.
    #[inline]
    pub(crate) fn busy_script(&self) -> Option<ScriptKind> {
        let is_overdue = |kind: &ScriptKind| self.overdue_calls[*kind as usize].load(Ordering::Relaxed) > 0;
        [ScriptKind::Eval, ScriptKind::Function].into_iter().find(is_overdue)
    }

    /// Runs beside a call of a script. Makes this node busy from when the script has run for `threshold_ms` until it is dropped.
    pub(crate) async fn watch_call(&self, cluster: &Cluster, threshold_ms: u64) -> Infallible {
        sleep(Duration::from_millis(threshold_ms)).await;
        // The call may instead be waiting for a failed node.
        let calls = loop {
            if let Some(kind) = self.find_overdue_script(cluster, threshold_ms).await {
                break &self.overdue_calls[kind as usize];
            }
            sleep(BUSY_POLL).await;
        };
        calls.fetch_add(1, Ordering::Relaxed);
        let _busy = BusyGuard(calls);
        std::future::pending().await
    }

    async fn find_overdue_script(&self, cluster: &Cluster, threshold_ms: u64) -> Option<ScriptKind> {
        let if_overdue =
            |run: Option<(u64, ScriptKind)>| run.and_then(|(ms, kind)| (ms >= threshold_ms).then_some(kind));
        let mut found = if_overdue(self.longest_run());
        if found.is_none() {
            let mut calls = cluster.ask(&cluster.responsive_peers(), topic::SCRIPT, &[LONGEST_RUN]);
            while found.is_none()
                && let Some((_, answer)) = calls.next().await
            {
                found = if_overdue(postcard::from_bytes(&answer).unwrap_or(None));
            }
        }
        found
    }

    /// Describes the oldest script on this node, if it has run past `threshold_ms`.
    pub(in crate::command) fn overdue_warning(&self, threshold_ms: u64) -> Option<Warning> {
        let threshold_ms = if threshold_ms == 0 { DEFAULT_THRESHOLD_MS } else { threshold_ms };
        let (ms, kind) = self.longest_run().filter(|(ms, _)| *ms >= threshold_ms)?;
        let (what, command) = match kind {
            ScriptKind::Eval => ("script", "SCRIPT KILL"),
            ScriptKind::Function => ("function", "FUNCTION KILL"),
        };
        let text = format!("a {what} has run for {} s and holds up other commands; {command} stops it", ms / 1000);
        Some(Warning { text, remedy: Remedy::KillScript })
    }

    /// For how many milliseconds the oldest script has run, and its kind.
    fn longest_run(&self) -> Option<(u64, ScriptKind)> {
        let now = self.clock.monotonic();
        let running = self.cache.running();
        let oldest = running.iter().max_by_key(|script| script.busy_time(now))?;
        Some((oldest.busy_time(now).as_millis() as u64, oldest.kind()))
    }

    /// Returns the future that fetches the scripts which `commands` name by SHA-1, or `None` if all are cached. A script
    /// that no member supplies within the request timeout stays unknown.
    pub(crate) fn fetch_missing<'a>(
        self: &Arc<Self>,
        commands: impl IntoIterator<Item = Args<'a>>,
    ) -> Option<ExternalFuture> {
        let named = commands.into_iter().flat_map(|args| named_digests(args).iter()).filter_map(ScriptSha::parse);
        let mut missing: BTreeSet<ScriptSha> = named.filter(|digest| !self.cache.contains(*digest)).collect();
        if missing.is_empty() {
            return None;
        }
        missing = missing.into_iter().take(MAX_MISSING).collect();
        let (shared, cluster) = (Arc::clone(self), self.cluster.clone()?);
        Some(Box::pin(async move {
            if timeout(cluster.options().timeout, shared.look_up(&cluster, missing)).await.is_err() {
                tracing::debug!("looking for scripts on other nodes took too long");
            }
            Ok(())
        }))
    }

    /// Sends a loaded script to the other members. See [`SharedScripts::announce`].
    pub(super) fn announce_load(&self, script: &Script, may_wait: bool) -> Option<ExternalFuture> {
        self.announce((LOAD, script.text()), may_wait)
    }

    /// Has the other members flush their caches. See [`SharedScripts::announce`].
    pub(super) fn announce_flush(&self, may_wait: bool) -> Option<ExternalFuture> {
        self.announce((FLUSH, &[]), may_wait)
    }

    /// Kills the scripts of this kind that run on this node.
    pub(super) fn kill_here(&self, kind: ScriptKind) -> KillResult {
        let mut result = KillResult::Idle;
        for script in self.cache.running() {
            if script.kind() == kind {
                script.kill();
                result = KillResult::Killed;
            } else if result == KillResult::Idle {
                result = KillResult::OtherKind;
            }
        }
        result
    }

    /// Returns the future that kills the scripts of this kind on other members, and fails if there are none. `result`
    /// is that of this node.
    pub(super) fn kill_elsewhere(&self, kind: ScriptKind, mut result: KillResult) -> Option<ExternalFuture> {
        let cluster = self.cluster.clone()?;
        let request = match kind {
            ScriptKind::Eval => KILL,
            ScriptKind::Function => KILL_FUNCTION,
        };
        Some(Box::pin(async move {
            let mut calls = cluster.ask(&cluster.responsive_peers(), topic::SCRIPT, &[request]);
            while let Some((_, answer)) = calls.next().await {
                if answer == [KillResult::Killed as u8] {
                    result = KillResult::Killed;
                } else if answer == [KillResult::OtherKind as u8] && result == KillResult::Idle {
                    result = KillResult::OtherKind;
                }
            }
            result.error(kind).map_or(Ok(()), |line| Err(CommandError::text(line).into()))
        }))
    }

    /// Returns the function that has blocked writers on this node for the longest time.
    pub(in crate::command) fn running_function(&self) -> Option<RunningFunction> {
        self.cache.running().iter().find_map(|script| {
            let called = script.function.as_ref()?;
            let duration_ms = self.clock.monotonic().saturating_sub(script.since).as_millis() as u64;
            Some(RunningFunction { name: called.name.clone(), command: called.command.clone(), duration_ms })
        })
    }

    /// Returns the future that asks the other members for a running function, for [`RunningFunction::decode`].
    pub(in crate::command) fn find_running_function(
        &self,
    ) -> Option<impl Future<Output = Result<Vec<u8>, Failure>> + Send + use<>> {
        let cluster = self.cluster.clone()?;
        Some(async move {
            let mut calls = cluster.ask(&cluster.responsive_peers(), topic::SCRIPT, &[RUNNING_FUNCTION]);
            while let Some((_, answer)) = calls.next().await {
                if !answer.is_empty() {
                    return Ok(answer);
                }
            }
            Ok(Vec::new())
        })
    }

    /// Answers another member's request. Returns `None` if it is malformed.
    pub fn answer(&self, request: &[u8]) -> Option<PeerMessage> {
        let mut answer = Vec::new();
        match request.split_first()? {
            (&FIND, digests) => {
                for digits in digests.chunks(SHA_DIGITS) {
                    answer.push(u8::from(self.cache.contains(ScriptSha::parse(digits)?)));
                }
            }
            (&FETCH, digits) => {
                if let Some(script) = self.cache.get(ScriptSha::parse(digits)?) {
                    answer = [&[1], script.text()].concat();
                }
            }
            (&LOAD, text) => {
                self.cache.insert(&Arc::new(Script::new(text).ok()?), ScriptOrigin::Loaded);
            }
            (&FLUSH, []) => self.cache.clear(),
            (&KILL, []) => answer.push(self.kill_here(ScriptKind::Eval) as u8),
            (&KILL_FUNCTION, []) => answer.push(self.kill_here(ScriptKind::Function) as u8),
            (&LONGEST_RUN, []) => answer = postcard::to_vec(&self.longest_run()).ok()?,
            (&RUNNING_FUNCTION, []) => {
                if let Some(running) = self.running_function() {
                    answer = postcard::to_vec(&running).ok()?;
                }
            }
            _ => return None,
        }
        Some(PeerMessage::cold_answer(topic::SCRIPT, &answer))
    }

    /// If the caller `may_wait`, returns a future that sends the request to all responsive members and waits for them.
    /// Otherwise sends it at once.
    fn announce(&self, (kind, payload): (u8, &[u8]), may_wait: bool) -> Option<ExternalFuture> {
        let cluster = self.cluster.clone()?;
        let request = [&[kind], payload].concat();
        if !may_wait {
            drop(cluster.ask(&cluster.responsive_peers(), topic::SCRIPT, &request));
            return None;
        }
        Some(Box::pin(async move {
            let mut calls = cluster.ask(&cluster.responsive_peers(), topic::SCRIPT, &request);
            while calls.next().await.is_some() {}
            Ok(())
        }))
    }

    async fn look_up(&self, cluster: &Cluster, mut missing: BTreeSet<ScriptSha>) {
        let _turn = self.lookups.acquire().await;
        missing.retain(|digest| !self.cache.contains(*digest));
        if missing.is_empty() {
            return;
        }
        cluster.stats().script_lookups.fetch_add(missing.len() as u64, Ordering::Relaxed);
        let (asked, mut request) = (Vec::from_iter(missing.iter().copied()), vec![FIND]);
        asked.iter().for_each(|digest| request.extend_from_slice(digest.to_string().as_bytes()));
        let mut calls = cluster.ask(&cluster.responsive_peers(), topic::SCRIPT, &request);
        while !missing.is_empty()
            && let Some((node, answer)) = calls.next().await
        {
            for (digest, is_cached) in asked.iter().zip(answer) {
                if is_cached == 1 && missing.contains(digest) && self.fetch(cluster, node, *digest).await.is_some() {
                    missing.remove(digest);
                }
            }
        }
    }

    /// Fetches a script from `node` and caches it. Returns `None` if the node does not supply it.
    async fn fetch(&self, cluster: &Cluster, node: NodeNumber, digest: ScriptSha) -> Option<()> {
        let (request, flushes) = ([&[FETCH], digest.to_string().as_bytes()].concat(), self.cache.flushes());
        let (_, answer) = cluster.ask(&[node], topic::SCRIPT, &request).next().await?;
        let script = Script::new(answer.strip_prefix(&[1])?).ok().filter(|script| script.digest == digest)?;
        // A flush that has arrived meanwhile covers this script. If it is evicted, it can be fetched again.
        if self.cache.flushes() == flushes && self.cache.insert(&Arc::new(script), ScriptOrigin::Eval) {
            cluster.stats().scripts_fetched.fetch_add(1, Ordering::Relaxed);
        }
        Some(())
    }
}

/// The arguments by which a command names scripts: those of EVALSHA, `EVALSHA_RO` and SCRIPT EXISTS.
fn named_digests(args: Args<'_>) -> Args<'_> {
    let name = args.get(0);
    if is_word(name, "EVALSHA") || is_word(name, "EVALSHA_RO") {
        args.from(1).first(1)
    } else if is_word(name, "SCRIPT") && is_word(args.get(1), "EXISTS") {
        args.from(2)
    } else {
        args.first(0)
    }
}
