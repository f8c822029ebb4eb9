//! A closed-loop load of any commands, on one thread. It has no dependencies, so `rustc` builds it in seconds.
//!
//! ```text
//! callers PORT CONNECTIONS CALLERS SECONDS KEYS wait|no-wait < CALL
//! ```
//!
//! A call is one or more commands in RESP, which are sent together. Each `__rand_int__` becomes a number below KEYS,
//! or one of KEYS if that is a list with commas.
//! CALLERS share each connection, and each makes its next call when it has its replies. Calls that are ready together
//! share a write and, with `wait`, one `WAIT 1 0`. Prints one line of JSON. An error reply ends the run.

use std::collections::VecDeque;
use std::ffi::{c_int, c_short, c_ulong};
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

type Outcome<T> = Result<T, Box<dyn std::error::Error>>;

const PLACEHOLDER: &[u8] = b"__rand_int__";
const WAIT: &[u8] = b"*3\r\n$4\r\nWAIT\r\n$1\r\n1\r\n$1\r\n0\r\n";
const TIMEOUT_MS: c_int = 60_000;
const POLLIN: c_short = 1;

#[repr(C)]
struct PollFd {
    fd: c_int,
    events: c_short,
    revents: c_short,
}

unsafe extern "C" {
    fn poll(fds: *mut PollFd, count: c_ulong, timeout_ms: c_int) -> c_int;
}

/// Returns what follows the first RESP2 value of `bytes`, or `None` if that is incomplete.
fn after_value(bytes: &[u8]) -> Outcome<Option<&[u8]>> {
    let Some(end) = bytes.iter().position(|byte| *byte == b'\n') else { return Ok(None) };
    let (line, mut rest) = bytes.split_at(end + 1);
    // A nil has the length -1.
    let length = || str::from_utf8(&line[1..]).ok()?.trim_end().parse::<usize>().ok();
    match line[0] {
        b'+' | b':' => Ok(Some(rest)),
        b'$' => Ok(rest.get(length().map_or(0, |length| length + 2)..)),
        b'*' => {
            for _ in 0..length().unwrap_or(0) {
                let Some(next) = after_value(rest)? else { return Ok(None) };
                rest = next;
            }
            Ok(Some(rest))
        }
        _ => Err(String::from_utf8_lossy(line).trim_end().into()),
    }
}

/// Returns the number of complete values at the start of `bytes`, and their length.
fn count_values(bytes: &[u8]) -> Outcome<(usize, usize)> {
    let mut rest = bytes;
    let mut count = 0;
    while let Some(next) = after_value(rest)? {
        rest = next;
        count += 1;
    }
    Ok((count, bytes.len() - rest.len()))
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

struct Connection {
    stream: TcpStream,
    input: Vec<u8>,
    sent: usize,
    received: usize,
    /// For each call in flight, the value of `received` that completes it, and its start.
    in_flight: VecDeque<(usize, Instant)>,
}

impl Connection {
    fn open(port: u16) -> Outcome<Connection> {
        let stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_nodelay(true)?;
        Ok(Connection { stream, input: Vec::new(), sent: 0, received: 0, in_flight: VecDeque::new() })
    }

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
fn run(connections: &mut [Connection], call: &mut Call, callers: usize, end: Instant) -> Outcome<Vec<Duration>> {
    let poll_fd = |connection: &Connection| PollFd { fd: connection.stream.as_raw_fd(), events: POLLIN, revents: 0 };
    let mut fds: Vec<PollFd> = connections.iter().map(poll_fd).collect();
    let mut buffer = vec![0; 1 << 16];
    let mut latencies = Vec::new();
    connections.iter_mut().try_for_each(|connection| connection.send(call, callers))?;
    while connections.iter().any(|connection| !connection.in_flight.is_empty()) {
        // SAFETY: the pointer and the count describe `fds`, whose elements have the layout of `struct pollfd`.
        match unsafe { poll(fds.as_mut_ptr(), fds.len() as c_ulong, TIMEOUT_MS) } {
            0 => return Err("no reply within a minute".into()),
            ..0 => return Err(io::Error::last_os_error().into()),
            _ => {}
        }
        for (connection, _) in connections.iter_mut().zip(&fds).filter(|(_, fd)| fd.revents != 0) {
            connection.receive(&mut buffer, &mut latencies)?;
            let idle = callers - connection.in_flight.len();
            if idle > 0 && Instant::now() < end {
                connection.send(call, idle)?;
            }
        }
    }
    Ok(latencies)
}

fn main() -> Outcome<()> {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let [port, connections, callers, seconds, keys, mode] = words.as_slice() else {
        return Err("usage: see the head of bench/rounds/callers.rs".into());
    };
    let mut call = Call::read(keys, mode == "wait")?;
    let connections = (0..connections.parse::<usize>()?).map(|_| Connection::open(port.parse()?));
    let mut connections = connections.collect::<Outcome<Vec<_>>>()?;
    let start = Instant::now();
    let end = start + Duration::try_from_secs_f64(seconds.parse()?)?;
    let mut latencies = run(&mut connections, &mut call, callers.parse()?, end)?;
    let seconds = start.elapsed().as_secs_f64();
    latencies.sort_unstable();
    let calls = latencies.len();
    let p99_ms = latencies.get(calls * 99 / 100).ok_or("there are no callers")?.as_secs_f64() * 1e3;
    println!(r#"{{"calls": {calls}, "seconds": {seconds}, "p99_ms": {p99_ms}}}"#);
    Ok(())
}
