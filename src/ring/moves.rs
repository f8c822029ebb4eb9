//! Arcs on their way to other lists: as many begin at a time as fit, each ends by itself, and who comes or goes meanwhile costs the
//! others nothing.
//!
//! Invariant: a node that stays on a list keeps its `since`, and with it what it has of the arc.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::ring::arc::lists;
use crate::ring::plan::{List, plan};
use crate::ring::{ArcPlacement, Candidate, Member, Refused, Replica, Replicas, Settled, Topology};
use crate::types::{Epoch, NodeId, NodeNumber};

/// One step of all that has to move: what is done ends, and as much begins as fits.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// Moves that are done.
    pub done: Vec<Settled>,
    /// Moving arcs that a node may be part of at a time.
    pub most: u32,
    /// Members that are down: no arc moves to them, and theirs wait, unless the move takes their place.
    pub down: BTreeSet<NodeNumber>,
    /// Members that have no room: no arc moves to them.
    pub full: BTreeSet<NodeNumber>,
}

impl Step {
    /// Whether an arc may begin to move from one list to another.
    fn lets_begin(&self, arc: &ArcPlacement, list: &List) -> bool {
        let stays = |node: &NodeNumber| lists(&arc.replicas, *node);
        let is_held_up =
            arc.replicas.iter().any(|replica| self.down.contains(&replica.node) && list.contains(&replica.node));
        let is_taken = |node: &NodeNumber| !stays(node) && !self.down.contains(node) && !self.full.contains(node);
        !is_held_up && list.iter().all(|node| stays(node) || is_taken(node))
    }
}

impl Topology {
    /// Sets every arc that lies elsewhere than planned on its way. Those that are moving already stay on theirs.
    pub(super) fn place(&mut self) {
        let all = Step { most: u32::MAX, ..Step::default() };
        self.step(&all);
    }

    /// Ends what is done, and begins as much as `step` lets. Those come first that have fewest replicas left, then those of members
    /// that leave.
    pub(super) fn step(&mut self, step: &Step) {
        self.end(&step.done, |arc| arc.replicas = arc.target().clone());
        let planned = plan(&self.members, self.replicas, &self.arcs);
        let mut parts = BTreeMap::<NodeNumber, u32>::new();
        for node in self.arcs.iter().filter(|arc| arc.is_moving()).flat_map(ArcPlacement::nodes) {
            *parts.entry(node).or_default() += 1;
        }
        let leaving: BTreeSet<NodeNumber> =
            self.members.iter().filter(|member| member.is_leaving).map(|member| member.number).collect();
        let is_same = |arc: &ArcPlacement, list: &List| {
            list.len() == arc.replicas.len() && list.iter().all(|&node| lists(&arc.replicas, node))
        };
        let urgency = |arc: &ArcPlacement| {
            let live = arc.replicas.iter().filter(|replica| !step.down.contains(&replica.node)).count();
            (live, !arc.replicas.iter().any(|replica| leaving.contains(&replica.node)))
        };
        let elsewhere = self.arcs.iter().zip(&planned).enumerate();
        let mut elsewhere: Vec<_> = elsewhere
            .filter(|(_, (arc, list))| !arc.is_moving() && !is_same(arc, list))
            .map(|(index, (arc, _))| (urgency(arc), index))
            .collect();
        elsewhere.sort_unstable();
        let mut do_all_begin = true;
        for (_, index) in elsewhere {
            let (arc, list) = (&mut self.arcs[index], &planned[index]);
            let nodes = arc.replicas.iter().map(|replica| replica.node);
            let nodes: BTreeSet<NodeNumber> = nodes.chain(list.iter().copied()).collect();
            let fits = nodes.iter().all(|node| parts.get(node).is_none_or(|parts| *parts < step.most));
            if fits && step.lets_begin(arc, list) {
                nodes.iter().for_each(|node| *parts.entry(*node).or_default() += 1);
                (arc.next, arc.changed) = (Some(with_since(list, &arc.replicas, self.epoch)), self.epoch);
            } else {
                do_all_begin = false;
            }
        }
        // Until then the order of a list is worth nothing.
        for (arc, list) in self.arcs.iter_mut().zip(&planned).filter(|(arc, _)| do_all_begin && !arc.is_moving()) {
            arc.replicas = with_since(list, &arc.replicas, self.epoch);
        }
    }

    /// Ends moves, each in the way that `settle` says.
    pub(super) fn end(&mut self, moves: &[Settled], settle: fn(&mut ArcPlacement)) {
        for ended in moves {
            let Some(arc) = self.arcs.get_mut(usize::from(ended.arc.0)) else { continue };
            if arc.is_moving() && arc.changed == ended.begun {
                settle(arc);
                (arc.next, arc.changed) = (None, self.epoch);
            }
        }
    }

    /// Lets no arc move to `leaver` any more: somebody stays on the list in its place who would have gone. The arc's other newcomers
    /// go on with what they have.
    pub(super) fn turn_back(&mut self, leaver: NodeNumber) {
        let dcs: BTreeMap<NodeNumber, (String, bool)> =
            self.members.iter().map(|member| (member.number, (member.dc.clone(), member.is_leaving))).collect();
        let dc = |node: NodeNumber| dcs.get(&node).map(|(dc, _)| dc);
        for arc in &mut self.arcs {
            let is_bound = |next: &&Replicas| lists(next, leaver) && !lists(&arc.replicas, leaver);
            let Some(mut next) = arc.next.as_ref().filter(is_bound).cloned() else { continue };
            let goes = |replica: &&Replica| !lists(&next, replica.node) && dc(replica.node) == dc(leaver);
            let leaves = |replica: &&Replica| dcs.get(&replica.node).is_some_and(|(_, leaves)| *leaves);
            let stays = arc.replicas.iter().filter(goes).min_by_key(leaves).copied();
            next.retain(|replica| replica.node != leaver || stays.is_some());
            next.iter_mut()
                .filter(|replica| replica.node == leaver)
                .zip(stays)
                .for_each(|(place, stays)| *place = stays);
            let is_over =
                next.len() == arc.replicas.len() && next.iter().all(|replica| lists(&arc.replicas, replica.node));
            arc.next = Some(next).filter(|next| !is_over && !next.is_empty());
            arc.changed = self.epoch;
        }
    }

    /// Puts an empty node in the place of the member `lost`: on every list, with its name, zone and weight, in one step. Nobody asks a
    /// dead member for anything, so nobody waits for more than before.
    pub(super) fn replace(&mut self, lost: NodeId, by: &Candidate) -> Result<(), Refused> {
        let Some(index) = self.members.iter().position(|member| member.id == lost) else {
            // Done, and the lost one is gone since.
            let is_there = self.is_member(by.id) && self.was_removed(lost);
            return if is_there { Ok(()) } else { Err(Refused::Impossible("the node to be replaced is no member")) };
        };
        if self.is_member(by.id) {
            return Ok(());
        }
        let (old, name) = (self.members[index].number, self.members[index].name.clone());
        let Member { dc, zone, weight, .. } = self.members[index].clone();
        self.members[index].name = former_name(&name, old);
        self.members[index].is_leaving = true;
        self.enrol(Candidate { name, dc, zone, weight, ..by.clone() })?;
        self.substitute(old, self.members.last().map_or(old, |member| member.number));
        Ok(())
    }

    /// The member that has replaced the member `id`, while that is still leaving.
    #[must_use]
    pub fn replacement_of(&self, id: NodeId) -> Option<&Member> {
        let old = self.by_id(id).filter(|old| old.is_leaving)?;
        let has_name = |new: &&Member| former_name(&new.name, old.number) == old.name;
        self.members.iter().filter(|new| !new.is_leaving && new.dc == old.dc).find(has_name)
    }

    /// Undoes the replacement of the member `id`. It keeps its data of partitions that were still moving, and is filled again
    /// with those that had moved.
    pub(super) fn reinstate(&mut self, id: NodeId, replacement: NodeId) -> Result<(), Refused> {
        let member = self.by_id(id).ok_or(Refused::Removed(id))?;
        if !member.is_leaving {
            return Ok(());
        }
        let number = member.number;
        let found = self.replacement_of(id).filter(|found| found.id == replacement).cloned();
        let replacement = found.ok_or(Refused::Impossible("the node was not replaced by that member"))?;
        for member in &mut self.members {
            if member.number == number {
                (member.name, member.weight, member.is_leaving) = (replacement.name.clone(), replacement.weight, false);
            } else if member.number == replacement.number {
                (member.name, member.is_leaving) = (former_name(&member.name, member.number), true);
            }
        }
        self.substitute(replacement.number, number);
        Ok(())
    }

    /// Starts moving every partition of `old` to `new`. A move from `new` to `old` is cancelled instead.
    fn substitute(&mut self, old: NodeNumber, new: NodeNumber) {
        for arc in self.arcs.iter_mut().filter(|arc| lists(arc.target(), old) && !lists(arc.target(), new)) {
            let new = Replica { node: new, since: arc.since(new).unwrap_or(self.epoch) };
            let mut next = arc.target().clone();
            next.iter_mut().filter(|replica| replica.node == old).for_each(|replica| *replica = new);
            let stays = next.len() == arc.replicas.len() && next.iter().all(|replica| arc.replicas.contains(replica));
            (arc.next, arc.changed) = ((!stays).then_some(next), self.epoch);
        }
    }

    /// Parts with a member that leaves and holds nothing any more.
    pub(super) fn let_go(&mut self, id: NodeId) -> Result<(), Refused> {
        let Some(index) = self.members.iter().position(|member| member.id == id) else { return Ok(()) };
        let member = &self.members[index];
        if !member.is_leaving {
            return Err(Refused::Impossible("the node was not told to leave"));
        }
        if self.arcs.iter().any(|arc| arc.holds(member.number)) {
            return Err(Refused::Impossible("the node still holds keys"));
        }
        self.members.remove(index);
        self.removed.insert(id);
        Ok(())
    }
}

/// What a node is called whose name another one has taken over.
pub(super) fn former_name(name: &str, number: NodeNumber) -> String {
    let end = format!("-lost-{}", number.0);
    let mut kept = name.len().min(crate::ring::MAX_NAME_BYTES - end.len());
    while !name.is_char_boundary(kept) {
        kept -= 1;
    }
    format!("{}{end}", &name[..kept])
}

/// The list of these nodes: those that were on the old list since they were, the others since `epoch`.
pub(super) fn with_since(list: &List, old: &Replicas, epoch: Epoch) -> Replicas {
    let since =
        |node: NodeNumber| old.iter().find(|replica| replica.node == node).map_or(epoch, |replica| replica.since);
    list.iter().map(|&node| Replica { node, since: since(node) }).collect()
}
