//! Mixed traffic at an offered rate, in which every reply is checked. It has no dependencies.
//!
//! ```text
//! mixed PORT,PORT.. KEYS VALUE_BYTES RATE TTL_SECONDS
//! ```
//!
//! Fills the store, prints `filled` and starts the traffic. Each line of input is answered with a line of JSON about the
//! time since the last. At the end of input it reads back all that it has changed, and prints one more line.
//!
//! Each client has its own keys and queue, and so knows their contents. Latency counts from when a request was due.

use std::collections::BTreeSet;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

const CLIENTS: usize = 64;
const PIPELINE: usize = 32;
const QUEUE_LENGTH: usize = 200;
const ATTEMPTS: usize = 60;
/// A client that is further behind than this drops what was due.
const MAX_BACKLOG: Duration = Duration::from_secs(5);
/// Special versions of a key. A failed write may take effect at any time, so its key is not checked again.
const DELETED: u32 = u32::MAX;
const UNKNOWN: u32 = u32::MAX - 1;

type Reply = Option<Vec<u8>>;

#[derive(Default)]
struct Figures {
    /// Of GET, and of all other commands.
    latencies: [Vec<Duration>; 2],
    errors: u64,
    checked: u64,
    wrong: u64,
}

struct Shared {
    ports: Vec<u16>,
    value_bytes: usize,
    pause: Duration,
    ttl_seconds: u64,
    figures: Mutex<Figures>,
    is_over: AtomicBool,
}

impl Shared {
    fn record<T>(&self, change: impl FnOnce(&mut Figures) -> T) -> T {
        change(&mut self.figures.lock().expect("no client has panicked"))
    }

    fn check(&self, is_right: bool, key: &str) {
        self.record(|figures| {
            figures.checked += 1;
            figures.wrong += u64::from(!is_right);
            if !is_right && figures.wrong <= 5 {
                eprintln!("wrong contents in {key}");
            }
        });
    }

    fn report(&self) {
        let Figures { latencies, errors, checked, wrong } = self.record(std::mem::take);
        let calls: usize = latencies.iter().map(Vec::len).sum();
        let [get, write] = latencies.map(|mut all| {
            all.sort_unstable();
            all.get(all.len() * 99 / 100).map_or(0.0, |time| time.as_secs_f64() * 1e3)
        });
        print!(r#"{{"calls": {calls}, "get_p99_ms": {get}, "write_p99_ms": {write}, "#);
        println!(r#""errors": {errors}, "checked": {checked}, "wrong": {wrong}}}"#);
    }
}

/// SplitMix64.
fn random(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mixed = (*state ^ (*state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

fn command(words: &[&[u8]]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
    for word in words {
        bytes.extend([format!("${}\r\n", word.len()).as_bytes(), word, b"\r\n"].concat());
    }
    bytes
}

fn read_reply(stream: &mut BufReader<TcpStream>) -> io::Result<Reply> {
    let mut line = String::new();
    stream.read_line(&mut line)?;
    match line.trim_end().split_at_checked(1) {
        Some(("+" | ":", _) | ("$", "-1")) => Ok(None),
        Some(("$", length)) => {
            let mut bytes = vec![0; length.parse().map_err(io::Error::other)?];
            stream.read_exact(&mut bytes)?;
            stream.read_exact(&mut [0; 2])?;
            Ok(Some(bytes))
        }
        _ => Err(io::Error::other(format!("the reply {line:?}"))),
    }
}

struct Client<'a> {
    shared: &'a Shared,
    number: usize,
    stream: Option<BufReader<TcpStream>>,
    /// Counts failures, each of which moves the client to the next node.
    detours: usize,
    versions: Vec<u32>,
    /// The elements whose push was acknowledged, and those whose push failed.
    queued: BTreeSet<Vec<u8>>,
    maybe_queued: BTreeSet<Vec<u8>>,
    failed_pops: usize,
    /// A sample of the keys with a TTL, and when each was written.
    expiring: Vec<(String, Instant)>,
}

impl Client<'_> {
    fn key(&self, index: usize) -> String {
        format!("key:{}", index * CLIENTS + self.number)
    }

    /// A value that does not compress.
    fn value(&self, index: usize, version: u32) -> Vec<u8> {
        let mut state = ((index * CLIENTS + self.number) as u64) << 32 | u64::from(version);
        (0..self.shared.value_bytes.div_ceil(8)).flat_map(|_| random(&mut state).to_le_bytes()).collect()
    }

    fn exchange(&mut self, commands: &[Vec<u8>]) -> io::Result<Vec<Reply>> {
        let mut stream = match self.stream.take() {
            Some(stream) => stream,
            None => {
                let port = self.shared.ports[(self.number + self.detours) % self.shared.ports.len()];
                let stream = TcpStream::connect(("127.0.0.1", port))?;
                stream.set_nodelay(true)?;
                stream.set_read_timeout(Some(Duration::from_secs(30)))?;
                BufReader::new(stream)
            }
        };
        stream.get_mut().write_all(&commands.concat())?;
        let replies = commands.iter().map(|_| read_reply(&mut stream)).collect::<io::Result<_>>()?;
        self.stream = Some(stream);
        Ok(replies)
    }

    /// For commands that may be repeated.
    fn insist(&mut self, commands: &[Vec<u8>]) -> io::Result<Vec<Reply>> {
        for _ in 1..ATTEMPTS {
            match self.exchange(commands) {
                Ok(replies) => return Ok(replies),
                Err(_) => sleep(Duration::from_secs(1)),
            }
        }
        self.exchange(commands)
    }

    fn call(&mut self, words: &[&[u8]]) -> io::Result<Reply> {
        Ok(self.exchange(&[command(words)])?.remove(0))
    }

    fn fill(&mut self) -> io::Result<()> {
        for first in (0..self.versions.len()).step_by(PIPELINE) {
            let set = |index| command(&[b"SET", self.key(index).as_bytes(), &self.value(index, 0)]);
            let mut commands = vec![command(&[b"CONSISTENCY", b"ORDERING", b"SLOT"])];
            commands.extend((first..self.versions.len()).take(PIPELINE).map(set));
            self.insist(&commands)?;
        }
        self.stream = None;
        Ok(())
    }

    fn check_value(&self, index: usize, found: &Reply) {
        let version = self.versions[index];
        if version != UNKNOWN {
            self.shared.check(*found == (version != DELETED).then(|| self.value(index, version)), &self.key(index));
        }
    }

    fn write(&mut self, index: usize, version: u32) -> io::Result<()> {
        let key = self.key(index);
        let before = std::mem::replace(&mut self.versions[index], UNKNOWN);
        match version {
            DELETED => self.call(&[b"DEL", key.as_bytes()])?,
            _ => self.call(&[b"SET", key.as_bytes(), &self.value(index, version)])?,
        };
        if before != UNKNOWN {
            self.versions[index] = version;
        }
        Ok(())
    }

    fn write_expiring(&mut self, serial: u32) -> io::Result<()> {
        let key = format!("session:{}:{serial}", self.number);
        self.call(&[b"SETEX", key.as_bytes(), self.shared.ttl_seconds.to_string().as_bytes(), &self.value(0, serial)])?;
        if serial.is_multiple_of(16) {
            self.expiring.push((key, Instant::now()));
        }
        Ok(())
    }

    fn queue(&self) -> String {
        format!("queue:{}", self.number)
    }

    fn push(&mut self, serial: u32) -> io::Result<()> {
        let element = self.value(0, serial);
        let pushed = self.call(&[b"RPUSH", self.queue().as_bytes(), &element]);
        let elements = if pushed.is_ok() { &mut self.queued } else { &mut self.maybe_queued };
        elements.insert(element);
        pushed.map(drop)
    }

    /// Returns whether there was an element.
    fn pop(&mut self) -> io::Result<bool> {
        let popped = self.call(&[b"LPOP", self.queue().as_bytes()]).inspect_err(|_| self.failed_pops += 1)?;
        let Some(element) = popped else { return Ok(false) };
        self.shared.check(self.queued.remove(&element) || self.maybe_queued.remove(&element), &self.queue());
        Ok(true)
    }

    fn run(&mut self) -> io::Result<()> {
        let shared = self.shared;
        let mut state = self.number as u64;
        let mut due = Instant::now() + shared.pause * self.number as u32 / CLIENTS as u32;
        for serial in (1..UNKNOWN).take_while(|_| !shared.is_over.load(Ordering::Relaxed)) {
            sleep(due.saturating_duration_since(Instant::now()));
            if self.detours > 0 && serial.is_multiple_of(1024) {
                (self.detours, self.stream) = (0, None);
            }
            let index = random(&mut state) as usize % self.versions.len();
            let choice = random(&mut state) % 100;
            let outcome = match choice {
                0..50 => self.call(&[b"GET", self.key(index).as_bytes()]).map(|found| self.check_value(index, &found)),
                50..70 => self.write(index, serial),
                70..75 => self.write(index, DELETED),
                75..85 => self.write_expiring(serial),
                _ if self.queued.len() < QUEUE_LENGTH + self.failed_pops => self.push(serial),
                _ => self.pop().map(drop),
            };
            self.detours += usize::from(outcome.is_err());
            shared.record(|figures| match outcome {
                Ok(()) => figures.latencies[usize::from(choice >= 50)].push(due.elapsed()),
                Err(error) => {
                    figures.errors += 1;
                    if figures.errors == 1 {
                        eprintln!("a call failed: {error}");
                    }
                }
            });
            due = if due.elapsed() > MAX_BACKLOG { Instant::now() } else { due + shared.pause };
        }
        self.verify()
    }

    fn verify(&mut self) -> io::Result<()> {
        let changed = Vec::from_iter((0..self.versions.len()).filter(|index| self.versions[*index] != 0));
        for indexes in changed.chunks(PIPELINE) {
            let commands = Vec::from_iter(indexes.iter().map(|index| command(&[b"GET", self.key(*index).as_bytes()])));
            let replies = self.insist(&commands)?;
            indexes.iter().zip(&replies).for_each(|(index, found)| self.check_value(*index, found));
        }
        for (key, written) in std::mem::take(&mut self.expiring) {
            if written.elapsed().as_secs() > self.shared.ttl_seconds {
                self.shared.check(self.insist(&[command(&[b"GET", key.as_bytes()])])? == [None], &key);
            }
        }
        while self.pop()? {}
        self.shared.check(self.queued.len() <= self.failed_pops, &self.queue());
        Ok(())
    }
}

/// Runs `work` for each client on a thread of its own.
fn for_each<'a>(clients: &mut [Client<'a>], work: fn(&mut Client<'a>) -> io::Result<()>) -> io::Result<()> {
    scope(|threads| {
        let running = Vec::from_iter(clients.iter_mut().map(|client| threads.spawn(move || work(client))));
        running.into_iter().try_for_each(|thread| thread.join().expect("no client has panicked"))
    })
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let [ports, keys, value_bytes, rate, ttl_seconds] = words.as_slice() else {
        return Err("usage: see the head of bench/rounds/mixed.rs".into());
    };
    let shared = &Shared {
        ports: ports.split(',').map(str::parse).collect::<Result<_, _>>()?,
        value_bytes: value_bytes.parse()?,
        pause: Duration::try_from_secs_f64(CLIENTS as f64 / rate.parse::<f64>()?)?,
        ttl_seconds: ttl_seconds.parse()?,
        figures: Mutex::default(),
        is_over: AtomicBool::new(false),
    };
    let own_keys = keys.parse::<usize>()?.div_ceil(CLIENTS).max(1);
    let mut clients = Vec::from_iter((0..CLIENTS).map(|number| Client {
        shared,
        number,
        stream: None,
        detours: 0,
        versions: vec![0; own_keys],
        queued: BTreeSet::new(),
        maybe_queued: BTreeSet::new(),
        failed_pops: 0,
        expiring: Vec::new(),
    }));
    for_each(&mut clients, Client::fill)?;
    println!("filled");
    scope(|threads| {
        threads.spawn(|| {
            io::stdin().lines().map_while(Result::ok).for_each(|_| shared.report());
            shared.is_over.store(true, Ordering::Relaxed);
        });
        for_each(&mut clients, Client::run)
    })?;
    shared.report();
    Ok(())
}
