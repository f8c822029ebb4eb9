//! Mutation testing of the oracle: plants each bug of `src/kv/planted.rs`, and tries seeds until one exposes it.

use std::panic::catch_unwind;

use annulus_kv::planted::{BUGS, Bug, plant};

use crate::oracle::mix::{Feature, Mix};
use crate::oracle::report::INVALID;
use crate::oracle::run::Run;
use crate::scenarios::random_registers::env_number;

const SEED_LIMIT: u64 = 1000;
/// Without `ANNULUS_CLUSTER_BUG`, one cheap bug shows that planting works.
const DEFAULT_BUG: Bug = Bug::ReleaseBeforeCommit;

/// The mix of `seed`, with the cluster size, the requests and the faults that `bug` needs.
fn mix_for(bug: Bug, seed: u64) -> Mix {
    use Bug::*;
    use Feature::*;
    let (nodes, features): (usize, &[Feature]) = match bug {
        AckBeforeFsync => (1, &[PowerLoss, SlowDisks]),
        ReplicaSkipsFsync => (3, &[PowerLoss, SlowDisks, Kills, ReadBack]),
        ReadSkipsWriteBack => (5, &[FiveReplicas, SlowWriters]),
        ReadAsksOneReplica => (3, &[UnevenLinks, ReadBack]),
        LeaderIgnoresMajority | DeleteLeavesNoMarker => (3, &[Stalls, UnevenLinks, ReadBack]),
        TimeoutClaimsNoEffect => (3, &[Cuts]),
        RefusalCountsAsAck | StaleBallotAccepted => (3, &[Stalls]),
        UpdateIgnoresLock | ReleaseBeforeCommit => (3, &[Multi, Pipelines]),
        ReadIgnoresLock => (5, &[Multi, UnevenLinks, ReadBack]),
        LockGrantedTwice => (3, &[Multi, Scripts, Pipelines, Publish, HashTags, Listing]),
        UndeclaredKeyNotLocked => (5, &[Scripts, UndeclaredKeys]),
        LogNotReplicated | RecoveryDropsRecords => (3, &[Multi, Scripts, Stalls]),
        UndecidedBatchRetried | UndecidedBatchAcked => (3, &[Multi, Scripts, Stalls]),
        LostAttemptRepeated => (3, &[Multi, Scripts, ExactlyOnce, Stalls, Kills]),
        ReplyJoinsBatchLate => (3, &[Multi, Scripts, ClosedConnections, SmallThresholds]),
        ExecutorIgnoresWatch => (3, &[Watch]),
        WatchIgnoresTombstone => (3, &[UndoneWrites]),
        FlushLocksNothing => (3, &[FlushRaces, UnevenLinks]),
        BatchIgnoresOwnFlush => (3, &[Multi, Scripts, Pipelines, Flushes]),
        OverwriteInheritsBase => (3, &[StrandedSets]),
        ReplicaDropsTombstone => (3, &[ReadBack]),
        RestoreSkipsQuarantine => (3, &[Restores, LaggingReplica, ReadBack]),
        AnswersIgnoreFloor => return Mix::focus_on_pair(seed, 3, [Restores, Restores], &[Purges, Multi, ReadBack]),
        ReadOvertakesWrite => (3, &[Pipelines]),
        KeysExpireInsideTxn => (3, &[Multi, Scripts, UnevenLinks, Ttls]),
        FenceRejectsCommit => (5, &[Backlog, Purges]),
        EarlyWithoutLeading => (3, &[Multi, Pipelines, UnevenLinks]),
        ConditionIgnoresRecords | ExecutorStoresFirst | EntryListsOnlyExecutor => (3, &[Groups, EarlyCommits]),
        BatchGivenUpWithoutWrite | MarkNotStored | GrantsUnsyncedRecord => (3, &[Groups, EarlyCommits]),
        OnlyExecutorStages => (5, &[SizeLimits, Uploads, Multi, ReadBack]),
    };
    Mix::focus(seed, nodes, features)
}

/// Returns the message with which the run fails, if it does.
fn failure_of(mix: &Mix, bug: Option<Bug>) -> Option<String> {
    plant(bug);
    let result = catch_unwind(|| Run::start(mix.clone()).complete());
    plant(None);
    result.err().map(|panic| panic.downcast_ref::<String>().cloned().unwrap_or_default())
}

/// What has exposed a bug. A command that fails or hangs does not count, nor does a search that gives up.
fn evidence_in(failure: &str) -> Option<String> {
    if failure.contains(INVALID) {
        return Some("an invalid history".to_owned());
    }
    let (_, assertion) = failure.split_once("panicked at src/")?;
    Some(format!("the assertion at src/{}", assertion.replace('\n', " ")))
}

fn catch(bug: Bug, first_seed: u64) -> Result<String, String> {
    for (count, seed) in (1..=SEED_LIMIT).zip(first_seed..) {
        let mix = mix_for(bug, seed);
        let Some(failure) = failure_of(&mix, Some(bug)) else { continue };
        if failure_of(&mix, None).is_some() {
            return Err(format!("seed {seed} fails without the bug too"));
        }
        if let Some(evidence) = evidence_in(&failure) {
            return Ok(format!("caught on try {count}, seed {seed}, by {evidence}"));
        }
    }
    Err(format!("survived {SEED_LIMIT} seeds from {first_seed} on"))
}

fn chosen_bugs() -> Vec<Bug> {
    let find = |name: &str| {
        let bug = BUGS.iter().find(|bug| format!("{bug:?}") == name);
        *bug.unwrap_or_else(|| panic!("ANNULUS_CLUSTER_BUG: {name:?} is none of {BUGS:?}"))
    };
    match std::env::var("ANNULUS_CLUSTER_BUG").as_deref() {
        Ok("all") => BUGS.to_vec(),
        Ok(names) => names.split(' ').map(find).collect(),
        Err(_) => vec![DEFAULT_BUG],
    }
}

#[test]
fn planted_bugs_are_caught() {
    let mut problems = Vec::new();
    for bug in chosen_bugs() {
        let result = catch(bug, env_number("ANNULUS_CLUSTER_SEED", 0));
        let (Ok(text) | Err(text)) = &result;
        println!("planted {bug:?}: {text}");
        problems.extend(result.err().map(|problem| format!("{bug:?}: {problem}")));
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}
