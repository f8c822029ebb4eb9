//! `annulus scaler`: has as many nodes run as a cluster wants, by a command that can start and stop machines.
//!
//! The number is a state, so the command may run twice, and several scalers may run it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write as _};
use std::process::ExitCode;
use std::time::Duration;

use tokio::runtime::Builder;
use tokio::time::{Instant, sleep};

use crate::config::LEFT_VARIABLE;
use crate::env::os::Child;
use crate::node::demand::Demand;
use crate::node::error::Error;
use crate::node::signal::{Hangup, StopSignals};

/// How often the cluster is asked.
const LOOK: Duration = Duration::from_secs(2);
/// How often it is looked whether the command has ended, and how long it may take.
const WATCH: Duration = Duration::from_millis(50);
const LONGEST: Duration = Duration::from_secs(600);
/// After which time a command that failed is tried again: twice as long each time.
const AGAIN: Duration = Duration::from_secs(60);
const LONGEST_AGAIN: Duration = Duration::from_secs(1800);

/// Sees to the number of nodes.
#[derive(Clone, Debug)]
pub struct Scaler {
    /// Where nodes of the cluster are asked (`HOST:PORT`), at least one.
    pub places: Vec<String>,
    /// The password that clients have to give, if there is one.
    pub password: String,
    /// A line of the shell that is given the number as its last word.
    pub command: String,
}

/// What has been done for a data centre.
#[derive(Debug, Default)]
struct Duty {
    /// The number for which the command ended well.
    done: Option<u32>,
    /// The number at the last look.
    seen: Option<u32>,
    /// The number for which it failed, how often, and when it is tried again.
    failed: Option<(u32, u32, Duration)>,
    names: BTreeSet<String>,
    /// Those who have left since.
    left: BTreeSet<String>,
}

impl Duty {
    /// The number for which the command is to run now. One that is seen for the first time may be on its way to another one.
    fn due(&mut self, now: Duration, wanted: u32, names: &BTreeSet<String>) -> Option<u32> {
        self.left.extend(self.names.difference(names).cloned());
        self.left.retain(|name| !names.contains(name));
        self.names.clone_from(names);
        let is_steady = self.seen.replace(wanted) == Some(wanted);
        let waits = self.failed.is_some_and(|(number, _, again)| number == wanted && now < again);
        (is_steady && self.done != Some(wanted) && !waits).then_some(wanted)
    }

    /// Takes note of how it ended; answers when it is tried again if it failed.
    fn ended(&mut self, now: Duration, wanted: u32, is_done: bool) -> Option<Duration> {
        if is_done {
            (self.done, self.failed) = (Some(wanted), None);
            self.left.clear();
            return None;
        }
        let before = self.failed.filter(|(number, ..)| *number == wanted).map_or(0, |(_, times, _)| times);
        let pause = (AGAIN * 2_u32.pow(before.min(5))).min(LONGEST_AGAIN);
        self.failed = Some((wanted, before + 1, now + pause));
        Some(pause)
    }
}

impl Scaler {
    /// Runs until SIGINT or SIGTERM.
    ///
    /// # Errors
    /// The machine gives it no runtime, or no signals.
    pub fn run(&self) -> Result<ExitCode, Error> {
        let runtime = Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|source| Error::Machine { tried: "the machine makes no runtime", source })?;
        runtime.block_on(async {
            let signals = StopSignals::new(Hangup::Stops);
            let mut signals =
                signals.map_err(|source| Error::Machine { tried: "signals cannot be taken over", source })?;
            tokio::select! {
                biased;
                _ = signals.next() => {}
                () = self.work() => {}
            }
            Ok(ExitCode::SUCCESS)
        })
    }

    async fn work(&self) {
        let (mut duties, mut places, begun) = (BTreeMap::<String, Duty>::new(), self.places.clone(), Instant::now());
        let mut told = String::new();
        let mut tell = |what: String| {
            if std::mem::replace(&mut told, what) != told {
                say(&told);
            }
        };
        loop {
            match Demand::ask(&places[0], &self.password).await {
                Ok(demand) if demand.mode == "on" => {
                    tell(format!("asking {}: {}", places[0], self.command));
                    for (dc, (wanted, names)) in &demand.dcs {
                        let duty = duties.entry(dc.clone()).or_default();
                        if let Some(wanted) = duty.due(begun.elapsed(), *wanted, names) {
                            let is_done = self.bring((dc.as_str(), wanted), duty).await;
                            if let Some(pause) = duty.ended(begun.elapsed(), wanted, is_done) {
                                say(&format!("{dc}: it is tried again in {} min", pause.as_secs() / 60));
                            }
                        }
                    }
                    // Who was named may leave: then others are asked.
                    let mut known = BTreeSet::new();
                    places.truncate(1);
                    places.extend(self.places.iter().cloned().chain(demand.places));
                    places.retain(|place| known.insert(place.clone()));
                }
                Ok(demand) if demand.mode.is_empty() => tell(format!("{} knows of nobody who decides", places[0])),
                Ok(demand) => tell(format!("autoscale is {} at {}: nothing is to be done", demand.mode, places[0])),
                Err(error) => {
                    tell(format!("{} cannot be asked: {error}", places[0]));
                    places.rotate_left(1);
                }
            }
            sleep(LOOK).await;
        }
    }

    /// Runs the command; answers whether it ended well.
    async fn bring(&self, (dc, wanted): (&str, u32), duty: &Duty) -> bool {
        let left: Vec<&str> = duty.left.iter().map(String::as_str).collect();
        let line = format!("{} {wanted}", self.command);
        say(&format!("{dc}: {line}"));
        let variables = [("ANNULUS_DC", dc.to_owned()), (LEFT_VARIABLE, left.join(" "))];
        match finish(Child::of_line(&line, &variables)).await {
            Ok(None) => true,
            Ok(Some(how)) => {
                say(&format!("{dc}: the command has ended with {how}"));
                false
            }
            Err(error) => {
                say(&format!("{dc}: the command cannot be run: {error}"));
                false
            }
        }
    }
}

/// Waits until a command has ended; answers how, if that was not well.
async fn finish(child: io::Result<Child>) -> io::Result<Option<String>> {
    let (mut child, begun) = (child?, Instant::now());
    loop {
        if let Some(how) = child.ended()? {
            return Ok(Some(how).filter(|_| !matches!(child.ended_well(), Ok(Some(true)))));
        }
        if begun.elapsed() >= LONGEST {
            child.stop();
            return Err(io::Error::new(io::ErrorKind::TimedOut, "it takes longer than 10 minutes"));
        }
        sleep(WATCH).await;
    }
}

fn say(text: &str) {
    // Nobody may be reading; the work is done all the same.
    let mut out = io::stdout().lock();
    drop(writeln!(out, "{text}").and_then(|()| out.flush()));
}

#[cfg(test)]
mod tests {
    use super::Duty;
    use std::collections::BTreeSet;
    use std::time::Duration;

    fn names(names: &[&str]) -> BTreeSet<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn the_command_runs_when_the_number_changes_and_again_if_it_failed() {
        let (mut duty, minute) = (Duty::default(), |minutes: u64| Duration::from_secs(60 * minutes));
        let three = names(&["a", "b", "c"]);
        assert_eq!(duty.due(minute(0), 3, &three), None, "it may be on its way to another number");
        assert_eq!(duty.due(minute(0), 3, &three), Some(3));
        assert_eq!(duty.ended(minute(0), 3, true), None);
        assert_eq!(duty.due(minute(1), 3, &three), None);
        duty.due(minute(1), 4, &three);
        let mut at = 1;
        for pause in [1, 2, 4, 8, 16, 30, 30] {
            assert_eq!(duty.due(minute(at), 4, &three), Some(4), "{at}");
            assert_eq!(duty.ended(minute(at), 4, false), Some(minute(pause)));
            assert_eq!(duty.due(minute(at + pause) - Duration::from_secs(1), 4, &three), None);
            at += pause;
        }
        // Another number is another matter.
        duty.due(minute(at), 5, &three);
        assert_eq!(duty.due(minute(at), 5, &three), Some(5));
    }

    #[test]
    fn who_has_left_is_told_until_the_command_has_heard_of_it() {
        let mut duty = Duty::default();
        duty.due(Duration::ZERO, 3, &names(&["a", "b", "c"]));
        duty.due(Duration::ZERO, 2, &names(&["a", "c"]));
        duty.ended(Duration::ZERO, 2, false);
        assert_eq!(duty.left, names(&["b"]));
        duty.due(Duration::ZERO, 2, &names(&["a", "b"]));
        assert_eq!(duty.left, names(&["c"]), "b is back");
        duty.ended(Duration::ZERO, 2, true);
        assert!(duty.left.is_empty());
    }
}
