//! YCSB's core workloads over RESP: a mix of GET and SET on keys drawn from its scrambled Zipf distribution.
//!
//! Sources: Cooper et al., Benchmarking Cloud Serving Systems with YCSB; Gray et al., Quickly Generating Billion-Record
//! Synthetic Databases.

use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use rustix::event::epoll;

use crate::protocol::{Client, Outcome, Protocol, Request};

/// The exponent of the Zipf distribution.
const THETA: f64 = 0.99;
/// YCSB draws from this many ranks however many keys there are, and hashes the rank to a key.
const RANKS: f64 = 1e10;
/// The sum of `rank ^ -THETA` over all ranks.
const ZETA: f64 = 26.469_028_201_783;
/// Values are cut from this much random text, so two values in a block almost never share any.
const TEXT_BYTES: usize = 16 << 20;
const FILL_PIPELINE: u64 = 16;

pub struct Plan {
    pub phase: Phase,
    pub connections: usize,
    pub keys: u64,
    pub value_bytes: usize,
    pub port: u16,
}

#[derive(Clone, Copy)]
pub enum Phase {
    /// Writes every key once.
    Fill,
    /// Each connection sends one request at a time.
    Mix { read_percent: u64, duration: Duration, seed: u64 },
}

/// SplitMix64.
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    }

    /// A Zipf-distributed rank; 0 is the most frequent.
    fn rank(&mut self) -> u64 {
        let uniform = (self.next() >> 11) as f64 / (1_u64 << 53) as f64;
        let first_two = 1.0 + 0.5_f64.powf(THETA);
        if uniform * ZETA < first_two {
            return u64::from(uniform * ZETA >= 1.0);
        }
        let eta = (1.0 - (2.0 / RANKS).powf(1.0 - THETA)) / (1.0 - first_two / ZETA);
        (RANKS * (eta * (uniform - 1.0) + 1.0).powf(1.0 / (1.0 - THETA))) as u64
    }
}

/// FNV-1a.
fn hash(number: u64) -> u64 {
    let step = |hash: u64, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01B3);
    number.to_le_bytes().into_iter().fold(0xCBF2_9CE4_8422_2325, step)
}

fn key(number: u64) -> String {
    format!("user{}", hash(number))
}

struct Requests<'a> {
    plan: &'a Plan,
    random: Random,
    text: Vec<u8>,
    sent: u64,
}

impl<'a> Requests<'a> {
    fn new(plan: &'a Plan) -> Self {
        let mut random = Random(if let Phase::Mix { seed, .. } = plan.phase { seed } else { 0 });
        // Printable characters with six random bits each, about as in YCSB's values.
        let words = (0..=(TEXT_BYTES + plan.value_bytes) / 8).flat_map(|_| random.next().to_le_bytes());
        let text = words.map(|byte| b' ' + byte % 64).collect();
        Requests { plan, random, text, sent: 0 }
    }

    /// Sends the next request, or a pipeline of them while filling. Returns `false` if the phase is over.
    fn send(&mut self, client: &mut Client, elapsed: Duration) -> Outcome<bool> {
        let (keys, is_read): (Vec<String>, bool) = match self.plan.phase {
            Phase::Fill => ((self.sent..self.plan.keys.min(self.sent + FILL_PIPELINE)).map(key).collect(), false),
            Phase::Mix { duration, .. } if elapsed >= duration => return Ok(false),
            Phase::Mix { read_percent, .. } => {
                (vec![key(hash(self.random.rank()) % self.plan.keys)], self.random.next() % 100 < read_percent)
            }
        };
        let mut batch = Vec::new();
        for key in &keys {
            let value = &self.text[self.random.next() as usize % TEXT_BYTES..][..self.plan.value_bytes];
            batch.push(if is_read { Request::Get(key.as_bytes()) } else { Request::Set(key.as_bytes(), value) });
        }
        self.sent += batch.len() as u64;
        client.send(&batch)?;
        Ok(!batch.is_empty())
    }
}

/// Runs one phase and returns the results as JSON.
pub fn run(plan: &Plan) -> Outcome<String> {
    if plan.keys == 0 {
        return Err("there must be at least one key".into());
    }
    let mut requests = Requests::new(plan);
    let mut latencies = Histogram::<u64>::new_with_bounds(1, 120_000_000_000, 3)?;
    let poll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
    let mut clients = Vec::new();
    for index in 0..plan.connections {
        let client = Client::connect(Protocol::Resp, plan.port)?;
        epoll::add(&poll, &client.stream, epoll::EventData::new_u64(index as u64), epoll::EventFlags::IN)?;
        clients.push((client, Duration::ZERO));
    }
    let (start, mut waiting) = (Instant::now(), 0);
    for (client, sent_at) in &mut clients {
        *sent_at = start.elapsed();
        waiting += usize::from(requests.send(client, *sent_at)?);
    }
    let mut events = Vec::with_capacity(plan.connections);
    while waiting > 0 {
        events.clear();
        epoll::wait(&poll, rustix::buffer::spare_capacity(&mut events), None)?;
        for event in &events {
            let (client, sent_at) = &mut clients[event.data.u64() as usize];
            if client.receive()? {
                let now = start.elapsed();
                latencies.record(u64::try_from((now - *sent_at).as_nanos())?.max(1))?;
                *sent_at = now;
                waiting -= usize::from(!requests.send(client, now)?);
            }
        }
    }
    let (count, rate) = (requests.sent, requests.sent as f64 / start.elapsed().as_secs_f64());
    let [p50, p99, p999] = [0.5, 0.99, 0.999].map(|quantile| latencies.value_at_quantile(quantile) as f64 / 1e6);
    Ok(format!(
        "{{\"requests\": {count}, \"rate\": {rate}, \"p50_ms\": {p50}, \"p99_ms\": {p99}, \"p999_ms\": {p999}}}"
    ))
}

#[cfg(test)]
mod tests {
    use super::{Random, THETA, ZETA};

    #[test]
    fn ranks_follow_the_zipf_distribution() {
        let mut random = Random(1);
        let ranks: Vec<u64> = (0..200_000).map(|_| random.rank()).collect();
        for top in [1, 2, 1000, 1_000_000] {
            let expected = (1..=top).map(|rank| (rank as f64).powf(-THETA)).sum::<f64>() / ZETA;
            let share = ranks.iter().filter(|rank| **rank < top).count() as f64 / ranks.len() as f64;
            assert!((share / expected - 1.0).abs() < 0.04, "top {top}: {share}, not {expected}");
        }
    }
}
