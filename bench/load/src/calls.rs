//! A closed-loop load of any commands.
//!
//! A call is one or more commands in RESP, which are sent together. Several callers share each connection, and each makes
//! its next call when it has its replies. Calls that are ready together share a write and, with `wait`, one `WAIT 1 0`.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::protocol::Outcome;
use crate::resp::reply_length;

const PLACEHOLDER: &[u8] = b"__rand_int__";
const WAIT: &[u8] = b"*3\r\n$4\r\nWAIT\r\n$1\r\n1\r\n$1\r\n0\r\n";
const TIMEOUT: Timespec = Timespec { tv_sec: 60, tv_nsec: 0 };

/// Returns the number of complete values at the start of `bytes`, and their length.
fn count_values(bytes: &[u8]) -> Outcome<(usize, usize)> {
    let (mut count, mut end) = (0, 0);
    while let Some(length) = reply_length(&bytes[end..])? {
        end += length;
        count += 1;
    }
    Ok((count, end))
}

struct Call {
    bytes: Vec<u8>,
    placeholders: Vec<usize>,
    commands: usize,
    keys: u64,
    /// The numbers of the keys, if they were listed.
    listed: Vec<u64>,
    waits: bool,
    random: u64,
}

impl Call {
    fn read(keys: &str, waits: bool) -> Outcome<Call> {
        let mut listed = keys.split(',').map(str::parse).collect::<Result<Vec<u64>, _>>()?;
        let keys = if listed.len() == 1 { listed.remove(0) } else { listed.len() as u64 };
        let mut bytes = Vec::new();
        io::stdin().read_to_end(&mut bytes)?;
        let (commands, length) = count_values(&bytes)?;
        if commands == 0 || length != bytes.len() || keys == 0 {
            return Err("a call needs complete commands and at least one key".into());
        }
        let placeholders = (0..length).filter(|at| bytes[*at..].starts_with(PLACEHOLDER)).collect();
        Ok(Call { bytes, placeholders, commands, keys, listed, waits, random: std::process::id().into() })
    }

    fn with_new_keys(&mut self) -> &[u8] {
        for at in &self.placeholders {
            self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let index = (self.random >> 32) % self.keys;
            let mut number = self.listed.get(index as usize).copied().unwrap_or(index);
            for digit in self.bytes[*at..][..PLACEHOLDER.len()].iter_mut().rev() {
                *digit = b'0' + (number % 10) as u8;
                number /= 10;
            }
        }
        &self.bytes
    }
}

struct Connection<'a> {
    stream: &'a TcpStream,
    input: Vec<u8>,
    sent: usize,
    received: usize,
    /// For each call in flight, the value of `received` that completes it, and its start.
    in_flight: VecDeque<(usize, Instant)>,
}

impl Connection<'_> {
    fn send(&mut self, call: &mut Call, count: usize) -> io::Result<()> {
        let mut output = Vec::with_capacity(count * call.bytes.len() + WAIT.len());
        let last = self.sent + count * call.commands + usize::from(call.waits);
        let now = Instant::now();
        for number in 1..=count {
            output.extend_from_slice(call.with_new_keys());
            self.in_flight.push_back((if call.waits { last } else { self.sent + number * call.commands }, now));
        }
        if call.waits {
            output.extend_from_slice(WAIT);
        }
        self.sent = last;
        self.stream.write_all(&output)
    }

    /// Reads once, and adds the latencies of the completed calls.
    fn receive(&mut self, buffer: &mut [u8], latencies: &mut Vec<Duration>) -> Outcome<()> {
        match self.stream.read(buffer)? {
            0 => return Err("the server closed the connection".into()),
            length => self.input.extend_from_slice(&buffer[..length]),
        }
        let (replies, length) = count_values(&self.input)?;
        self.input.drain(..length);
        self.received += replies;
        while let Some((_, start)) = self.in_flight.pop_front_if(|(last, _)| *last <= self.received) {
            latencies.push(start.elapsed());
        }
        Ok(())
    }
}

/// Starts calls until `end`, and returns the latencies of all.
fn measure(streams: &[TcpStream], call: &mut Call, callers: usize, end: Instant) -> Outcome<Vec<Duration>> {
    let idle = |stream| Connection { stream, input: Vec::new(), sent: 0, received: 0, in_flight: VecDeque::new() };
    let mut connections = Vec::from_iter(streams.iter().map(idle));
    let mut fds = Vec::from_iter(streams.iter().map(|stream| PollFd::new(stream, PollFlags::IN)));
    let mut buffer = vec![0; 1 << 16];
    let mut latencies = Vec::new();
    connections.iter_mut().try_for_each(|connection| connection.send(call, callers))?;
    while connections.iter().any(|connection| !connection.in_flight.is_empty()) {
        if poll(&mut fds, Some(&TIMEOUT))? == 0 {
            return Err("no reply within a minute".into());
        }
        for (connection, _) in connections.iter_mut().zip(&fds).filter(|(_, fd)| !fd.revents().is_empty()) {
            connection.receive(&mut buffer, &mut latencies)?;
            let idle = callers - connection.in_flight.len();
            if idle > 0 && Instant::now() < end {
                connection.send(call, idle)?;
            }
        }
    }
    Ok(latencies)
}

pub fn run([port, connections, callers, seconds, keys, mode]: [&str; 6]) -> Outcome<String> {
    let mut call = Call::read(keys, mode == "wait")?;
    let address = ("127.0.0.1", port.parse::<u16>()?);
    let streams = (0..connections.parse::<usize>()?).map(|_| TcpStream::connect(address));
    let streams = streams.collect::<io::Result<Vec<_>>>()?;
    streams.iter().try_for_each(|stream| stream.set_nodelay(true))?;
    let start = Instant::now();
    let end = start + Duration::try_from_secs_f64(seconds.parse()?)?;
    let mut latencies = measure(&streams, &mut call, callers.parse()?, end)?;
    let seconds = start.elapsed().as_secs_f64();
    latencies.sort_unstable();
    let calls = latencies.len();
    let p99_ms = latencies.get(calls * 99 / 100).ok_or("there are no callers")?.as_secs_f64() * 1e3;
    Ok(format!(r#"{{"calls": {calls}, "seconds": {seconds}, "p99_ms": {p99_ms}}}"#))
}
