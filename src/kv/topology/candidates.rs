//! The state of a bootstrap: which candidates have arrived, which are still alive and which must be rejected.
//!
//! Invariant: a cluster is bootstrapped only with nodes that asked within the last [`CANDIDATE_TTL`], so it never has
//! to wait for a node that came and went.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_base::types::NodeId;
use annulus_model::ring::Candidate;

use crate::topology::{JoinRequest, JoinResponse};

/// How long a candidate counts as present after its last request.
pub(crate) const CANDIDATE_TTL: Duration = Duration::from_secs(3);
/// The candidates of a bootstrap.
#[derive(Debug)]
pub(crate) struct CandidateSet {
    own: Candidate,
    wanted: u16,
    /// Maximum clock skew between two nodes.
    max_skew: Duration,
    others: BTreeMap<NodeId, (Candidate, Duration)>,
}

impl CandidateSet {
    /// Creates the set for a bootstrap by `own` with `wanted` nodes, including itself, whose clocks may differ by at
    /// most `max_skew`.
    #[must_use]
    pub(crate) fn new(own: Candidate, wanted: u16, max_skew: Duration) -> Self {
        CandidateSet { own, wanted, max_skew, others: BTreeMap::new() }
    }

    /// Answers a join request that arrives at monotonic time `now` and local wall time `wall_ms`.
    #[must_use]
    pub(crate) fn receive(&mut self, request: &JoinRequest, now: Duration, wall_ms: u64) -> JoinResponse {
        self.others.retain(|_, (_, asked)| now.saturating_sub(*asked) <= CANDIDATE_TTL);
        let candidate = &request.candidate;
        let refused = self.rejection_reason(candidate).or_else(|| skew_error(request, wall_ms, self.max_skew));
        if let Some(text) = refused {
            return JoinResponse::Refused(text);
        }
        if self.present() == self.wanted && !self.others.contains_key(&candidate.id) {
            let wanted = self.wanted;
            return JoinResponse::Refused(format!(
                "the cluster is bootstrapping with {wanted} nodes, and all of them have already joined"
            ));
        }
        self.others.insert(candidate.id, (candidate.clone(), now));
        JoinResponse::Waiting { present: self.present(), wanted: self.wanted }
    }

    /// Returns all candidates if the wanted number is present at `now`.
    #[must_use]
    pub(crate) fn complete(&mut self, now: Duration) -> Option<Vec<Candidate>> {
        self.others.retain(|_, (_, asked)| now.saturating_sub(*asked) <= CANDIDATE_TTL);
        let others = self.others.values().map(|(candidate, _)| candidate.clone());
        (self.present() == self.wanted).then(|| std::iter::once(self.own.clone()).chain(others).collect())
    }

    /// The number of nodes present, including the founder.
    #[must_use]
    pub(crate) fn present(&self) -> u16 {
        self.others.len() as u16 + 1
    }

    fn rejection_reason(&self, candidate: &Candidate) -> Option<String> {
        let others = self.others.values().map(|(other, _)| other);
        let rest = std::iter::once(&self.own).chain(others).filter(|other| other.id != candidate.id);
        let same_name = |other: &&Candidate| other.name == candidate.name;
        let same_address = |other: &&Candidate| other.peer == candidate.peer;
        if let Some(error) = candidate.validation_error() {
            Some(error.to_owned())
        } else if candidate.id == self.own.id {
            Some("it has the id of the bootstrap node: its data directory is a copy; give it an empty one".into())
        } else if rest.clone().any(|other| same_name(&other)) {
            Some(format!("there is another node called {}; give each its own --name", candidate.name))
        } else if rest.clone().any(|other| same_address(&other)) {
            Some(format!("there is another node at {}; give each its own --peer-listen", candidate.peer))
        } else {
            None
        }
    }
}

/// Returns the reason for rejecting a node whose clock is off by more than `max_skew`.
pub(super) fn skew_error(request: &JoinRequest, wall_ms: u64, max_skew: Duration) -> Option<String> {
    let theirs = request.wall_ms;
    let limit = max_skew.as_millis() as u64;
    let skew = theirs.abs_diff(wall_ms);
    let direction = if theirs > wall_ms { "ahead of" } else { "behind" };
    (skew > limit).then(|| {
        format!(
            "its clock is {skew} ms {direction} the cluster's, more than the {limit} ms allowed: synchronize both \
             with NTP"
        )
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use annulus_base::types::NodeId;
    use annulus_model::ring::Candidate;

    use super::{CANDIDATE_TTL, CandidateSet};
    use crate::topology::{JoinRequest, JoinResponse};

    fn candidate(number: u8) -> Candidate {
        let address = |port: u16| std::net::SocketAddr::from(([127, 0, 0, 1], port + u16::from(number)));
        Candidate {
            id: NodeId([number; 20]),
            name: format!("n{number}"),
            dc: "dc1".into(),
            zone: "zone1".into(),
            weight: 100,
            peer: address(16_000),
            clients: address(6000),
            http: None,
        }
    }

    fn ask(set: &mut CandidateSet, candidate: Candidate, now_s: u64) -> JoinResponse {
        set.receive(
            &JoinRequest { candidate, wall_ms: 1_000_000, claim: [0; 32] },
            Duration::from_secs(now_s),
            1_000_100,
        )
    }

    #[test]
    fn bootstrap_completes_with_the_wanted_number_of_nodes() {
        let mut set = CandidateSet::new(candidate(1), 3, Duration::from_millis(500));
        assert_eq!(ask(&mut set, candidate(2), 0), JoinResponse::Waiting { present: 2, wanted: 3 });
        assert_eq!(ask(&mut set, candidate(2), 1), JoinResponse::Waiting { present: 2, wanted: 3 });
        assert_eq!(set.complete(Duration::from_secs(1)), None);
        assert_eq!(ask(&mut set, candidate(3), 2), JoinResponse::Waiting { present: 3, wanted: 3 });
        assert!(
            matches!(ask(&mut set, candidate(4), 2), JoinResponse::Refused(text) if text.contains("already joined"))
        );
        let complete = set.complete(Duration::from_secs(2)).expect("three are there");
        assert_eq!(complete.iter().map(|candidate| candidate.id.0[0]).collect::<Vec<_>>(), [1, 2, 3]);
    }

    #[test]
    fn expired_candidates_are_not_counted() {
        let mut set = CandidateSet::new(candidate(1), 3, Duration::from_millis(500));
        let later = CANDIDATE_TTL.as_secs() + 1;
        assert_eq!(ask(&mut set, candidate(2), 0), JoinResponse::Waiting { present: 2, wanted: 3 });
        assert_eq!(ask(&mut set, candidate(3), later), JoinResponse::Waiting { present: 2, wanted: 3 });
        assert_eq!(ask(&mut set, candidate(2), later), JoinResponse::Waiting { present: 3, wanted: 3 });
        assert_eq!(set.complete(Duration::from_secs(3 * later)), None);
    }

    #[test]
    fn duplicates_and_clock_skew_are_rejected_with_advice() {
        let mut set = CandidateSet::new(candidate(1), 3, Duration::from_millis(500));
        let mut check = |candidate: Candidate, wall_ms, expected: &str| {
            let request = JoinRequest { candidate, wall_ms, claim: [0; 32] };
            match set.receive(&request, Duration::ZERO, 1_000_000) {
                JoinResponse::Refused(text) => assert!(text.contains(expected), "{text}"),
                other => panic!("{other:?}"),
            }
        };
        check(candidate(1), 1_000_000, "data directory is a copy");
        check(Candidate { name: "n1".into(), ..candidate(2) }, 1_000_000, "its own --name");
        check(Candidate { peer: candidate(1).peer, ..candidate(2) }, 1_000_000, "its own --peer-listen");
        check(candidate(2), 1_000_501, "its clock is 501 ms ahead");
        check(candidate(2), 999_499, "its clock is 501 ms behind");
    }
}
