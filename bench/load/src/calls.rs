//! A load of any commands.
//!
//! A call is one or more commands in RESP, which are sent together. In a closed loop, several callers share each
//! connection, and each makes its next call when it has its replies. Calls that are ready together share a write and, with
//! `wait`, one `WAIT 1 0`. In an open loop, calls arrive at random, and take an idle connection if there is one.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use rustix::event::{Timespec, epoll};

use crate::protocol::Outcome;
use crate::resp::reply_length;

const PLACEHOLDER: &[u8] = b"__rand_int__";
const WAIT: &[u8] = b"*3\r\n$4\r\nWAIT\r\n$1\r\n1\r\n$1\r\n0\r\n";
const TIMEOUT: Duration = Duration::from_mins(1);
/// The median and the steady rate leave out this share of the time, in which the queues fill.
const RAMP_UP: f64 = 0.25;

/// Returns the number of complete values at the start of `bytes`, and their length.
fn count_values(bytes: &[u8]) -> Outcome<(usize, usize)> {
    let (mut count, mut end) = (0, 0);
    while let Some(length) = reply_length(&bytes[end..])? {
        end += length;
        count += 1;
    }
    Ok((count, end))
}

/// A linear congruential generator.
struct Random(u64);

impl Random {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.0 >> 32) % limit
    }

    /// The time between two arrivals of a Poisson process.
    fn interval(&mut self, rate: f64) -> Duration {
        let uniform = (self.below(1 << 32) + 1) as f64 / (1_u64 << 32) as f64;
        Duration::from_secs_f64(uniform.ln().abs() / rate)
    }
}

struct Call {
    bytes: Vec<u8>,
    placeholders: Vec<usize>,
    commands: usize,
    keys: u64,
    /// The numbers of the keys, if they were listed.
    listed: Vec<u64>,
    waits: bool,
    random: Random,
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
        Ok(Call { bytes, placeholders, commands, keys, listed, waits, random: Random(std::process::id().into()) })
    }

    fn with_new_keys(&mut self) -> &[u8] {
        for at in &self.placeholders {
            let index = self.random.below(self.keys);
            let mut number = self.listed.get(index as usize).copied().unwrap_or(index);
            for digit in self.bytes[*at..][..PLACEHOLDER.len()].iter_mut().rev() {
                *digit = b'0' + (number % 10) as u8;
                number /= 10;
            }
        }
        &self.bytes
    }
}

struct Sample {
    start: Instant,
    latency: Duration,
}

struct Connection {
    stream: TcpStream,
    /// Each call is held back for this long, which stands for the network's round trip.
    delay: Duration,
    input: Vec<u8>,
    sent: usize,
    received: usize,
    /// The calls that are held back or in flight.
    open_calls: usize,
    /// For each call in flight, the value of `received` that completes it, and its start.
    in_flight: VecDeque<(usize, Instant)>,
}

impl Connection {
    /// `place` is `PORT` or `PORT+DELAY_US`.
    fn open(place: &str) -> Outcome<Connection> {
        let (port, delay_us) = place.split_once('+').unwrap_or((place, "0"));
        let delay = Duration::from_micros(delay_us.parse()?);
        let stream = TcpStream::connect(("127.0.0.1", port.parse::<u16>()?))?;
        stream.set_nodelay(true)?;
        Ok(Connection {
            stream,
            delay,
            input: Vec::new(),
            sent: 0,
            received: 0,
            open_calls: 0,
            in_flight: VecDeque::new(),
        })
    }

    fn send(&mut self, call: &mut Call, count: usize, start: Instant) -> io::Result<()> {
        let mut output = Vec::with_capacity(count * call.bytes.len() + WAIT.len());
        let last = self.sent + count * call.commands + usize::from(call.waits);
        for number in 1..=count {
            output.extend_from_slice(call.with_new_keys());
            self.in_flight.push_back((if call.waits { last } else { self.sent + number * call.commands }, start));
        }
        if call.waits {
            output.extend_from_slice(WAIT);
        }
        self.sent = last;
        self.stream.write_all(&output)
    }

    /// Reads once, adds a sample for each completed call, and returns their number.
    fn receive(&mut self, buffer: &mut [u8], samples: &mut Vec<Sample>) -> Outcome<usize> {
        match self.stream.read(buffer)? {
            0 => return Err("the server closed the connection".into()),
            length => self.input.extend_from_slice(&buffer[..length]),
        }
        let (replies, length) = count_values(&self.input)?;
        self.input.drain(..length);
        self.received += replies;
        let mut completed = 0;
        while let Some((_, start)) = self.in_flight.pop_front_if(|(last, _)| *last <= self.received) {
            samples.push(Sample { start, latency: start.elapsed() });
            completed += 1;
        }
        self.open_calls -= completed;
        Ok(completed)
    }
}

#[derive(Clone, Copy)]
enum Pace {
    Closed { callers: usize },
    Open { rate: f64 },
}

impl Pace {
    fn parse(text: &str) -> Outcome<Pace> {
        let Some(rate) = text.strip_suffix("/s") else { return Ok(Pace::Closed { callers: text.parse()? }) };
        match rate.parse()? {
            rate if rate > 0.0 => Ok(Pace::Open { rate }),
            _ => Err("the rate must be positive".into()),
        }
    }
}

/// Calls that wait for their connection's delay.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Held {
    due: Instant,
    connection: usize,
    count: usize,
}

struct Clients {
    call: Call,
    /// They take the places in turn.
    connections: Vec<Connection>,
    places: usize,
    held: BinaryHeap<Reverse<Held>>,
    started: usize,
}

impl Clients {
    fn start(&mut self, index: usize, count: usize, start: Instant) -> io::Result<()> {
        let connection = &mut self.connections[index];
        connection.open_calls += count;
        self.started += count;
        if connection.delay.is_zero() {
            return connection.send(&mut self.call, count, start);
        }
        self.held.push(Reverse(Held { due: start + connection.delay, connection: index, count }));
        Ok(())
    }

    /// Starts a call at a random place, on its least busy connection.
    fn arrive(&mut self, start: Instant) -> io::Result<()> {
        let place = self.call.random.below(self.places as u64) as usize;
        let candidates = (place..self.connections.len()).step_by(self.places);
        let index = candidates.min_by_key(|index| self.connections[*index].open_calls).unwrap_or(0);
        self.start(index, 1, start)
    }

    /// Sends the calls that are due, and returns when the next ones are.
    fn send_due(&mut self) -> io::Result<Option<Instant>> {
        while let Some(&Reverse(Held { due, connection, count })) = self.held.peek() {
            if due > Instant::now() {
                return Ok(Some(due));
            }
            self.held.pop();
            let connection = &mut self.connections[connection];
            connection.send(&mut self.call, count, due - connection.delay)?;
        }
        Ok(None)
    }

    /// Starts calls until `end`, and waits for all of them.
    fn measure(&mut self, pace: Pace, end: Instant) -> Outcome<Vec<Sample>> {
        let poll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        for index in 0..self.connections.len() {
            let data = epoll::EventData::new_u64(index as u64);
            epoll::add(&poll, &self.connections[index].stream, data, epoll::EventFlags::IN)?;
            if let Pace::Closed { callers } = pace {
                self.start(index, callers, Instant::now())?;
            }
        }
        let mut next_arrival = matches!(pace, Pace::Open { .. }).then(Instant::now);
        let mut events = Vec::with_capacity(self.connections.len());
        let mut buffer = vec![0; 1 << 16];
        let mut samples = Vec::new();
        while samples.len() < self.started || next_arrival.is_some() {
            if let Pace::Open { rate } = pace
                && let Some(arrival) = next_arrival.take_if(|arrival| *arrival <= Instant::now())
            {
                self.arrive(arrival)?;
                next_arrival = Some(arrival + self.call.random.interval(rate)).filter(|next| *next < end);
            }
            let wake = self.send_due()?.into_iter().chain(next_arrival).min();
            let timeout = wake.map_or(TIMEOUT, |wake| wake.saturating_duration_since(Instant::now()));
            events.clear();
            epoll::wait(&poll, rustix::buffer::spare_capacity(&mut events), Some(&Timespec::try_from(timeout)?))?;
            if events.is_empty() && wake.is_none() {
                return Err("no reply within a minute".into());
            }
            for event in &events {
                let index = event.data.u64() as usize;
                let completed = self.connections[index].receive(&mut buffer, &mut samples)?;
                let now = Instant::now();
                if matches!(pace, Pace::Closed { .. }) && completed > 0 && now < end {
                    self.start(index, completed, now)?;
                }
            }
        }
        Ok(samples)
    }
}

pub fn run([places, connections, pace, seconds, keys, mode]: [&str; 6]) -> Outcome<String> {
    let call = Call::read(keys, mode == "wait")?;
    let pace = Pace::parse(pace)?;
    let duration = Duration::try_from_secs_f64(seconds.parse()?)?;
    let places = Vec::from_iter(places.split(','));
    let connections = places.iter().cycle().take(connections.parse()?).map(|place| Connection::open(place));
    let connections = connections.collect::<Outcome<Vec<_>>>()?;
    if connections.len() < places.len() {
        return Err("each port needs a connection".into());
    }
    let mut clients = Clients { call, connections, places: places.len(), held: BinaryHeap::new(), started: 0 };
    let start = Instant::now();
    let mut samples = clients.measure(pace, start + duration)?;
    let seconds = start.elapsed().as_secs_f64();
    samples.sort_unstable_by_key(|sample| sample.latency);
    let calls = samples.len();
    let p99_ms = samples.get(calls * 99 / 100).ok_or("there are no callers")?.latency.as_secs_f64() * 1e3;
    let ramp_up = duration.mul_f64(RAMP_UP);
    samples.retain(|sample| sample.start >= start + ramp_up);
    let mut steady = String::new();
    if !samples.is_empty() && !duration.is_zero() {
        let rate = samples.len() as f64 / (duration - ramp_up).as_secs_f64();
        let p50_ms = samples[samples.len() / 2].latency.as_secs_f64() * 1e3;
        steady = format!(r#", "steady_rate": {rate}, "p50_ms": {p50_ms}"#);
    }
    Ok(format!(r#"{{"calls": {calls}, "seconds": {seconds}, "p99_ms": {p99_ms}{steady}}}"#))
}
