//! Faults as values: injecting them, generating random scripts from a seed, and shrinking a failing script.

use std::time::Duration;

use crate::sim::cluster::Cluster;
use crate::sim::machine::{CrashKind, PauseKind};

/// The node names of a three-node cluster, by index.
pub(crate) const NAMES: [&str; 3] = ["one", "two", "three"];
/// The names of further nodes.
const MORE_NAMES: [&str; 13] = [
    "four", "five", "six", "seven", "eight", "nine", "ten", "eleven", "twelve", "thirteen", "fourteen", "fifteen",
    "sixteen",
];

/// The name of the node with the given index.
pub(crate) fn node_name(node: usize) -> &'static str {
    static NUMBERED: std::sync::LazyLock<Vec<String>> =
        std::sync::LazyLock::new(|| (1..=1000).map(|number| format!("node{number}")).collect());
    NAMES.get(node).or_else(|| MORE_NAMES.get(node - NAMES.len())).copied().unwrap_or_else(|| &NUMBERED[node])
}

/// A fault, a membership change, or the repair of a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Messages between the two are lost.
    Cut(usize, usize),
    /// Messages from the first to the second are lost.
    CutOneWay(usize, usize),
    /// Messages between the two wait until [`Fault::Release`].
    Hold(usize, usize),
    /// Delivers the held messages and all later ones.
    Release(usize, usize),
    /// Messages between the two take the given number of milliseconds.
    Delay(usize, usize, u64),
    /// The given percentage of messages between the two is lost.
    Loss(usize, usize, u8),
    /// Ends all message loss and delay.
    Heal,
    /// The node dies.
    Die(usize, CrashKind),
    /// Restarts a dead node.
    Start(usize),
    /// Sets a node's wall clock off by the given number of milliseconds.
    Skew(usize, i64),
    /// Sets the wall clocks of all hosts off by the given number of milliseconds.
    SkewAll(i64),
    /// Makes a node's clocks run fast by the given parts per million.
    Drift(usize, i64),
    /// Pauses a node until [`Fault::GoOn`].
    Pause(usize, PauseKind),
    /// Resumes a paused node.
    GoOn(usize),
    /// An empty node joins through the given one.
    Join(usize),
    /// Removes the first node, by a command to the second.
    Leave(usize, usize),
    /// Sets the first node's weight, by a command to the second.
    Weigh(usize, u32, usize),
    /// The first node loses its disk and rejoins through the second.
    Replace(usize, usize),
}

/// The other two nodes of three.
pub(crate) fn others(node: usize) -> [usize; 2] {
    [(node + 1) % 3, (node + 2) % 3]
}

impl Fault {
    /// Injects the fault and logs it.
    pub(crate) fn inject(self, cluster: &mut Cluster) {
        let world = &mut cluster.world;
        world.log(&format!("{self:?}"));
        match self {
            Fault::Cut(one, other) => world.partition(node_name(one), node_name(other)),
            Fault::CutOneWay(from, to) => world.partition_one_way(node_name(from), node_name(to)),
            Fault::Hold(one, other) => world.hold(node_name(one), node_name(other)),
            Fault::Release(one, other) => world.heal(node_name(one), node_name(other)),
            Fault::Delay(one, other, ms) => {
                world.delay(node_name(one), node_name(other), Some(Duration::from_millis(ms)))
            }
            Fault::Loss(one, other, percent) => {
                world.set_loss(node_name(one), node_name(other), f64::from(percent) / 100.0)
            }
            Fault::Heal => {
                let count = (0..).take_while(|node| world.has_host(node_name(*node))).count();
                let pairs =
                    (1..=count / 2).flat_map(|apart| (0..count).map(move |node| (node, (node + apart) % count)));
                for (one, other) in pairs {
                    world.heal(node_name(one), node_name(other));
                    world.set_loss(node_name(one), node_name(other), 0.0);
                    world.delay(node_name(one), node_name(other), None);
                }
            }
            Fault::Die(node, death) => world.crash(node_name(node), death),
            Fault::Start(node) => world.restart(node_name(node)),
            Fault::Skew(node, ms) => world.skew(node_name(node), ms),
            Fault::SkewAll(ms) => world.skew_all(ms),
            Fault::Drift(node, ppm) => world.machine(node_name(node)).drift(ppm),
            Fault::Pause(node, pause) => world.pause(node_name(node), pause),
            Fault::GoOn(node) => world.resume(node_name(node)),
            Fault::Join(by) => drop(cluster.join(by)),
            Fault::Leave(node, by) => drop(cluster.send(by, &format!("RING REMOVE {}", node_name(node)))),
            Fault::Weigh(node, weight, by) => {
                drop(cluster.send(by, &format!("RING WEIGHT {} {weight}", node_name(node))));
            }
            Fault::Replace(node, by) => {
                drop(cluster.lose_disk(node, by));
                cluster.world.restart(node_name(node));
            }
        }
    }
}

/// Faults, each with the delay before it.
pub(crate) type FaultScript = Vec<(Duration, Fault)>;

/// Generates random faults for the given time, each repaired after a while. At most one node is dead at a time. Faults
/// still active at the end are not repaired.
pub(crate) fn random_script(seed: u64, length: Duration) -> FaultScript {
    let mut random = Rng(seed ^ 0x5eed);
    let (mut script, mut passed) = (FaultScript::new(), Duration::ZERO);
    // Every other seed keeps all clocks within `max-clock-skew` of each other.
    let skew = if seed.is_multiple_of(2) { 240 } else { 600 };
    let mut dead = None;
    while passed < length {
        let pause = Duration::from_millis(40 + random.below(500));
        passed += pause;
        let node = random.below(3) as usize;
        let other = others(node)[random.below(2) as usize];
        let fault = match (random.below(14), dead) {
            (0..3, Some(node)) => Fault::Start(node),
            (0..2, None) => Fault::Die(node, CrashKind::Power),
            (2, None) => Fault::Die(node, CrashKind::Kill),
            (3..5, _) => Fault::Cut(node, other),
            (5, _) => Fault::CutOneWay(node, other),
            (6..8, _) => Fault::Hold(node, other),
            (8, _) => Fault::Delay(node, other, 20 + random.below(150)),
            (9, _) => Fault::Loss(node, other, 10),
            (10, _) => Fault::Skew(node, random.below(2 * skew as u64) as i64 - skew),
            _ => Fault::Heal,
        };
        match fault {
            Fault::Die(node, _) => dead = Some(node),
            Fault::Start(_) => dead = None,
            _ => {}
        }
        script.push((pause, fault));
    }
    script
}

/// A category of faults. A run has one or several.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FaultKind {
    /// Nodes are killed or lose power, and restart.
    Deaths,
    /// Messages are lost, held or delayed.
    Links,
    /// One node's clock is set to a random time.
    Clock,
    /// All clocks are set together, as by a wrong time server.
    Clocks,
    /// Processes pause for longer than any timeout.
    Stops,
    /// Machines sleep or are suspended. A suspended one resumes with its clock behind.
    Sleeps,
}

pub(crate) const ALL_FAULT_KINDS: [FaultKind; 6] =
    [FaultKind::Deaths, FaultKind::Links, FaultKind::Stops, FaultKind::Sleeps, FaultKind::Clock, FaultKind::Clocks];

/// The `usual` kinds, or those that `ANNULUS_CLUSTER_FAULTS` names.
pub(crate) fn selected_kinds(usual: &[FaultKind]) -> Vec<FaultKind> {
    let Ok(named) = std::env::var("ANNULUS_CLUSTER_FAULTS") else { return usual.to_vec() };
    ALL_FAULT_KINDS.into_iter().filter(|kind| named.split(' ').any(|name| name == format!("{kind:?}"))).collect()
}

/// Generates random faults from a subset of the given kinds, for the given time. Only one node at a time is dead or
/// paused, and only one has a differing clock.
pub(crate) fn random_script_of(seed: u64, length: Duration, kinds: &[FaultKind]) -> FaultScript {
    let mut rng = Rng(seed ^ 0x6b69_6e64);
    let mut drawn: Vec<FaultKind> = kinds.iter().copied().filter(|_| rng.below(2) == 0).collect();
    if drawn.is_empty() {
        drawn.push(kinds[rng.below(kinds.len() as u64) as usize]);
    }
    let mut state = ActiveFaults::default();
    let (mut script, mut passed) = (FaultScript::new(), Duration::ZERO);
    while passed < length {
        let kind = drawn[rng.below(drawn.len() as u64) as usize];
        let pause = Duration::from_millis(if rng.below(4) == 0 { rng.below(5000) } else { rng.below(600) });
        passed += pause;
        script.push((pause, state.next(&mut rng, kind)));
    }
    script
}

/// The faults that are active at one point of a script.
#[derive(Default)]
struct ActiveFaults {
    away: Option<(usize, Fault)>,
    /// The node whose clock differs from the others', and the offset of theirs.
    wrong: Option<usize>,
    all_ms: i64,
}

impl ActiveFaults {
    fn next(&mut self, rng: &mut Rng, kind: FaultKind) -> Fault {
        let node = rng.below(3) as usize;
        let other = others(node)[rng.below(2) as usize];
        match kind {
            FaultKind::Deaths | FaultKind::Stops | FaultKind::Sleeps => {
                if let Some((_, repair)) = self.away.take() {
                    return repair;
                }
                let fault = match (kind, rng.below(3)) {
                    (FaultKind::Deaths, 0) => Fault::Die(node, CrashKind::Kill),
                    (FaultKind::Deaths, _) => Fault::Die(node, CrashKind::Power),
                    (FaultKind::Stops, _) => Fault::Pause(node, PauseKind::Process),
                    (_, 0) => Fault::Pause(node, PauseKind::Suspension),
                    _ => Fault::Pause(node, PauseKind::Sleep),
                };
                let repair = if kind == FaultKind::Deaths { Fault::Start(node) } else { Fault::GoOn(node) };
                self.away = Some((node, repair));
                fault
            }
            FaultKind::Links => match rng.below(9) {
                0 | 1 => Fault::Cut(node, other),
                2 => Fault::CutOneWay(node, other),
                3 | 4 => Fault::Hold(node, other),
                5 => Fault::Delay(node, other, 20 + rng.below(150)),
                6 => Fault::Loss(node, other, 10),
                _ => Fault::Heal,
            },
            FaultKind::Clock => match self.wrong.take() {
                Some(wrong) => Fault::Skew(wrong, self.all_ms),
                None if rng.below(6) == 0 => Fault::Drift(node, rng.below(1000) as i64 - 500),
                None => {
                    self.wrong = Some(node);
                    Fault::Skew(node, self.all_ms + random_skew_ms(rng))
                }
            },
            FaultKind::Clocks => {
                self.wrong = None;
                self.all_ms = if rng.below(3) == 0 { 0 } else { random_skew_ms(rng) };
                Fault::SkewAll(self.all_ms)
            }
        }
    }
}

/// A random clock offset from 30 ms to a year in either direction, uniform in its order of magnitude.
fn random_skew_ms(rng: &mut Rng) -> i64 {
    let ms = 10_f64.powf(1.5 + 9.0 * rng.fraction()) as i64;
    if rng.below(2) == 0 { ms } else { -ms }
}

/// The node that is dead after `random_script`.
pub(crate) fn dead_after(script: &FaultScript) -> Option<usize> {
    script.iter().fold(None, |dead, (_, fault)| match fault {
        Fault::Die(node, _) => Some(*node),
        Fault::Start(_) => None,
        _ => dead,
    })
}

/// Fails the test for a violation found under a script, and reports the smallest subset of its faults that still causes
/// one.
pub(crate) fn shrink_and_fail(
    (seed, script): (u64, FaultScript),
    (violation, text): (String, String),
    run: impl Fn(&FaultScript) -> (Option<String>, String),
) -> ! {
    eprintln!("seed {seed}: {violation}\nwhich of its faults matter takes a while to find out");
    let least = shrink(script, |script| run(script).0.is_some());
    let (again, shorter) = run(&least);
    let (violation, text) = again.map_or((violation, text), |violation| (violation, shorter));
    panic!("seed {seed}: {violation}\nwith the faults {least:?}:\n{text}");
}

/// Removes faults one by one while the script still `fails`. A crash is removed together with its restart.
pub(crate) fn shrink(mut script: FaultScript, mut fails: impl FnMut(&FaultScript) -> bool) -> FaultScript {
    let mut index = script.len();
    while index > 0 {
        index -= 1;
        let mut shorter = script.clone();
        let (pause, fault) = shorter.remove(index);
        if let Some((later, _)) = shorter.get_mut(index) {
            *later += pause;
        }
        let start = shorter.iter().skip(index).position(|(_, later)| matches!(later, Fault::Start(_)));
        match (fault, start) {
            (Fault::Start(_), _) => continue,
            (Fault::Die(..), Some(start)) => drop(shorter.remove(index + start)),
            _ => {}
        }
        if fails(&shorter) {
            script = shorter;
        }
        index = index.min(script.len());
    }
    script
}

/// A seeded random number generator (SplitMix64).
pub(crate) struct Rng(pub(crate) u64);

impl Rng {
    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    pub(crate) fn below(&mut self, limit: u64) -> u64 {
        self.next() % limit
    }

    pub(crate) fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }

    pub(crate) fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize]
    }

    /// A number in `0.0..1.0`.
    pub(crate) fn fraction(&mut self) -> f64 {
        (self.next() >> 11) as f64 / (1_u64 << 53) as f64
    }
}

#[test]
fn shrinking_keeps_only_relevant_faults() {
    let whole = (0..50).map(|seed| random_script(seed, Duration::from_secs(30))).find(|script| {
        script.iter().any(|(_, fault)| matches!(fault, Fault::Skew(0, _))) && dead_after(script).is_none()
    });
    let whole = whole.unwrap();
    let time = |script: &FaultScript| script.iter().map(|(pause, _)| *pause).sum::<Duration>();
    let skewed = |script: &FaultScript| script.iter().any(|(_, fault)| matches!(fault, Fault::Skew(0, _)));
    let least = shrink(whole.clone(), skewed);
    assert_eq!(least.len(), 1, "{least:?} of {} faults", whole.len());
    assert!(skewed(&least) && time(&least) <= time(&whole));
    let died = |script: &FaultScript| script.iter().any(|(_, fault)| matches!(fault, Fault::Die(..)));
    let least = shrink(whole, died);
    assert!(matches!(least[..], [(_, Fault::Die(..)), (_, Fault::Start(_))]), "{least:?}");
}
