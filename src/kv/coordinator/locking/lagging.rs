//! Has the large collections repaired that a batch could not lock, once for all its transactions.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio_util::sync::CancellationToken;

use crate::coordinator::Transactions;
use crate::coordinator::leader::OwnedKey;

/// A large collection whose current version too few replicas have.
#[derive(Debug)]
pub(super) struct LaggingKey {
    key: OwnedKey,
    /// Whether a transaction has asked for its repair.
    is_requested: AtomicBool,
    /// Cancelled when that request has ended.
    answered: CancellationToken,
}

impl LaggingKey {
    pub(super) fn new(key: OwnedKey) -> Arc<LaggingKey> {
        Arc::new(LaggingKey { key, is_requested: false.into(), answered: CancellationToken::new() })
    }
}

impl Transactions {
    /// Asks the leaders to repair those of `keys` for which no other transaction has, and waits for all answers.
    pub(super) async fn repair_lagging(&self, keys: &[Arc<LaggingKey>]) {
        let own = keys.iter().filter(|it| !it.is_requested.swap(true, Ordering::Relaxed));
        let (own, guards): (Vec<_>, Vec<_>) = own.map(|it| (it.key.clone(), it.answered.clone().drop_guard())).unzip();
        if let Ok(coordinator) = self.coordinator()
            && let Err(failure) = coordinator.repropose_urgently(&self.cluster, own).await
        {
            tracing::debug!(%failure, "cannot reconcile keys that differ between replicas now");
        }
        drop(guards);
        for key in keys {
            key.answered.cancelled().await;
        }
    }
}
