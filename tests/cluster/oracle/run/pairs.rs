//! Two long events that overlap. Repairs and moves are throttled, so that they last as they do with much data.
//!
//! A key may lack a majority meanwhile, so the rounds stay open: their last reads and their checks follow both events.

use std::rc::Rc;
use std::time::Duration;

use crate::oracle::archive::Archive;
use crate::oracle::clients::Round;
use crate::oracle::history::{Form, Operation, Request};
use crate::oracle::mix::Feature;
use crate::oracle::run::events::Event;
use crate::oracle::run::{FILLER_KEYS, PURGE_DELAY_MS, RECOVERY_LIMIT, Run, has_flush};
use crate::sim::faults::node_name;
use crate::sim::follower::Follower;

const THROTTLE: &str = "RING CONFIG SET repair-bandwidth 10KB move-bandwidth 10KB";
const LIFT_THROTTLE: &str = "RING CONFIG RESET repair-bandwidth move-bandwidth";
/// The keys for each node that only make repairs and moves last. At that bandwidth, it takes 20 seconds to copy a node's share.
const BALLAST_KEYS: usize = 80;
const BALLAST_VALUE_BYTES: usize = 900;
/// So many flushes start a compaction, which drops purged tombstones.
const FLUSHES_PER_COMPACTION: usize = 4;
const ARCHIVE_REQUESTS: usize = 8;

/// The state of the pair that is in progress.
pub(super) struct Overlap {
    pub(super) archive: Archive,
    pub(super) follower: Follower,
    /// The index of the archive's round. It and all later ones are open.
    first_round: usize,
    is_throttled: bool,
}

impl Run {
    pub(super) fn pair_round(&mut self, kinds: [Feature; 2]) {
        self.add_spare_nodes(&kinds);
        self.await_quiet();
        self.cluster.world.log(&format!("the pair {kinds:?}"));
        self.create_archive();
        self.take_step();
        let mut events = kinds.map(|kind| self.prepare_event(kind));
        self.age_archive(events.iter().any(Event::loses_data));
        self.cluster.expect_ok(self.first_bystander(), THROTTLE);
        self.begin_fault();
        // With three replicas, two losses may destroy both copies of an acknowledged write.
        let needs_all_copies = self.mix.replicas() == 3 && events.iter().all(Event::loses_data);
        let [first, second] = &mut events;
        self.begin_overlapping(first, needs_all_copies.then_some(&[][..]));
        let gap_s = self.rng.pick(&[0, 2, 6, 12]);
        self.work_for(Duration::from_secs(gap_s));
        self.draw_same_node(first, second);
        self.begin_overlapping(second, needs_all_copies.then_some(first.node.as_slice()));
        // Moves start ten seconds after a join.
        let overlap_s = if kinds.contains(&Feature::Joins) { 18 } else { self.rng.pick(&[8, 14]) };
        self.work_for(Duration::from_secs(overlap_s));
        events.rotate_left(self.rng.below(2) as usize);
        events.iter_mut().for_each(|event| self.release_event(event));
        self.await_events(&mut events);
        self.take_step();
        let overlap = self.overlap.take().unwrap();
        for round in self.rounds.clone().split_off(overlap.first_round) {
            self.end_round(&round, &[]);
        }
    }

    fn archive(&mut self) -> &mut Archive {
        &mut self.overlap.as_mut().unwrap().archive
    }

    fn create_archive(&mut self) {
        let first_round = self.rounds.len();
        let archive = Archive::new(self.begin_round());
        self.overlap = Some(Overlap { archive, follower: Follower::default(), first_round, is_throttled: true });
        self.write_archive(Archive::write_strings);
        self.write_archive(Archive::write_hashes);
    }

    /// Makes the snapshots outdated, and moves the archive to SSTables.
    fn age_archive(&mut self, awaits_purge: bool) {
        self.write_archive(Archive::outdate_strings);
        if awaits_purge && self.mix.has(Feature::Purges) {
            self.advance(PURGE_DELAY_MS + 2000);
        }
        let count = BALLAST_KEYS * self.cluster.nodes().len();
        self.ballast = (0..count).map(|number| format!("ballast{number}")).collect();
        for (index, keys) in self.ballast.clone().chunks(count / (FLUSHES_PER_COMPACTION + 1)).enumerate() {
            // Among other keys, so that a damaged block spans few partitions.
            if index == FLUSHES_PER_COMPACTION {
                self.write_archive(Archive::write_hashes);
            }
            self.write_ballast(keys);
            self.advance(50);
            self.cluster.nodes().into_iter().for_each(|node| self.flush(node));
            self.advance(50);
        }
    }

    fn write_ballast(&mut self, keys: &[String]) {
        let round = Rc::clone(&self.archive().round);
        for keys in keys.chunks(FILLER_KEYS) {
            let node = self.random_node();
            self.await_client(Rc::clone(&round).fill(node, keys.to_vec(), BALLAST_VALUE_BYTES));
        }
    }

    fn write_archive(&mut self, requests_of: fn(&mut Archive) -> Vec<Request>) {
        let requests = requests_of(self.archive());
        let round = Rc::clone(&self.archive().round);
        let node = self.random_node();
        self.spawn(Rc::clone(&round).try_all(node, requests));
        self.await_clients(&round, self.now() + RECOVERY_LIMIT);
        self.check_availability(&round);
    }

    /// At times lets a stop or damage hit the node that the first event is still repairing or filling.
    fn draw_same_node(&mut self, first: &Event, second: &mut Event) {
        let Some(node) = first.node else { return };
        if (first.loses_data() || first.kind == Feature::Joins)
            && (second.is_stop() || second.is_damage())
            && self.rng.one_in(4)
            && self.cluster.try_ask(node, "PING").is_some_and(|reply| reply == "+PONG\r\n")
        {
            second.node = Some(node);
        }
    }

    /// Begins an event while clients work. With `unsound` nodes, it first waits until all others have all writes.
    fn begin_overlapping(&mut self, event: &mut Event, unsound: Option<&[usize]>) {
        let round = self.begin_round();
        self.lead_up_to(event, &round);
        if let Some(unsound) = unsound {
            self.await_clients(&round, self.now() + RECOVERY_LIMIT);
            self.compare_replicas(unsound);
        }
        self.begin_event(event);
        self.work_in(&round);
    }

    fn work_for(&mut self, time: Duration) {
        let end = self.now() + time;
        while self.now() < end {
            self.keep_working();
        }
    }

    /// Pauses for about a second, and runs a round.
    pub(super) fn keep_working(&mut self) {
        self.advance_up_to(2000);
        if self.overlap.is_some() {
            let round = self.begin_round();
            self.work_in(&round);
        } else {
            self.plain_round();
        }
    }

    /// Sends requests on the keys of the round and of the archive, and leaves both open.
    fn work_in(&mut self, round: &Rc<Round>) {
        self.start_clients(round);
        let archive = &mut self.overlap.as_mut().unwrap().archive;
        let visits =
            [(); 2].map(|()| Vec::from_iter((0..ARCHIVE_REQUESTS).map(|_| archive.next_request(&mut self.rng))));
        let archive = Rc::clone(&archive.round);
        for requests in visits {
            let node = self.random_node();
            self.spawn(Rc::clone(&archive).try_all(node, requests));
        }
        self.await_clients(round, self.now() + RECOVERY_LIMIT);
        let probes = round.workload.borrow().probes();
        let node = self.random_node();
        self.spawn(Rc::clone(round).try_all(node, probes));
        self.await_clients(round, self.now() + RECOVERY_LIMIT);
        self.check_availability(round);
        self.check_availability(&archive);
        drop(self.try_step());
    }

    /// Returns whether repairs and moves run at full speed. Until the voters have a majority again, they do not.
    pub(super) fn lift_throttle(&mut self) -> bool {
        let by = self.first_bystander();
        let Some(overlap) = self.overlap.as_mut().filter(|overlap| overlap.is_throttled) else { return true };
        overlap.is_throttled = self.cluster.try_ask(by, LIFT_THROTTLE).is_none_or(|reply| reply != "+OK\r\n");
        !overlap.is_throttled
    }

    /// Sends FLUSHALL in the current round, and adds it to the histories of the other open ones.
    pub(super) fn flush_all_keys(&mut self) {
        let mut open = self.rounds.clone().split_off(self.overlap.as_ref().unwrap().first_round);
        let round = open.pop().unwrap();
        let node = node_name(self.bystander());
        self.cluster.world.log("FLUSHALL");
        self.spawn(Rc::clone(&round).send_all(node, vec![vec![Request::parse(Form::Plain, "FLUSHALL")]]));
        self.await_clients(&round, self.now() + RECOVERY_LIMIT);
        let history = round.history.borrow();
        for flush in history.iter().filter(|operation| operation.connection > 0 && has_flush(operation)) {
            open.iter().for_each(|other| other.history.borrow_mut().push(Operation { connection: 0, ..flush.clone() }));
        }
    }
}
