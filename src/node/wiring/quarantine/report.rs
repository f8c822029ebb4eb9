//! What a node gossips under [`Key::QUARANTINE`](annulus_model::membership::Key::QUARANTINE).
//!
//! ```text
//! value      its progress, if its data is suspect | the suspects that it knows of | extension, unless that is all zeros
//! extension  the id of its loss | a bitmap of its intact partitions, lowest first | the id of each known suspect's loss
//! ```
//!
//! All parts are written by postcard.

use std::collections::{BTreeMap, BTreeSet};

use annulus_base::types::{NodeNumber, PartitionId};
use annulus_kv::replica::RepairProgress;

type Extension = (u64, Vec<u8>, Vec<u64>);

#[derive(Debug, Default, PartialEq)]
pub(super) struct QuarantineReport {
    /// `None` unless the node's own data is suspect.
    pub(super) progress: Option<RepairProgress>,
    /// The suspects that the node takes into account, each with its [`RepairProgress::loss_id`].
    pub(super) known_losses: BTreeMap<NodeNumber, u64>,
}

impl QuarantineReport {
    pub(super) fn encode(&self) -> Vec<u8> {
        let (suspects, ids): (Vec<NodeNumber>, Vec<u64>) =
            self.known_losses.iter().map(|(node, id)| (*node, *id)).unzip();
        let mut bitmap = Vec::<u8>::new();
        for index in self.progress.iter().flat_map(|progress| &progress.intact).map(|it| usize::from(it.0)) {
            bitmap.resize(index / 8 + 1, 0);
            bitmap[index / 8] |= 1 << (index % 8);
        }
        let (base, own_id) =
            ((&self.progress, suspects), self.progress.as_ref().map_or(0, |progress| progress.loss_id));
        let encoded = match own_id == 0 && bitmap.is_empty() && ids.iter().all(|id| *id == 0) {
            true => postcard::to_vec(&base),
            false => postcard::to_vec(&(base, (own_id, bitmap, ids))),
        };
        encoded.expect("sets of numbers can be encoded")
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<QuarantineReport> {
        let ((mut progress, suspects), rest) =
            postcard::take_from_bytes::<(Option<RepairProgress>, BTreeSet<NodeNumber>)>(bytes).ok()?;
        let (own_id, bitmap, ids) = postcard::from_bytes::<Extension>(rest).unwrap_or_default();
        if let Some(progress) = &mut progress {
            let bits = bitmap.iter().flat_map(|byte| (0..8).map(move |bit| byte & (1 << bit) != 0));
            progress.intact =
                (0..=u16::MAX).zip(bits).filter(|(_, is_set)| *is_set).map(|(it, _)| PartitionId(it)).collect();
            progress.loss_id = own_id;
        }
        let known_losses = suspects.into_iter().zip(ids.into_iter().chain(std::iter::repeat(0))).collect();
        Some(QuarantineReport { progress, known_losses })
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::{NodeNumber, PartitionId};
    use annulus_kv::replica::RepairProgress;

    use super::QuarantineReport;

    #[test]
    fn report_without_intact_partitions_is_that_of_the_previous_release() {
        let report = |loss_id, intact: &[u16]| {
            let (compared, intact) = ([NodeNumber(3)].into(), intact.iter().copied().map(PartitionId).collect());
            let progress = RepairProgress { compared, intact, loss_id, ..RepairProgress::default() };
            QuarantineReport { progress: Some(progress), known_losses: [(NodeNumber(2), loss_id)].into() }
        };
        let cases: [(_, &[u8]); 2] =
            [(report(0, &[]), &[1, 1, 3, 0, 1, 2]), (report(7, &[0, 9]), &[1, 1, 3, 0, 1, 2, 7, 2, 1, 2, 1, 7])];
        for (report, bytes) in cases {
            assert_eq!(report.encode(), bytes);
            assert_eq!(QuarantineReport::decode(bytes), Some(report));
        }
    }
}
