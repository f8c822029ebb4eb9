//! A closed-loop load generator with minimal overhead: one thread, each request built once, and replies parsed only to
//! find their end.
//!
//! `load` sends a fixed number of requests over several connections. Each connection sends a batch and waits for all of
//! its replies, and latency is measured per batch. `gap` writes continuously through several nodes, kills one of them
//! halfway through, and reports for how long no write succeeded. The ports are on 127.0.0.1 and are assigned to
//! connections round-robin.
//!
//! ```text
//! closed load PROTOCOL fill|set|get|incr|unlock CONNECTIONS PIPELINE REQUESTS KEYS VALUE_BYTES PORT...
//! closed gap PROTOCOL CONNECTIONS SECONDS VALUE_BYTES PID PORT...
//! closed ycsb CONNECTIONS KEYS VALUE_BYTES PORT [READ_PERCENT SECONDS SEED]
//! ```
//!
//! `ycsb` runs a YCSB workload over RESP. Without the last three arguments it writes every key once.
//!
//! `incr` increments counters under separate keys. With etcd it reads the counter and writes it in a transaction if it
//! is unchanged. `unlock` deletes each key written by `fill` once, with a compare-and-delete script; it is RESP only.
//!
//! Protocols: `resp`; `resp-wait`, where each batch of writes ends with `WAIT 1 0`; `etcd`. Prints one line of JSON.

mod count;
mod etcd;
mod gap;
mod load;
mod protocol;
mod resp;
mod ycsb;

use protocol::{Outcome, Protocol};

fn main() -> Outcome<()> {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    match words.as_slice() {
        ["load", protocol, operation, connections, pipeline, requests, keys, value_bytes, ports @ ..]
            if !ports.is_empty() =>
        {
            let plan = load::Plan {
                protocol: Protocol::named(protocol)?,
                operation: load::Operation::named(operation)?,
                connections: connections.parse()?,
                pipeline: pipeline.parse()?,
                requests: requests.parse()?,
                keys: keys.parse()?,
                value_bytes: value_bytes.parse()?,
                ports: ports.iter().map(|port| port.parse()).collect::<Result<_, _>>()?,
            };
            println!("{}", load::run(&plan)?);
        }
        ["gap", protocol, connections, seconds, value_bytes, pid, ports @ ..] if !ports.is_empty() => {
            let plan = gap::Plan {
                protocol: Protocol::named(protocol)?,
                connections: connections.parse()?,
                seconds: seconds.parse()?,
                value_bytes: value_bytes.parse()?,
                pid: pid.parse()?,
                ports: ports.iter().map(|port| port.parse()).collect::<Result<_, _>>()?,
            };
            println!("{}", gap::run(&plan)?);
        }
        ["ycsb", connections, keys, value_bytes, port, mix @ ..] if matches!(mix.len(), 0 | 3) => {
            let phase = match mix {
                [read_percent, seconds, seed] => ycsb::Phase::Mix {
                    read_percent: read_percent.parse()?,
                    duration: std::time::Duration::try_from_secs_f64(seconds.parse()?)?,
                    seed: seed.parse()?,
                },
                _ => ycsb::Phase::Fill,
            };
            let plan = ycsb::Plan {
                phase,
                connections: connections.parse()?,
                keys: keys.parse()?,
                value_bytes: value_bytes.parse()?,
                port: port.parse()?,
            };
            println!("{}", ycsb::run(&plan)?);
        }
        _ => return Err("usage: see the head of bench/closed/src/main.rs".into()),
    }
    Ok(())
}
