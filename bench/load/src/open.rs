//! An open-loop load generator, for comparing latencies at the same offered rate.
//!
//! Requests are sent when they are due, round-robin over all connections, whether or not earlier replies have arrived.
//! Latency is measured from the time a request was due. A closed loop (redis-benchmark) sends less to a stalled server
//! and so hides the stall ("coordinated omission").

use std::collections::VecDeque;
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::protocol::Outcome;
use crate::resp::reply_length;

/// How long to wait for replies after the last request.
const PATIENCE: Duration = Duration::from_secs(30);

/// The workload, its rate and the target port.
struct Plan {
    port: u16,
    is_set: bool,
    rate: u64,
    /// Without it, the load lasts until standard input ends.
    seconds: Option<u64>,
    connections: usize,
    keys: u64,
    value: String,
    prefix: String,
}

impl Plan {
    fn parse([port, operation, rate, seconds, connections, keys, value_bytes, prefix]: [&str; 8]) -> Outcome<Plan> {
        Ok(Plan {
            port: port.parse()?,
            is_set: operation == "set",
            rate: rate.parse()?,
            seconds: if seconds == "stdin" { None } else { Some(seconds.parse()?) },
            connections: connections.parse()?,
            keys: keys.parse()?,
            value: "x".repeat(value_bytes.parse()?),
            prefix: prefix.to_owned(),
        })
    }

    fn requests(&self) -> u64 {
        self.seconds.map_or(u64::MAX, |seconds| self.rate * seconds)
    }

    /// Appends request `number`. Keys are scattered in the same order in every run.
    fn request(&self, number: u64, out: &mut Vec<u8>) -> std::io::Result<()> {
        let index = number.wrapping_mul(0x9E37_79B9_7F4A_7C15) % self.keys;
        let key = format!("{}{index:012}", self.prefix);
        if self.is_set {
            write!(out, "*3\r\n$3\r\nSET\r\n${}\r\n{key}\r\n${}\r\n{}\r\n", key.len(), self.value.len(), self.value)
        } else {
            write!(out, "*2\r\n$3\r\nGET\r\n${}\r\n{key}\r\n", key.len())
        }
    }
}

/// One connection, with its unsent bytes and the due times of its unanswered requests.
struct Client {
    stream: TcpStream,
    out: Vec<u8>,
    incoming: Vec<u8>,
    due: VecDeque<Instant>,
}

impl Client {
    fn connect(port: u16) -> Outcome<Client> {
        let stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_nodelay(true)?;
        stream.set_nonblocking(true)?;
        Ok(Client { stream, out: Vec::new(), incoming: Vec::new(), due: VecDeque::new() })
    }

    /// Sends as much as the socket accepts.
    fn send(&mut self) -> Outcome<()> {
        while !self.out.is_empty() {
            match self.stream.write(&self.out) {
                Ok(count) => drop(self.out.drain(..count)),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Reads the available replies and records their latencies. Returns the number of replies.
    fn receive(&mut self, latencies: &mut Histogram<u64>) -> Outcome<u64> {
        let mut buffer = [0; 16 * 1024];
        match self.stream.read(&mut buffer) {
            Ok(0) => return Err("the server closed a connection".into()),
            Ok(count) => self.incoming.extend_from_slice(&buffer[..count]),
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(0),
            Err(error) => return Err(error.into()),
        }
        let now = Instant::now();
        let (mut position, mut count) = (0, 0);
        while let Some(length) = reply_length(&self.incoming[position..])? {
            position += length;
            count += 1;
            let due = self.due.pop_front().ok_or("a reply that nobody asked for")?;
            latencies.record(u64::try_from((now - due).as_nanos())?.max(1))?;
        }
        self.incoming.drain(..position);
        Ok(count)
    }
}

/// Waits until a socket is ready or the next request is due.
fn wait(clients: &[Client], until: Instant) -> Outcome<Vec<bool>> {
    let timeout = until.saturating_duration_since(Instant::now());
    let timeout = Timespec { tv_sec: i64::try_from(timeout.as_secs())?, tv_nsec: timeout.subsec_nanos().into() };
    let mut sockets: Vec<PollFd<'_>> = clients
        .iter()
        .map(|client| {
            let write = if client.out.is_empty() { PollFlags::empty() } else { PollFlags::OUT };
            PollFd::new(&client.stream, PollFlags::IN | write)
        })
        .collect();
    poll(&mut sockets, Some(&timeout))?;
    Ok(sockets.iter().map(|socket| !socket.revents().is_empty()).collect())
}

/// Sends everything that is due and returns how many requests have been sent so far.
fn send_due(plan: &Plan, clients: &mut [Client], start: Instant, mut sent: u64) -> Outcome<u64> {
    let now = Instant::now();
    while sent < plan.requests() && due(plan, start, sent) <= now {
        let turn = usize::try_from(sent)? % clients.len();
        let client = &mut clients[turn];
        plan.request(sent, &mut client.out)?;
        client.due.push_back(due(plan, start, sent));
        sent += 1;
    }
    for client in clients {
        client.send()?;
    }
    Ok(sent)
}

/// Returns the time at which request `number` is due.
fn due(plan: &Plan, start: Instant, number: u64) -> Instant {
    start + Duration::from_nanos(number * 1_000_000_000 / plan.rate)
}

/// Returns a channel that gets a message for each line of standard input.
fn input_lines() -> Receiver<()> {
    let (sender, receiver) = channel();
    std::thread::spawn(move || std::io::stdin().lines().map_while(Result::ok).try_for_each(|_| sender.send(())));
    receiver
}

fn measure(plan: &Plan) -> Outcome<Histogram<u64>> {
    let mut latencies = Histogram::new_with_bounds(1, 120_000_000_000, 3)?;
    let mut clients = (0..plan.connections).map(|_| Client::connect(plan.port)).collect::<Outcome<Vec<_>>>()?;
    let (total, start) = (plan.requests(), Instant::now());
    let lines = plan.seconds.is_none().then(input_lines);
    let (mut sent, mut answered) = (0, 0);
    while answered < total {
        sent = send_due(plan, &mut clients, start, sent)?;
        let until = if sent < total { due(plan, start, sent) } else { Instant::now() + Duration::from_secs(1) };
        let ready = wait(&clients, until)?;
        for (client, _) in clients.iter_mut().zip(ready).filter(|(_, ready)| *ready) {
            answered += client.receive(&mut latencies)?;
        }
        match lines.as_ref().map(Receiver::try_recv) {
            Some(Ok(())) => {
                println!("{}", summary(&latencies));
                latencies.reset();
            }
            Some(Err(TryRecvError::Disconnected)) => break,
            Some(Err(TryRecvError::Empty)) | None => {}
        }
        if plan.seconds.is_some_and(|seconds| start.elapsed() > Duration::from_secs(seconds) + PATIENCE) {
            return Err(format!("{answered} of {total} requests were answered in time").into());
        }
    }
    Ok(latencies)
}

fn summary(latencies: &Histogram<u64>) -> String {
    let [p50, p99, p999] = [0.5, 0.99, 0.999].map(|quantile| latencies.value_at_quantile(quantile) as f64 / 1e6);
    let (requests, max) = (latencies.len(), latencies.max() as f64 / 1e6);
    format!(r#"{{"requests": {requests}, "p50_ms": {p50}, "p99_ms": {p99}, "p999_ms": {p999}, "max_ms": {max}}}"#)
}

pub fn run(words: [&str; 8]) -> Outcome<String> {
    Ok(summary(&measure(&Plan::parse(words)?)?))
}
