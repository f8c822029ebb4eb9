//! Driver.
use crate::early_commits::scope::*;
use crate::early_commits::state::State;
use crate::early_commits::version::*;
use crate::search::find_counterexample;
#[test]
fn drive() {
    use Mutant::*;
    let all = [AnotherNodeLeads,PartitionMoves,ExecutorIsQuarantined,IgnoresRecords,IgnoresPromises,IgnoresQuarantine,ExecutorStoresFirst,OneCopyCommits,ListsOnlyExecutor,GivesUpWithoutWrite,MarkIsNotStored,MarkAllowsReads,MarkAllowsAcknowledgements,MarkAllowsSyncs,MarkFollowsTopology,MarkRejectsLateRecords,AnyMessageEndsMark,RemovesMarkBeforeRecords,GrantsUnsyncedRecords,AcknowledgesUnsyncedRecords,IgnoresClosedTime,XOnlyExecutorClosed,XOnlyReplicaClosed,IgnoresExpiry,ServesEndedProcess,HeadBecomesHint,AcknowledgesRepairedHead,CommitsSupersededHead];
    let max: usize = std::env::var("MAX").map_or(400000, |m| m.parse().unwrap());
    std::panic::set_hook(Box::new(|i| if !i.to_string().contains("LIMIT") { println!("{i}") }));
    for line in std::env::var("S").unwrap().lines().filter(|l| !l.trim().is_empty()) {
        let (mut cs, mut es, mut ms) = (vec![], vec![], vec![]);
        let mut s = Scope::new(&[], &[]);
        let mut show = false; let mut base = true;
        for w in line.split_whitespace() {
            let (h, t) = w.split_once(':').unwrap_or((w, "a"));
            let n = match t { "a"|"x" => 0, "b"|"y" => 1, _ => 2 };
            match h {
                "both" => cs.push(UPDATE_BOTH), "copy" => cs.push(COPY_X_TO_Y), "one" => cs.push(UPDATE_X),
                "set" => cs.push(Command::Set(n)), "del" => cs.push(Command::Delete(n)), "get" => cs.push(Command::Get(n)), "aget" => cs.push(Command::AtomicGet(n)),
                "incr" => cs.push(Command::Incr{key:X,leader:n}), "confirm" => cs.push(Command::ConfirmExpiry{key:X,leader:n}), "time" => cs.push(Command::Time),
                "crash" => es.push(Event::Crash(n)), "unmark" => es.push(Event::RemoveMark), "reprop" => es.push(Event::ReproposeHead), "pieces" => s.has_pieces = true, "restore" => es.push(Event::Restore(n)), "take" => es.push(Event::TakeOver(n)), "lead" => es.push(Event::Lead(n)),
                "giveup" => es.push(Event::GiveUp), "replace" => es.push(Event::Replace(n)), "tick" => es.push(Event::Tick), "submit" => es.push(Event::Submit),
                "any" => s.has_any_order = true, "ttl" => s.x = Value::Expiring, "tomb" => s.x = Value::Nothing, "leader" => s.first_leader = n, "ord" => s.has_ordinary_commits = true, "part" => s.has_partition_log = true, "purge" => s.purge_runner = Some(n),
                "show" => show = true, "only" => base = false,
                _ => ms.push(Some(*all.iter().find(|m| format!("{m:?}") == h).expect(h))),
            }
        }
        s.commands = cs.leak(); s.events = es.leak();
        let s: &'static Scope = Box::leak(Box::new(s));
        if base { ms.insert(0, None); }
        println!("== {line}");
        for m in ms {
            let t = std::time::Instant::now();
            let r = std::panic::catch_unwind(|| { let mut n = 0; let r = find_counterexample(State::new(s, m), |_| { n += 1; assert!(n < max, "LIMIT") }); (n, r) });
            match r {
                Err(_) => println!("   {m:?}: LIMIT {:.1?}", t.elapsed()),
                Ok((n, r)) => { println!("   {m:?}: {n} {} {:.1?}", if r.is_some() { "VIOLATION" } else { "ok" }, t.elapsed());
                    if show || m.is_none() { for s in r.iter().flatten() { println!("        {}", s.describe().replace("WrittenBy","W").replace("Initial","I").replace("Some","").replace("None","-")); } } }
            }
        }
    }
}
