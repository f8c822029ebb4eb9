//! Measures how long writes are unavailable when a node is killed, across all clients and for the worst-affected
//! client.
//!
//! Each client writes continuously. It moves to the next port immediately when its connection closes, or when a reply
//! is an error or takes longer than [`PATIENCE`]. All compared systems are treated the same way.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::protocol::{Client, Outcome, Protocol, Request};

/// How long a reply may take before the client tries the next node.
const PATIENCE: Duration = Duration::from_millis(250);
/// Delay after a refused connection.
const REFUSED: Duration = Duration::from_millis(2);

pub struct Plan {
    pub protocol: Protocol,
    pub connections: usize,
    pub seconds: f64,
    pub value_bytes: usize,
    /// The process to kill halfway through.
    pub pid: i32,
    pub ports: Vec<u16>,
}

/// Tracks the longest interval without a successful write.
#[derive(Clone, Copy, Debug, Default)]
struct Gap {
    last: Option<Instant>,
    longest: Duration,
}

impl Gap {
    /// Records a successful write at `now`.
    fn note(&mut self, now: Instant) {
        self.longest = self.until(now);
        self.last = self.last.max(Some(now));
    }

    /// Returns the longest gap, treating the current one as ending at `now`.
    fn until(&self, now: Instant) -> Duration {
        let open = self.last.map_or(Duration::ZERO, |last| now.saturating_duration_since(last));
        self.longest.max(open)
    }

    /// Resets the maximum. A gap in progress continues.
    fn restart(&mut self) {
        self.longest = Duration::ZERO;
    }
}

#[derive(Default)]
struct Counts {
    all: Gap,
    each: Vec<Gap>,
    writes: u64,
    errors: u64,
}

impl Counts {
    fn restart(&mut self) {
        self.all.restart();
        self.each.iter_mut().for_each(Gap::restart);
    }

    fn succeeded(&mut self, client: usize, now: Instant) {
        self.writes += 1;
        self.all.note(now);
        self.each[client].note(now);
    }

    /// Returns the longest gap across all clients and the longest of any single client, in milliseconds, as of `now`.
    fn until(&self, now: Instant) -> (f64, f64) {
        let worst = self.each.iter().map(|gap| gap.until(now)).max().unwrap_or_default();
        (self.all.until(now).as_secs_f64() * 1e3, worst.as_secs_f64() * 1e3)
    }
}

/// Runs the benchmark and returns the results as JSON.
pub fn run(plan: &Plan) -> Outcome<String> {
    let counts = Mutex::new(Counts { each: vec![Gap::default(); plan.connections], ..Counts::default() });
    let stop = AtomicBool::new(false);
    let pid = Pid::from_raw(plan.pid).ok_or("no process has that number")?;
    let half = Duration::from_secs_f64(plan.seconds / 2.0);
    let locked = || counts.lock().expect("no client panics");
    let (before, after) = std::thread::scope(|scope| {
        for client in 0..plan.connections {
            let (counts, stop) = (&counts, &stop);
            scope.spawn(move || write_until(plan, client, (counts, stop)));
        }
        std::thread::sleep(half / 2);
        // Time spent connecting does not count as a gap.
        locked().restart();
        std::thread::sleep(half / 2);
        let before = locked().until(Instant::now());
        locked().restart();
        let killed = kill_process(pid, Signal::KILL);
        std::thread::sleep(half);
        stop.store(true, Ordering::Relaxed);
        killed.map(|()| (before, locked().until(Instant::now())))
    })?;
    let counts = counts.into_inner().expect("no client panics");
    let (writes, errors) = (counts.writes, counts.errors);
    if counts.each.iter().any(|gap| gap.last.is_none()) {
        return Err(format!("a client wrote nothing; {writes} writes and {errors} errors in all").into());
    }
    Ok(format!(
        "{{\"gap_ms\": {}, \"client_gap_ms\": {}, \"before_ms\": {}, \"writes\": {writes}, \"failures\": {errors}}}",
        after.0, after.1, before.0
    ))
}

/// Runs one client until `stop` is set.
fn write_until(plan: &Plan, number: usize, (counts, stop): (&Mutex<Counts>, &AtomicBool)) {
    let value = vec![b'x'; plan.value_bytes];
    let (mut turn, mut writes, mut connection) = (number, 0_u64, None);
    while !stop.load(Ordering::Relaxed) {
        let key = format!("gap:{number}:{}", writes % 1000);
        let port = plan.ports[turn % plan.ports.len()];
        let written = write_one(plan.protocol, port, &mut connection, Request::Set(key.as_bytes(), &value));
        let now = Instant::now();
        let mut counts = counts.lock().expect("no client panics");
        match written {
            Ok(()) => {
                writes += 1;
                counts.succeeded(number, now);
            }
            Err(_) => {
                counts.errors += 1;
                drop(counts);
                turn += 1;
                if connection.take().is_none() {
                    std::thread::sleep(REFUSED);
                }
            }
        }
    }
}

fn write_one(protocol: Protocol, port: u16, connection: &mut Option<Client>, request: Request<'_>) -> Outcome<()> {
    let client = match connection {
        Some(client) => client,
        None => {
            let client = Client::connect(protocol, port)?;
            client.stream.set_read_timeout(Some(PATIENCE))?;
            connection.insert(client)
        }
    };
    client.send(&[request])?;
    while !client.receive()? {}
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{Counts, Gap};
    use std::time::{Duration, Instant};

    #[test]
    fn gap_lasts_until_next_success_or_end() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let mut counts = Counts { each: vec![Gap::default(); 2], ..Counts::default() };
        counts.succeeded(0, at(0));
        counts.succeeded(1, at(10));
        counts.succeeded(0, at(15));
        assert_eq!(counts.until(at(15)), (10.0, 15.0), "together 0-10, the first alone 0-15");
        counts.restart();
        counts.succeeded(0, at(20));
        assert_eq!(counts.until(at(50)), (30.0, 40.0), "a client that never writes again waits until the end");
    }

    #[test]
    fn reset_keeps_the_gap_in_progress() {
        let start = Instant::now();
        let mut gap = Gap::default();
        gap.note(start);
        gap.restart();
        gap.note(start + Duration::from_millis(7));
        assert_eq!(gap.longest, Duration::from_millis(7));
        assert_eq!(Gap::default().until(start), Duration::ZERO, "it has not begun");
    }
}
