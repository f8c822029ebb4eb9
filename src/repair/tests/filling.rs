//! A newcomer gets arcs from members of which one may have lost something, while another one is down.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use crate::peer::{CallError, Terms};
use crate::repair::sums::tests::{Side, Way};
use crate::repair::{Answering, Courier, Exchange, ExchangeParts};
use crate::ring::{Change, Topology};
use crate::types::NodeNumber;
use crate::wire::Message;
use crate::worker::{Work, Worker as _};

/// The ways to the members that are up.
pub(super) struct Ways(pub(super) BTreeMap<NodeNumber, Way>);

impl Courier for Ways {
    fn is_reachable(&self, node: NodeNumber) -> bool {
        self.0.contains_key(&node)
    }

    fn ask(&self, node: NodeNumber, message: &Message, terms: &Terms) -> Result<Answering, CallError> {
        self.0.get(&node).ok_or(CallError::NotConnected)?.ask(node, message, terms)
    }

    fn can_compare(&self, _: NodeNumber) -> bool {
        true
    }

    fn can_tell_doubt(&self, _: NodeNumber) -> bool {
        true
    }

    fn can_purge(&self, _: NodeNumber) -> bool {
        true
    }

    fn can_sum(&self, _: NodeNumber) -> bool {
        true
    }

    fn is_down(&self, node: NodeNumber) -> bool {
        !self.is_reachable(node)
    }

    fn meets_topology(&self, _: NodeNumber, _: &[u8]) {}
}

#[test]
fn who_may_have_lost_something_stands_for_no_majority_of_those_who_fill_an_arc() {
    let three = Topology::of_equals(3, 3);
    let newcomer = Topology::of_equals(4, 3).members()[3].candidate();
    let topology = three.apply(&Change::Present(newcomer)).and_then(|joined| joined.apply(&Change::Placed));
    let topology = Arc::new(topology.expect("it may come"));
    let moving = topology.arcs().iter().filter(|arc| arc.is_moving()).count();
    let [one, two, new] = [1, 2, 4].map(|number| Side::new(number, &topology));
    [&one, &two].into_iter().for_each(|side| (0..50).for_each(|key| side.put(&format!("k{key}"), 5)));
    let (env, (_sender, topology)) = (new.machine.env(), watch::channel(topology));
    let hints = new.hints(topology.clone());
    let mut exchange = Exchange::new(ExchangeParts {
        me: NodeNumber(4),
        hints,
        replica: Arc::clone(&new.replica),
        topology,
        courier: Arc::new(Ways([(NodeNumber(1), one.way()), (NodeNumber(2), two.way())].into())),
        clock: env.clock,
        bandwidth: 1 << 30,
        move_bandwidth: Arc::default(),
        max_skew: Duration::from_secs(1),
        is_suspect: false,
    });
    let mut filled_after = |seconds: u64| {
        for _ in 0..seconds * 10 {
            while let Work::Busy = exchange.work() {
                for side in [&one, &two, &new] {
                    side.machine.pool.run_until_idle();
                }
            }
            for side in [&one, &two, &new] {
                side.machine.pool.run_until_idle();
                side.machine.clock.advance(Duration::from_millis(100));
            }
        }
        let stats = exchange.stats();
        let moves = stats.moves.lock();
        assert_eq!(moves.filled.len() + moves.unfilled, moving);
        moves.filled.len()
    };
    one.replica.stand_aside(true);
    assert_eq!(filled_after(30), 0);
    assert!((0..50).any(|key| new.has(&format!("k{key}"))), "what there is is taken all the same");
    one.replica.stand_aside(false);
    assert!(filled_after(30) > 0);
}
