//! Runs the real gossip, broadcast and placement code for a large cluster, and prints what it costs.
//!
//! All figures but the planning times and the memory are simulated, and the same on every machine.

#[path = "../../../tests/cluster/sim/gossip_model.rs"]
mod gossip_model;
#[path = "../../../tests/cluster/sim/ring_model.rs"]
mod ring_model;

use std::process::ExitCode;
use std::time::Duration;

use annulus_model::ring::{Candidate, Topology};

use crate::gossip_model::GossipModel;
use crate::ring_model::{bootstrap, candidate, imbalance, join};

const USAGE: &str = "\
usage: scale NODES PARTITIONS [ring | gossip] [ZONES]

NODES is from 20 to 1000, PARTITIONS a power of two from 1024 to 16384, and ZONES from 1 to NODES (default 3).
`ring` and `gossip` run one part.";

const SEED: u64 = 1;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let number = |at: usize| arguments.get(at).and_then(|text| text.parse::<u16>().ok());
    let nodes = number(0).filter(|nodes| (20..=1000).contains(nodes));
    let partitions = number(1).filter(|count| count.is_power_of_two() && (1024..=16_384).contains(count));
    let part = Some(arguments.get(2).map(String::as_str));
    let part = part.filter(|part| matches!(part, None | Some("ring" | "gossip")));
    let zones =
        if arguments.len() > 3 { number(3).filter(|zones| *zones > 0 && Some(*zones) <= nodes) } else { Some(3) };
    let (Some(nodes), Some(partitions), Some(part), Some(zones), ..=4) =
        (nodes, partitions, part, zones, arguments.len())
    else {
        eprintln!("{USAGE}");
        return ExitCode::from(2);
    };
    let (nodes, zones) = (usize::from(nodes), usize::from(zones));
    println!("{nodes} nodes in {zones} zones, {partitions} partitions");
    let (topology, time) = timed(|| bootstrap(nodes, zones, partitions));
    println!("bootstrap: planned in {time:.2?} of CPU time");
    if matches!(part, None | Some("ring")) {
        describe(&topology);
        ring(nodes, zones, partitions);
    }
    if matches!(part, None | Some("gossip")) {
        gossip(&topology);
    }
    ExitCode::SUCCESS
}

/// Grows a cluster to `nodes`: by a tenth at once, and then by five single nodes.
fn ring(nodes: usize, zones: usize, partitions: u16) {
    let candidates =
        |numbers: std::ops::Range<usize>| -> Vec<Candidate> { numbers.map(|it| candidate(it, zones)).collect() };
    let (first, singles) = (nodes - 5 - nodes / 10, nodes - 5);
    let mut topology = bootstrap(first, zones, partitions);
    for numbers in std::iter::once(first..singles).chain((singles..nodes).map(|number| number..number + 1)) {
        let (joined, time) = timed(|| join(&topology, &candidates(numbers.clone())));
        println!(
            "join {} to {} nodes: moves {:.3} of the minimum in {} steps, planned in {time:.2?} of CPU time",
            numbers.start, numbers.end, joined.moved_ratio, joined.steps
        );
        topology = joined.topology;
    }
    describe(&topology);
}

fn describe(topology: &Topology) {
    let (replicas, primaries) = imbalance(topology);
    let ranges = topology.partitions().chunk_by(|one, next| one.replicas[0].node == next.replicas[0].node).count();
    println!(
        "  topology {} bytes; replicas within {:.1} % of the mean, primaries within {:.1} %; {ranges} slot ranges by primary",
        topology.encode().len(),
        100.0 * replicas,
        100.0 * primaries
    );
}

fn idle(model: &mut GossipModel, seconds: u64) {
    let traffic = model.idle(Duration::from_secs(seconds));
    println!(
        "idle for {seconds} s: a node sends {:.0} bytes in {:.1} messages per second, the busiest {:.0} bytes",
        traffic.bytes, traffic.messages, traffic.most_bytes
    );
}

fn gossip(topology: &Topology) {
    let (nodes, before) = (topology.members().len(), resident_bytes());
    let mut model = GossipModel::new(topology, SEED);
    idle(&mut model, 120);
    println!("gossip state: {} KB per node", resident_bytes().saturating_sub(before) / nodes / 1000);
    let (adopted, announced) = model.change_topology();
    println!("a new topology is everywhere after {adopted:.1?}, a gossiped value after {announced:.1?}");
    let slowest = |model: &mut GossipModel, first: usize, closes: bool| {
        (first..first + 3).map(|node| model.stop(&[node * 3], closes)).max().unwrap_or_default()
    };
    println!("a killed process is down everywhere after at most {:.1?}", slowest(&mut model, 0, true));
    println!("a silent machine is down everywhere after at most {:.1?}", slowest(&mut model, 3, false));
    println!("false alarms so far: {}", model.false_alarms);
    let (split, healed) = model.split_and_heal(10);
    println!(
        "a tenth is cut off: each side sees the other down after {split:.1?}, and up {healed:.1?} after reconnecting"
    );
    let third: Vec<usize> = (1..nodes).step_by(3).collect();
    println!("a third falls silent: down everywhere after {:.1?}", model.stop(&third, false));
    println!("false alarms: {}", model.false_alarms);
}

/// Runs `work`, and returns the CPU time that it took.
fn timed<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let cpu_time = || Duration::from_nanos(proc_field("/proc/thread-self/schedstat", 0) as u64);
    let begun = cpu_time();
    let result = work();
    (result, cpu_time() - begun)
}

fn resident_bytes() -> usize {
    proc_field("/proc/self/statm", 1) * 4096
}

fn proc_field(path: &str, index: usize) -> usize {
    let text = std::fs::read_to_string(path).expect("this program needs Linux's /proc");
    text.split(' ').nth(index).and_then(|field| field.parse().ok()).expect("a number")
}
