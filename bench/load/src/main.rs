//! The load generator of the benchmarks. A load has one thread, and parses replies only to find their end.

mod calls;
mod closed;
mod count;
mod delay;
mod etcd;
mod gap;
mod null_server;
mod open;
mod protocol;
mod resp;
mod ycsb;

use std::time::Duration;

use protocol::{Outcome, Protocol};

const USAGE: &str = "usage:
  load closed PROTOCOL fill|set|get|incr|unlock CONNECTIONS PIPELINE REQUESTS KEYS VALUE_BYTES PORT...
      Each connection sends a batch and waits for its replies. With etcd, incr is a read and a transaction.
      unlock deletes each key of fill with a script, and needs RESP.
  load open PORT set|get RATE SECONDS|stdin CONNECTIONS KEYS VALUE_BYTES KEY_PREFIX
      Sends requests at a fixed rate, however slow the replies are.
      With stdin, it lasts until standard input ends. Each line of that prints the latencies since the line before.
  load calls PORT[+DELAY_US],... CONNECTIONS CALLERS|RATE/s SECONDS KEYS wait|no-wait < CALL
      Repeats any commands. Each __rand_int__ becomes a number below KEYS, or one of KEYS if that is a list with commas.
      The connections take the ports in turn, and hold each call back for the port's delay.
  load ycsb CONNECTIONS KEYS VALUE_BYTES PORT [READ_PERCENT SECONDS SEED]
      Runs a YCSB workload. Without the last three arguments, writes every key once.
  load gap PROTOCOL CONNECTIONS SECONDS VALUE_BYTES PID PORT...
      Kills PID halfway through, and measures for how long no write succeeds.
  load delay PORT:TARGET...
      Forwards connections until standard input ends. Each line of that sets the delay in each direction, in microseconds.
  load null-server PORT NAP_US
      Answers every read with a null, which shows the limit of a client.

PROTOCOL is resp, etcd, or resp-wait, which ends each batch of writes with WAIT 1 0. Ports are on 127.0.0.1.
The result is one line of JSON. An error reply ends the run.";

fn main() -> Outcome<()> {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    match words.as_slice() {
        ["closed", protocol, operation, connections, pipeline, requests, keys, value_bytes, ports @ ..]
            if !ports.is_empty() =>
        {
            let plan = closed::Plan {
                protocol: Protocol::named(protocol)?,
                operation: closed::Operation::named(operation)?,
                connections: connections.parse()?,
                pipeline: pipeline.parse()?,
                requests: requests.parse()?,
                keys: keys.parse()?,
                value_bytes: value_bytes.parse()?,
                ports: ports.iter().map(|port| port.parse()).collect::<Result<_, _>>()?,
            };
            println!("{}", closed::run(&plan)?);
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
                    duration: Duration::try_from_secs_f64(seconds.parse()?)?,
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
        ["open", rest @ ..] if let Ok(words) = rest.try_into() => println!("{}", open::run(words)?),
        ["calls", rest @ ..] if let Ok(words) = rest.try_into() => println!("{}", calls::run(words)?),
        ["delay", routes @ ..] if !routes.is_empty() => delay::run(routes)?,
        ["null-server", port, nap_us] => null_server::run(port.parse()?, Duration::from_micros(nap_us.parse()?))?,
        _ => {
            eprintln!("{USAGE}");
            std::process::exit(2);
        }
    }
    Ok(())
}
