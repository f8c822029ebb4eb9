//! Throughput benchmark: sends a fixed number of requests as fast as the server answers them.

use std::time::Instant;

use hdrhistogram::Histogram;
use rustix::event::epoll;

use crate::protocol::{Client, Outcome, Protocol, Request};

/// Multiplier that scatters request numbers over the keys, identically in every run.
const SCATTER: u64 = 0x9E37_79B9_7F4A_7C15;
/// Maximum number of events per epoll call.
const EVENTS: usize = 256;

pub struct Plan {
    pub protocol: Protocol,
    pub operation: Operation,
    pub connections: usize,
    pub pipeline: usize,
    pub requests: u64,
    pub keys: u64,
    pub value_bytes: usize,
    pub ports: Vec<u16>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Writes every key once, in order.
    Fill,
    Set,
    Get,
    Incr,
    /// Deletes each key in order if it still has the value, as clients do to release a lock.
    Unlock,
}

impl Operation {
    pub fn named(name: &str) -> Outcome<Operation> {
        match name {
            "fill" => Ok(Operation::Fill),
            "set" => Ok(Operation::Set),
            "get" => Ok(Operation::Get),
            "incr" => Ok(Operation::Incr),
            "unlock" => Ok(Operation::Unlock),
            _ => Err(format!("no operation is called {name}").into()),
        }
    }
}

impl Plan {
    fn key(&self, number: u64) -> String {
        let is_in_order = matches!(self.operation, Operation::Fill | Operation::Unlock);
        let scattered = if is_in_order { number } else { number.wrapping_mul(SCATTER) >> 20 };
        let prefix = if self.operation == Operation::Incr { "num" } else { "key" };
        format!("{prefix}:{:012}", scattered % self.keys)
    }
}

/// A connection and its batch in flight.
struct Lane {
    client: Client,
    sent: Instant,
    batch: u64,
}

struct Run<'a> {
    plan: &'a Plan,
    value: Vec<u8>,
    /// The next request's number.
    next: u64,
}

impl Run<'_> {
    /// Sends the next batch, if any requests remain.
    fn send(&mut self, lane: &mut Lane) -> Outcome<()> {
        let count = (self.plan.requests - self.next).min(self.plan.pipeline as u64);
        lane.batch = count;
        if count == 0 {
            return Ok(());
        }
        let keys: Vec<String> = (self.next..self.next + count).map(|number| self.plan.key(number)).collect();
        self.next += count;
        let request = |key| match self.plan.operation {
            Operation::Get => Request::Get(key),
            Operation::Incr => Request::Count(key),
            Operation::Unlock => Request::Unlock(key, &self.value),
            Operation::Fill | Operation::Set => Request::Set(key, &self.value),
        };
        let batch: Vec<Request<'_>> = keys.iter().map(|key| request(key.as_bytes())).collect();
        lane.sent = Instant::now();
        lane.client.send(&batch)
    }
}

/// Runs the benchmark and returns the results as JSON.
pub fn run(plan: &Plan) -> Outcome<String> {
    if plan.operation == Operation::Unlock && plan.protocol == Protocol::Etcd {
        return Err("etcd has no scripts".into());
    }
    let mut latencies = Histogram::<u64>::new_with_bounds(1, 120_000_000_000, 3)?;
    let poll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
    let mut lanes = Vec::new();
    for index in 0..plan.connections {
        let client = Client::connect(plan.protocol, plan.ports[index % plan.ports.len()])?;
        epoll::add(&poll, &client.stream, epoll::EventData::new_u64(index as u64), epoll::EventFlags::IN)?;
        lanes.push(Lane { client, sent: Instant::now(), batch: 0 });
    }
    let mut run = Run { plan, value: vec![b'x'; plan.value_bytes], next: 0 };
    let (start, mut answered) = (Instant::now(), 0);
    for lane in &mut lanes {
        run.send(lane)?;
    }
    let mut events = Vec::with_capacity(EVENTS);
    while answered < plan.requests {
        events.clear();
        epoll::wait(&poll, rustix::buffer::spare_capacity(&mut events), None)?;
        for event in &events {
            let lane = &mut lanes[event.data.u64() as usize];
            if lane.client.receive()? && lane.batch > 0 {
                latencies.record(u64::try_from(lane.sent.elapsed().as_nanos())?.max(1))?;
                answered += lane.batch;
                run.send(lane)?;
            }
        }
    }
    let rate = plan.requests as f64 / start.elapsed().as_secs_f64();
    let milliseconds = |quantile: f64| latencies.value_at_quantile(quantile) as f64 / 1e6;
    let (p50, p99, p999) = (milliseconds(0.5), milliseconds(0.99), milliseconds(0.999));
    Ok(format!("{{\"rate\": {rate}, \"p50_ms\": {p50}, \"p99_ms\": {p99}, \"p999_ms\": {p999}}}"))
}
