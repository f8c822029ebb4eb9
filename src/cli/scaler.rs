//! `annulus scaler`: polls a cluster's desired node count and runs a user-supplied command that starts or stops
//! machines to match it.
//!
//! The command receives an absolute count, so it may safely run twice, or from several scalers.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write as _};
use std::process::ExitCode;
use std::time::Duration;

use annulus_config::LEFT_VARIABLE;
use annulus_env::os::Child;
use annulus_node::Error;
use annulus_node::signal::{HangupAction, StopSignals};
use tokio::runtime::Builder;
use tokio::time::{Instant, sleep};

use crate::client::Access;
use crate::scale_target::ScaleTarget;
use crate::target::Target;

/// How often the cluster is polled.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How often the running command is checked for completion, and how long it may take.
const CHILD_POLL_INTERVAL: Duration = Duration::from_millis(50);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(600);
/// The initial and maximum delay before a failed command is retried. The delay doubles after each failure.
const RETRY_DELAY: Duration = Duration::from_secs(60);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(1800);

/// Keeps the number of running nodes at the cluster's desired count.
#[derive(Clone, Debug)]
pub struct Scaler {
    /// Client addresses of nodes in the cluster (`HOST:PORT`); at least one.
    pub places: Vec<String>,
    /// The client password, or empty if there is none.
    pub password: String,
    /// A shell command that receives the node count as its last argument.
    pub command: String,
}

/// The scaler's state for one data centre.
#[derive(Debug, Default)]
struct DcState {
    /// The count for which the command last succeeded.
    applied: Option<u32>,
    /// The desired count at the last poll.
    last_wanted: Option<u32>,
    /// The count for which the command failed, the number of failures, and the time of the next attempt.
    failed: Option<(u32, u32, Duration)>,
    names: BTreeSet<String>,
    /// Nodes that have left since the command last succeeded.
    left: BTreeSet<String>,
}

impl DcState {
    /// Returns the count for which the command should run now. A count must be seen twice in a row, because a new one
    /// may still be changing.
    fn due(&mut self, now: Duration, wanted: u32, names: &BTreeSet<String>) -> Option<u32> {
        self.left.extend(self.names.difference(names).cloned());
        self.left.retain(|name| !names.contains(name));
        self.names.clone_from(names);
        let is_stable = self.last_wanted.replace(wanted) == Some(wanted);
        let waits = self.failed.is_some_and(|(number, _, again)| number == wanted && now < again);
        (is_stable && self.applied != Some(wanted) && !waits).then_some(wanted)
    }

    /// Records the command's result. Returns the retry delay if it failed.
    fn record_result(&mut self, now: Duration, wanted: u32, succeeded: bool) -> Option<Duration> {
        if succeeded {
            (self.applied, self.failed) = (Some(wanted), None);
            self.left.clear();
            return None;
        }
        let before = self.failed.filter(|(number, ..)| *number == wanted).map_or(0, |(_, times, _)| times);
        let pause = (RETRY_DELAY * 2_u32.pow(before.min(5))).min(MAX_RETRY_DELAY);
        self.failed = Some((wanted, before + 1, now + pause));
        Some(pause)
    }
}

impl Scaler {
    /// Runs until SIGINT or SIGTERM.
    ///
    /// # Errors
    /// Fails if the runtime or the signal handlers cannot be created.
    pub fn run(&self) -> Result<ExitCode, Error> {
        self.run_with(&Access::with_password(&self.password))
    }

    /// Like [`Scaler::run`], but connects with `access` instead of the password.
    ///
    /// # Errors
    /// Fails if the runtime or the signal handlers cannot be created.
    pub fn run_with(&self, access: &Access) -> Result<ExitCode, Error> {
        let runtime = Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|source| Error::Machine { tried: "cannot create the async runtime", source })?;
        runtime.block_on(async {
            let signals = StopSignals::new(HangupAction::Stop);
            let mut signals =
                signals.map_err(|source| Error::Machine { tried: "cannot install signal handlers", source })?;
            tokio::select! {
                biased;
                _ = signals.next() => {}
                () = self.poll_loop(access) => {}
            }
            Ok(ExitCode::SUCCESS)
        })
    }

    async fn poll_loop(&self, access: &Access) {
        let (mut states, mut addresses, begun) =
            (BTreeMap::<String, DcState>::new(), self.places.clone(), Instant::now());
        let cluster = Target::first_cluster(access);
        let mut last_message = String::new();
        let mut report = |what: String| {
            if std::mem::replace(&mut last_message, what) != last_message {
                print_line(&last_message);
            }
        };
        loop {
            match ScaleTarget::fetch(&addresses[0], &cluster).await {
                Ok(target) if target.mode == "on" => {
                    report(format!("polling {}: {}", addresses[0], self.command));
                    for (dc, (wanted, names)) in &target.dcs {
                        let state = states.entry(dc.clone()).or_default();
                        if let Some(wanted) = state.due(begun.elapsed(), *wanted, names) {
                            let succeeded = self.run_command((dc.as_str(), wanted), state).await;
                            if let Some(pause) = state.record_result(begun.elapsed(), wanted, succeeded) {
                                print_line(&format!("{dc}: retrying in {} min", pause.as_secs() / 60));
                            }
                        }
                    }
                    // The configured nodes may leave, so remember the other members as fallbacks.
                    let mut known = BTreeSet::new();
                    addresses.truncate(1);
                    addresses.extend(self.places.iter().cloned().chain(target.addresses));
                    addresses.retain(|address| known.insert(address.clone()));
                }
                Ok(target) if target.mode.is_empty() => {
                    report(format!("{} knows of no autoscaling controller", addresses[0]))
                }
                Ok(target) => report(format!("autoscale is {} at {}: nothing to do", target.mode, addresses[0])),
                Err(error) => {
                    report(format!("cannot query {}: {error}", addresses[0]));
                    addresses.rotate_left(1);
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Runs the command and returns whether it succeeded.
    async fn run_command(&self, (dc, wanted): (&str, u32), state: &DcState) -> bool {
        let left: Vec<&str> = state.left.iter().map(String::as_str).collect();
        let line = format!("{} {wanted}", self.command);
        print_line(&format!("{dc}: {line}"));
        let variables = [("ANNULUS_DC", dc.to_owned()), (LEFT_VARIABLE, left.join(" "))];
        match wait_for_exit(Child::of_line(&line, &variables)).await {
            Ok(None) => true,
            Ok(Some(how)) => {
                print_line(&format!("{dc}: the command failed with {how}"));
                false
            }
            Err(error) => {
                print_line(&format!("{dc}: cannot run the command: {error}"));
                false
            }
        }
    }
}

/// Waits for a command to exit. Returns its exit status if it failed.
async fn wait_for_exit(child: io::Result<Child>) -> io::Result<Option<String>> {
    let (mut child, begun) = (child?, Instant::now());
    loop {
        if let Some(how) = child.ended()? {
            return Ok((!matches!(child.ended_well(), Ok(Some(true)))).then_some(how));
        }
        if begun.elapsed() >= COMMAND_TIMEOUT {
            child.stop();
            return Err(io::Error::new(io::ErrorKind::TimedOut, "timed out after 10 minutes"));
        }
        sleep(CHILD_POLL_INTERVAL).await;
    }
}

fn print_line(text: &str) {
    // Ignore errors: the scaler keeps working even if standard output is closed.
    let mut out = io::stdout().lock();
    drop(writeln!(out, "{text}").and_then(|()| out.flush()));
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::Duration;

    use super::DcState;

    fn names(names: &[&str]) -> BTreeSet<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn command_runs_on_change_and_retries_with_backoff() {
        let (mut state, minute) = (DcState::default(), |minutes: u64| Duration::from_secs(60 * minutes));
        let three = names(&["a", "b", "c"]);
        assert_eq!(state.due(minute(0), 3, &three), None, "it may be on its way to another number");
        assert_eq!(state.due(minute(0), 3, &three), Some(3));
        assert_eq!(state.record_result(minute(0), 3, true), None);
        assert_eq!(state.due(minute(1), 3, &three), None);
        state.due(minute(1), 4, &three);
        let mut at = 1;
        for pause in [1, 2, 4, 8, 16, 30, 30] {
            assert_eq!(state.due(minute(at), 4, &three), Some(4), "{at}");
            assert_eq!(state.record_result(minute(at), 4, false), Some(minute(pause)));
            assert_eq!(state.due(minute(at + pause) - Duration::from_secs(1), 4, &three), None);
            at += pause;
        }
        // A different count is not subject to the backoff.
        state.due(minute(at), 5, &three);
        assert_eq!(state.due(minute(at), 5, &three), Some(5));
    }

    #[test]
    fn departed_nodes_are_reported_until_command_succeeds() {
        let mut state = DcState::default();
        state.due(Duration::ZERO, 3, &names(&["a", "b", "c"]));
        state.due(Duration::ZERO, 2, &names(&["a", "c"]));
        state.record_result(Duration::ZERO, 2, false);
        assert_eq!(state.left, names(&["b"]));
        state.due(Duration::ZERO, 2, &names(&["a", "b"]));
        assert_eq!(state.left, names(&["c"]), "b is back");
        state.record_result(Duration::ZERO, 2, true);
        assert!(state.left.is_empty());
    }
}
