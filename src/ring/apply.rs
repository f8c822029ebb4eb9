//! From one topology and a change to the next topology.
//!
//! Invariants: what comes out is valid; a change that already holds gives the same topology, epoch included; members, ids and
//! numbers are never given again; a node that comes (back) to a list has a new `since`.

use std::collections::{BTreeMap, BTreeSet};

use crate::ring::moves::with_since;
use crate::ring::plan::{List, in_runs, plan};
use crate::ring::{ArcPlacement, Candidate, Change, Refused, Replica, Replicas, Topology, validate};
use crate::types::{ArcLayout, ClusterId, Database, Epoch, NodeId, NodeNumber};

/// Most members of a cluster.
pub const MAX_MEMBERS: usize = 1_000;

/// Most replicas in each data centre.
pub const MAX_REPLICAS: u8 = 15;

const _: () = assert!(MAX_MEMBERS < u16::MAX as usize, "numbers have 16 bits");

impl Topology {
    /// The first topology of a cluster, with all `candidates`: the same in whatever order they stand.
    ///
    /// # Errors
    /// [`Refused`] if the candidates cannot make a cluster with `replicas` in each data centre.
    pub fn found(
        cluster: ClusterId,
        layout: ArcLayout,
        replicas: u8,
        mut candidates: Vec<Candidate>,
    ) -> Result<Topology, Refused> {
        if !(1..=MAX_REPLICAS).contains(&replicas) {
            return Err(Refused::Impossible("the number of replicas is from 1 to 15"));
        }
        candidates.sort_by_key(|candidate| candidate.id);
        let empty = ArcPlacement { replicas: Replicas::new(), next: None, changed: Epoch(1) };
        let mut topology = Topology {
            cluster,
            layout,
            replicas,
            epoch: Epoch(1),
            members: Vec::new(),
            next_number: 1,
            removed: BTreeSet::new(),
            keepers: Vec::new(),
            arcs: vec![empty; usize::from(layout.arcs())],
            flushes: BTreeMap::new(),
        };
        for candidate in candidates {
            if topology.is_member(candidate.id) {
                return Err(Refused::Twins(candidate.id));
            }
            topology.enrol(candidate)?;
        }
        topology.check_somebody_holds()?;
        let lists = plan(&topology.members, replicas, &topology.arcs);
        for (arc, list) in topology.arcs.iter_mut().zip(lists) {
            arc.replicas = list.into_iter().map(|node| Replica { node, since: Epoch(1) }).collect();
        }
        topology.keepers = topology.keepers_for(&topology.numbers());
        topology.checked()
    }

    /// The topology in which `change` holds: this one if it holds already, else the one of the next epoch.
    ///
    /// # Errors
    /// [`Refused`] if it cannot be made to hold.
    pub fn apply(&self, change: &Change) -> Result<Topology, Refused> {
        let mut next = self.clone();
        next.epoch = Epoch(self.epoch.0 + 1);
        match change {
            Change::Present(candidate) => next.admit(candidate)?,
            Change::Absent(id) => next.dismiss(*id)?,
            Change::Weight(node, weight) => next.weigh(*node, *weight)?,
            Change::Flush(database, time) => next.flush(*database, *time)?,
            Change::FlushAll(databases, time) => {
                (0..*databases).try_for_each(|database| next.flush(Database(database), *time))?;
            }
            Change::Keepers(keepers) => next.entrust(keepers)?,
            Change::Placed => next.place(),
            Change::Moved(moves) => next.end(moves, |arc| arc.replicas = arc.target().clone()),
            Change::Cancelled(moves) => next.end(moves, |_| ()),
            Change::Ordered => next.order(),
            Change::Step(step) => next.step(step),
            Change::Gone(id) => next.let_go(*id)?,
            Change::Replaced { lost, by } => next.replace(*lost, by)?,
            Change::Reinstated { member, replacement } => next.reinstate(*member, *replacement)?,
        }
        if next.keepers.iter().any(|&keeper| next.member(keeper).is_none())
            || (self.members.len() != next.members.len() && !matches!(change, Change::Keepers(_)))
        {
            next.keepers = next.keepers_for(&next.numbers());
        }
        let epoch = std::mem::replace(&mut next.epoch, self.epoch);
        if next == *self {
            return Ok(next);
        }
        next.epoch = epoch;
        next.checked()
    }

    /// The same under the next epoch.
    #[must_use]
    pub fn renewed(&self) -> Topology {
        Topology { epoch: Epoch(self.epoch.0 + 1), ..self.clone() }
    }

    /// Like [`Topology::apply`], and if that is a new topology, keepers that are not among `live` are replaced.
    ///
    /// # Errors
    /// As [`Topology::apply`].
    pub fn propose(&self, change: &Change, live: &BTreeSet<NodeNumber>) -> Result<Topology, Refused> {
        let mut next = self.apply(change)?;
        if next.epoch != self.epoch && !matches!(change, Change::Keepers(_)) {
            next.keepers = next.keepers_for(live);
        }
        Ok(next)
    }

    /// Whether the arcs lie, or are on their way to lie, as planned: whether [`Change::Placed`] holds.
    #[must_use]
    pub fn is_placed(&self) -> bool {
        self.apply(&Change::Placed).is_ok_and(|next| next.epoch == self.epoch)
    }

    /// Whether lists of the same nodes have as long runs as they should: whether [`Change::Ordered`] holds.
    #[must_use]
    pub fn is_ordered(&self) -> bool {
        self.apply(&Change::Ordered).is_ok_and(|next| next.epoch == self.epoch)
    }

    fn numbers(&self) -> BTreeSet<NodeNumber> {
        self.members.iter().map(|member| member.number).collect()
    }

    pub(super) fn checked(self) -> Result<Topology, Refused> {
        if self.arcs.iter().any(ArcPlacement::is_overfull) {
            const TOLD: &str = "a key would have more than 64 replicas, in all data centres and on the move: use fewer replicas \
                                or data centres";
            return Err(Refused::Impossible(TOLD));
        }
        debug_assert_eq!(validate::flaw(&self), None, "what is made here can be read everywhere");
        Ok(self)
    }

    pub(super) fn check_somebody_holds(&self) -> Result<(), Refused> {
        let somebody = self.members.iter().any(|member| member.effective_weight() > 0);
        somebody.then_some(()).ok_or(Refused::Last)
    }

    /// Makes a member of `candidate`, who is none, without giving it anything.
    pub(super) fn enrol(&mut self, candidate: Candidate) -> Result<(), Refused> {
        if let Some(reason) = candidate.flaw() {
            return Err(Refused::Unfit { id: candidate.id, reason });
        }
        if self.members.len() == MAX_MEMBERS {
            return Err(Refused::Full("it has 1000 members"));
        }
        self.check_name(&candidate)?;
        let number = self.next_number;
        self.next_number = number.checked_add(1).ok_or(Refused::Full("all node numbers have been given"))?;
        self.members.push(candidate.admit(NodeNumber(number)));
        Ok(())
    }

    /// Names are what people tell nodes apart by. Who has its name already keeps it.
    fn check_name(&self, candidate: &Candidate) -> Result<(), Refused> {
        let is_taken = self.members.iter().any(|member| member.id != candidate.id && member.name == candidate.name);
        if is_taken { Err(Refused::Namesakes(candidate.name.clone())) } else { Ok(()) }
    }

    fn admit(&mut self, candidate: &Candidate) -> Result<(), Refused> {
        let id = candidate.id;
        if self.was_removed(id) {
            return Err(Refused::Removed(id));
        }
        if let Some(reason) = candidate.flaw() {
            return Err(Refused::Unfit { id, reason });
        }
        let Some(index) = self.members.iter().position(|member| member.id == id) else {
            // It holds nothing, so it costs nobody a majority, whatever becomes of it.
            return self.enrol(candidate.clone());
        };
        if self.members[index].dc != candidate.dc {
            return Err(Refused::Unfit { id, reason: "a member cannot change its data centre" });
        }
        if self.members[index].name != candidate.name {
            self.check_name(candidate)?;
        }
        // If the zone changes, the next `Step` moves what has to move.
        self.members[index].update(candidate);
        Ok(())
    }

    /// Marks a member as leaving: it serves until others have what it holds.
    fn dismiss(&mut self, id: NodeId) -> Result<(), Refused> {
        let Some(member) = self.members.iter_mut().find(|member| member.id == id && !member.is_leaving) else {
            return Ok(());
        };
        member.is_leaving = true;
        let number = member.number;
        self.check_somebody_holds()?;
        self.turn_back(number);
        Ok(())
    }

    fn weigh(&mut self, node: NodeNumber, weight: u32) -> Result<(), Refused> {
        let found = self.members.iter_mut().find(|member| member.number == node);
        let member = found.ok_or(Refused::Unknown(node))?;
        if member.weight == weight {
            return Ok(());
        }
        member.weight = weight;
        if let Some(reason) = member.flaw() {
            return Err(Refused::Unfit { id: member.id, reason });
        }
        self.check_somebody_holds()
    }

    fn flush(&mut self, database: Database, time: u64) -> Result<(), Refused> {
        if let Some(reason) = validate::flush_flaw(database, time) {
            return Err(Refused::Impossible(reason));
        }
        let flushed = self.flushes.entry(database).or_insert(time);
        *flushed = time.max(*flushed);
        Ok(())
    }

    fn entrust(&mut self, keepers: &[NodeNumber]) -> Result<(), Refused> {
        self.keepers = keepers.to_vec();
        self.keepers.sort_unstable();
        if let Some(unknown) = keepers.iter().find(|&&keeper| self.member(keeper).is_none()) {
            return Err(Refused::Unknown(*unknown));
        }
        validate::keepers_flaw(&self.keepers).map_or(Ok(()), |reason| Err(Refused::Impossible(reason)))
    }

    /// Gives the lists an order with long runs, if there are less than half as many of them then.
    fn order(&mut self) {
        if self.is_moving() {
            return;
        }
        let planned = in_runs(&self.members, self.replicas, &self.arcs);
        let new_order = |(arc, list): (&ArcPlacement, List)| with_since(&list, &arc.replicas, self.epoch);
        let ordered: Vec<Replicas> = self.arcs.iter().zip(planned).map(new_order).collect();
        let is_same = |(arc, list): (&ArcPlacement, &Replicas)| {
            list.len() == arc.replicas.len() && list.iter().all(|replica| arc.replicas.contains(replica))
        };
        let are_same = self.arcs.iter().zip(&ordered).all(is_same);
        let before = runs(self.arcs.iter().map(|arc| &arc.replicas));
        if are_same && 2 * runs(ordered.iter()) < before {
            self.arcs.iter_mut().zip(ordered).for_each(|(arc, list)| arc.replicas = list);
        }
    }
}

/// How many runs of neighbours with the same list there are.
fn runs<'a>(lists: impl Iterator<Item = &'a Replicas> + Clone) -> usize {
    let nodes = |list: &'a Replicas| list.iter().map(|replica| replica.node);
    1 + lists.clone().zip(lists.skip(1)).filter(|(list, next)| !nodes(list).eq(nodes(next))).count()
}
