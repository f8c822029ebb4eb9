//! What a majority holds of several keys, asked for by the member that is to compute from all of them.

use std::sync::Arc;

use crate::causality::{Ballot, Context, Record, Time};
use crate::coordinator::cluster::{Cluster, View};
use crate::coordinator::leads::{Key, LOOK};
use crate::coordinator::replicated::plan::Planned;
use crate::coordinator::replicated::question::Learned;
use crate::coordinator::replicated::{Replicating, SEGMENT_OPERATIONS};
use crate::coordinator::transfer::Collection;
use crate::coordinator::{Batch, Coordinator};
use crate::peer::Terms;
use crate::quorum::Level;
use crate::replica::{Action, Failure, Lead, Majority, Params, Settling};
use crate::types::Database;

/// Keys whose records here hold what a majority holds.
pub(super) struct Gathered {
    pub(super) keys: Vec<Known>,
    pub(super) view: Arc<View>,
    pub(super) terms: Terms,
    pub(super) level: Level,
    /// Held until it has been computed.
    pub(super) under_way: Option<Arc<()>>,
    /// Large collections that journal recovery has fetched. Dropping them before they are stored discards their chunks.
    pub(super) collections: Vec<(Key, Collection)>,
}

/// A key, and what a majority holds of it.
pub(super) struct Known {
    pub(super) database: Database,
    pub(super) key: Vec<u8>,
    pub(super) held: Context,
    /// By what right it is computed from, with the record that was found; the one here holds it already if there is none.
    pub(super) led: Option<Led>,
}

/// What has to be put together with the record here, under its lock.
pub(super) struct Led {
    pub(super) record: Record,
    fence: Time,
    is_alike: bool,
    pub(super) ballot: Ballot,
    floor: Time,
}

impl Led {
    fn of(lead: &Lead<'_>) -> Option<Led> {
        let Lead { ballot, floor, found, .. } = *lead;
        let Majority { record, fence, is_alike } = found?;
        Some(Led { record: record.clone(), fence, is_alike, ballot, floor })
    }

    pub(super) fn lead(&self) -> Lead<'_> {
        let Led { record, fence, is_alike, ballot, floor } = self;
        let found = Majority { record, fence: *fence, is_alike: *is_alike };
        Lead { ballot: *ballot, floor: *floor, found: Some(found), settling: Settling::IfNeeded }
    }
}

impl Coordinator {
    /// Has the records of `keys` here hold what a majority holds.
    pub(super) async fn gather(
        &self,
        cluster: &Cluster,
        batch: &mut Batch,
        keys: &[(Database, Vec<u8>)],
    ) -> Result<Gathered, Failure> {
        let levels = batch.levels(batch.done());
        let mut known = Vec::with_capacity(keys.len());
        let mut collections = Vec::new();
        loop {
            let some = keys[known.len()..].iter().take(SEGMENT_OPERATIONS).map(|(database, key)| (*database, &key[..]));
            let mut asking = Batch::on_each(
                (batch.now(), levels),
                some,
                Action::Change(LOOK, Params { kind: None, ..Params::default() }),
            );
            asking.recovers = batch.recovers;
            if !batch.recovers {
                asking.compute_as_first();
            }
            batch.commit().into_iter().for_each(|queue| asking.commit_in(queue));
            if let Some(receipt) = batch.receipt() {
                asking.tell(0, Arc::clone(receipt));
            }
            let end = asking.len();
            let mut asked = Replicating::new(self, cluster, &mut asking, &[]);
            asked.collections = collections;
            let segment = asked.prepare(asked.batch.done()..end).await;
            collections = std::mem::take(&mut asked.collections);
            if segment.is_late || asked.is_late() {
                return Err(asked.too_late());
            }
            for plan in &segment.plans {
                let question = match plan {
                    Ok(Planned::Here(here)) => here.question.and_then(|question| segment.questions.get(question)),
                    Ok(Planned::Elsewhere(_)) => None,
                    Err(failure) => return Err(failure.clone()),
                };
                let Some(Learned::Record(record, _)) = question.map(|question| question.learned()).transpose()? else {
                    return Err(Failure::Unavailable("the replicas of the key are changing; try again".into()));
                };
                let (database, key) = keys[known.len()].clone();
                let lead = question.and_then(|question| question.lead(Settling::IfNeeded));
                let led = lead.as_ref().and_then(Led::of);
                let is_held = led.as_ref().is_none_or(|led| led.is_alike);
                let held = if is_held { record.view().context() } else { Context::new() };
                known.push(Known { database, key, held, led });
            }
            let (view, terms, under_way) = (Arc::clone(&segment.view), segment.terms, segment.under_way.clone());
            batch.raise_position(asking.position());
            if known.len() == keys.len() {
                return Ok(Gathered { keys: known, view, terms, level: levels.write, under_way, collections });
            }
        }
    }
}
