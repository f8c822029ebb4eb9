//! Runs a job for each range of a backup, each on a thread of its own, because compression and hashing are CPU-bound.

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

use crate::backup::error::{BackupError, Result};

/// Runs at most `limit` jobs at a time, and returns their results in order. The first error cancels the others, and so
/// does dropping the future.
pub(super) async fn run_jobs<T, Job>(jobs: impl IntoIterator<Item = Job>, limit: usize) -> Result<Vec<T>>
where
    T: Send + 'static,
    Job: AsyncFnOnce() -> Result<T> + Send + 'static,
{
    let cancel = CancellationToken::new();
    let _guard = cancel.drop_guard_ref();
    let run = |(index, job): (usize, Job)| {
        let cancel = cancel.clone();
        let thread = spawn_blocking(move || Handle::current().block_on(cancel.run_until_cancelled(job())));
        async move {
            let result = thread.await.map_err(|error| BackupError::Failed(error.to_string()))?;
            Ok::<_, BackupError>((index, result.ok_or(BackupError::Interrupted)??))
        }
    };
    let running = stream::iter(jobs.into_iter().enumerate()).map(run).buffer_unordered(limit);
    let mut results: Vec<(usize, T)> = running.try_collect().await?;
    results.sort_unstable_by_key(|(index, _)| *index);
    Ok(results.into_iter().map(|(_, result)| result).collect())
}
