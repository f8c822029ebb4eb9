//! Deletes values that survive `FLUSHDB` or `FLUSHALL` in a cluster because their timestamps are further ahead than the
//! allowed clock skew.
//!
//! The flush time is above all timestamps that the members store, but never beyond the allowed skew: otherwise
//! everything written until real time catches up would be flushed too. Values that a wrong clock has written beyond it
//! are deleted key by key, as a client would do. Few other keys remain by then.

use annulus_base::types::{DATABASES, Database, SLOTS};
use annulus_model::causality::Time;

use crate::coordinator::{Batch, Cluster, ConsistencyLevels, Coordinator, GlobalRequest};
use crate::replica::{Action, Failure, Outcome, PageLimit, PageRequest};
use crate::thresholds::Threshold;

impl Coordinator {
    /// Deletes the values in `database`, or in all databases, that are newer than the flush `time`. Values written
    /// meanwhile may be deleted too: they are concurrent with the flush.
    pub(super) async fn delete_future_values(
        &self,
        cluster: &Cluster,
        database: Option<Database>,
        time: Time,
    ) -> Result<(), Failure> {
        for database in database.map_or(0..DATABASES, |one| one.0..one.0 + 1).map(Database) {
            let mut cursor = Some(0);
            while let Some(from) = cursor {
                cursor = self.delete_future_page(cluster, database, from, time).await?;
            }
        }
        Ok(())
    }

    /// Deletes such values in one page of keys. Returns the next cursor, if there are more keys.
    async fn delete_future_page(
        &self,
        cluster: &Cluster,
        database: Database,
        cursor: u64,
        time: Time,
    ) -> Result<Option<u64>, Failure> {
        let limit = PageLimit::Examine(Threshold::FlushedKeys.get());
        let mut page = Batch::default();
        page.clear(self.replica.clock().now());
        page.push_global(database, GlobalRequest::Page(PageRequest { cursor, end_slot: SLOTS, limit, pattern: None }));
        let page = self.run_to_end(cluster, page).await?;
        let Outcome::Page { first, count, cursor: next } = page.outcome(0) else { return Ok(None) };
        let keys: Vec<_> = page.page_keys(first, count).iter().map(|key| (database, page.bytes(*key))).collect();
        let looked = self.run_to_end(cluster, self.batch_for_keys(&keys, Action::Stat)).await?;
        let is_future = |index: usize| looked.found(index).is_some_and(|found| found.written > time);
        let survivors: Vec<_> = (0..).zip(&keys).filter(|(index, _)| is_future(*index)).map(|(_, key)| *key).collect();
        self.run_to_end(cluster, self.batch_for_keys(&survivors, Action::Delete)).await?;
        Ok(Some(next).filter(|next| *next > 0))
    }

    fn batch_for_keys(&self, keys: &[(Database, &[u8])], action: Action) -> Batch {
        Batch::for_keys(self.replica.clock().now(), ConsistencyLevels::default(), keys.iter().copied(), action)
    }

    /// Executes the whole batch and returns it, or its first failure.
    pub(super) async fn run_to_end(&self, cluster: &Cluster, mut batch: Batch) -> Result<Batch, Failure> {
        let end = batch.len();
        Box::pin(self.replicate(cluster, &mut batch, &[], end)).await;
        batch.failure(0, end).cloned().map_or(Ok(batch), Err)
    }
}
