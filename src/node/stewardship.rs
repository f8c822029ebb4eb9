//! Tells the others how arcs change hands here, and has the cluster agree on what it needs by itself, where this node is the steward;
//! what that is [`Steward`] says.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::gossip::Gossip;
use crate::membership::{Format, Key};
use crate::node::admin::NodeAdmin;
use crate::node::moving::{Told, seen};
use crate::node::reach::are_ready;
use crate::node::scaling::Scale;
use crate::peer::Peers;
use crate::ring::{Change, Topology};
use crate::topology::{Agreement, Sight, Steward};
use crate::types::{Epoch, NodeId};

/// How often it is looked how arcs change hands here.
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// How often the steward looks whether there is something to agree on, in such looks.
const STEWARD_EVERY: u32 = 5;
/// How long the members may take to agree.
const AGREEMENT: Duration = Duration::from_secs(5);

/// What the steward sees the cluster through.
pub(super) struct Stewardship {
    pub(super) me: NodeId,
    pub(super) agreement: Arc<Agreement>,
    pub(super) gossip: Arc<Gossip>,
    pub(super) peers: Arc<Peers>,
    pub(super) admin: Arc<NodeAdmin>,
}

impl Stewardship {
    /// Never ends; must run on the runtime that serves the connections.
    pub(super) async fn run(self) {
        let (mut steward, mut scale, begun) = (Steward::default(), Scale::default(), Instant::now());
        let (mut told, mut known, mut formats) = (None, Epoch(0), 0);
        for look in 1_u32.. {
            sleep(LOOK_EVERY).await;
            let topology = self.agreement.current().topology();
            let Some(me) = topology.by_id(self.me).map(|member| member.number) else { continue };
            if std::mem::replace(&mut known, topology.epoch()) != known {
                // There may be arcs to be had.
                self.admin.deliver();
            }
            self.tell(&mut told);
            let agreed = self.gossip.agreed_formats();
            if agreed != formats {
                match self.agreement.keep_formats(agreed).await {
                    Ok(()) => formats = agreed,
                    Err(error) => tracing::warn!(%error, "what all members read cannot be kept"),
                }
            }
            if look.is_multiple_of(STEWARD_EVERY) {
                let sight = self.sight(&topology, begun.elapsed());
                if let Some(change) = steward.next(me, &topology, &sight) {
                    self.have(&change).await;
                }
                scale.look(&self, me, (&topology, &sight)).await;
            }
        }
    }

    /// Tells the others what is new since `told`.
    fn tell(&self, told: &mut Option<Vec<u8>>) {
        let Some(compared) = self.admin.compared() else { return };
        let keeps_hints = self.admin.hints().is_some_and(|hints| hints.keeps_any());
        let value = Told::of(&compared.moves.lock(), keeps_hints).encode();
        if told.as_ref() != Some(&value) && self.gossip.tell(Key::MOVES, &value).is_ok() {
            *told = Some(value);
        }
    }

    fn sight(&self, topology: &Topology, now: Duration) -> Sight {
        let is_live = |id| id == self.me || self.peers.get(&id).is_some_and(|peer| peer.is_connected());
        let live = topology.members().iter().filter(|member| is_live(member.id));
        let (live, know_order) = (live.map(|member| member.number).collect(), self.gossip.is_agreed(Format::ORDER));
        let can_move = topology.has_several()
            && (self.gossip.is_agreed(Format::MOVES) || are_ready(&self.gossip, topology, Format::MOVES));
        let moves = can_move.then(|| seen(&self.gossip, topology, self.admin.replica.stored_bytes()));
        Sight { now, live, know_order, moves }
    }

    /// Has the cluster agree on a change. What comes to nothing is seen again at a later look.
    pub(super) async fn have(&self, change: &Change) {
        match self.agreement.propose(change, Instant::now() + AGREEMENT).await {
            Ok(topology) => {
                tracing::info!(epoch = topology.epoch().0, change = change.told(), "the cluster was put in order")
            }
            Err(error) => tracing::warn!(%error, change = change.told(), "the cluster could not be put in order"),
        }
    }
}
