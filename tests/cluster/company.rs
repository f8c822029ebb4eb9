//! Which cluster the clients of a random run ask, and who comes to it or goes meanwhile.
//!
//! Under churn keys take turns: each rests for so long that its deletes are forgotten before anybody touches it again.

use std::time::Duration;

use crate::churn::{FIRST, MOST};
use crate::cluster::{Chosen, Cluster};
use crate::faults::{Dice, name};
use crate::trio::Trio;

/// What is beside the three nodes that most runs have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Company {
    #[default]
    Nobody,
    /// A fourth node, which comes shortly before and is given most arcs while all else happens.
    Newcomer,
    /// Nobody, but two of the three are in a data centre of their own, and take writes for each other.
    Far,
    /// A fourth node, and members that come and go all the time: see [`crate::churn`].
    Churn,
}

/// How long it takes nodes to tell each other what they can do.
pub(crate) const UNDERSTANDING: Duration = Duration::from_secs(5);
/// From the day that a node comes until arcs move to it.
const WELCOME: Duration = Duration::from_millis(10_500);
/// How long a group of keys is asked for. What is forgotten is at least ten seconds old.
const TURN: Duration = Duration::from_secs(4);
/// Groups of keys under churn.
const GROUPS: u64 = 4;
/// Time for the first group to have a second turn.
pub(crate) const LENGTH: Duration = Duration::from_secs((GROUPS + 1) * TURN.as_secs());

impl Company {
    /// Founds the cluster, with these settings unless it needs others.
    pub(crate) fn found(self, seed: u64, usual: Chosen) -> Trio {
        match self {
            Company::Nobody => Trio::found_with(seed, usual),
            Company::Newcomer => {
                let mut trio = Trio::found_with(seed, usual);
                trio.join(0);
                trio.world.pass(WELCOME);
                trio
            }
            Company::Far => {
                let chosen: Chosen = &[("purge-interval", "10s"), ("replicas", "2")];
                let mut trio = Trio::in_sites(&["east", "west", "west"], seed, chosen);
                trio.world.pass(UNDERSTANDING);
                trio
            }
            Company::Churn => {
                let mut four = Cluster::of(FIRST, seed, &[("purge-interval", "1s")]);
                four.world.pass(UNDERSTANDING);
                four
            }
        }
    }

    /// Any node, be it one that is not there.
    pub(crate) fn any_node(self, dice: &mut Dice) -> &'static str {
        name(dice.below(if self == Company::Churn { MOST as u64 } else { 3 }) as usize)
    }

    /// How many groups of keys there are.
    pub(crate) fn groups(self) -> u64 {
        if self == Company::Churn { GROUPS } else { 1 }
    }

    /// The group that is asked for at `now`.
    pub(crate) fn group(self, now: Duration) -> u64 {
        now.as_secs() / TURN.as_secs() % self.groups()
    }
}
