//! Fetches the strings that grants have omitted, each from one replica and in pages.

use annulus_base::types::NodeNumber;
use annulus_model::causality::{Actor, Dot, RecordView, Time};
use futures_util::future::try_join_all;
use serde::{Deserialize, Serialize};

use crate::coordinator::cell_loader::CellLoader;
use crate::coordinator::large_copy::CopyPacer;
use crate::coordinator::locking::batch::OpenBatch;
use crate::coordinator::locking::message::TxnRequest;
use crate::coordinator::{FETCH_KEYS, Transactions};
use crate::replica::{Failure, OmittedString, ValueFetches};
use crate::thresholds::Threshold;
use crate::wire::Blob;

/// Asks for the string of one version.
#[derive(Serialize, Deserialize)]
pub(super) struct ValueRequest {
    cell: Blob,
    actor: u64,
    time: u64,
    len: u64,
}

impl ValueRequest {
    fn new(cell: &[u8], OmittedString { dot, len }: OmittedString) -> ValueRequest {
        ValueRequest { cell: cell.into(), actor: dot.actor.bits(), time: dot.time.0, len: len as u64 }
    }

    fn omitted(&self) -> OmittedString {
        OmittedString { dot: Dot::new(Actor::from_bits(self.actor), Time(self.time)), len: self.len as usize }
    }
}

/// How a fetch has ended.
#[derive(Default)]
pub(super) struct FetchedValues {
    /// The engine keys whose versions a plain write has replaced. A lock does not stop that.
    pub(super) replaced: Vec<Blob>,
    /// Whether a replica has not answered.
    pub(super) is_unanswered: bool,
}

impl Transactions {
    /// Adds strings to the overlay of `open`.
    pub(super) async fn fetch_values(&self, open: &OpenBatch, fetches: ValueFetches) -> Result<FetchedValues, Failure> {
        let sources = fetches.by_source.into_iter().map(|(source, all)| self.fetch_from(open, source, all));
        let mut all = FetchedValues::default();
        for fetched in try_join_all(sources).await? {
            all.replaced.extend(fetched.replaced);
            all.is_unanswered |= fetched.is_unanswered;
        }
        Ok(all)
    }

    async fn fetch_from(
        &self,
        open: &OpenBatch,
        source: Option<NodeNumber>,
        all: Vec<(Vec<u8>, OmittedString)>,
    ) -> Result<FetchedValues, Failure> {
        let mut fetched = FetchedValues::default();
        let mut wanted = &all[..];
        while !wanted.is_empty() {
            let page;
            (page, wanted) = wanted.split_at(page_len(wanted));
            let requests = Vec::from_iter(page.iter().map(|(cell, omitted)| ValueRequest::new(cell, *omitted)));
            let values = match source {
                None => Some(self.read_values(&requests).await?),
                Some(node) => {
                    let limit = self.cluster.options().timeout;
                    self.ask_txn(node, limit, &TxnRequest::Values(requests)).await.ok()
                }
            };
            let Some(values) = values.filter(|values| values.len() == page.len()) else {
                return Ok(FetchedValues { is_unanswered: true, ..fetched });
            };
            let mut overlay = open.overlay.lock().await;
            for ((cell, omitted), value) in page.iter().zip(values) {
                match value {
                    Some(Blob(value)) => overlay.add_value(cell, *omitted, &value),
                    None => fetched.replaced.push(cell[..].into()),
                }
            }
        }
        Ok(fetched)
    }

    /// Returns the string for each of `requests`, unless its version is gone. Their grants have waited for them to be durable.
    pub(super) async fn read_values(&self, requests: &[ValueRequest]) -> Result<Vec<Option<Blob>>, Failure> {
        let mut loader = CellLoader::new(&self.io, &self.cluster);
        let mut pacer = CopyPacer::default();
        let mut values = Vec::with_capacity(requests.len());
        for (index, request) in requests.iter().enumerate() {
            let upcoming = || requests[index + 1..].iter().take(FETCH_KEYS).map(|it| it.cell.0.to_vec()).collect();
            let omitted = request.omitted();
            let mut value = None;
            let visit = &mut |record: &RecordView<'_>| value = omitted.find_in(record).map(Blob::from);
            loader.read(&request.cell.0, &upcoming, visit).await?;
            pacer.after_record(value.as_ref().map_or(0, |Blob(value)| value.len())).await;
            values.push(value);
        }
        Ok(values)
    }
}

/// How many of `wanted` one message carries: at least one.
fn page_len(wanted: &[(Vec<u8>, OmittedString)]) -> usize {
    let mut bytes = 0;
    let fitting = wanted.iter().take_while(|(cell, omitted)| {
        bytes += cell.len() + omitted.len;
        bytes <= Threshold::GrantBytes.get()
    });
    fitting.count().max(1)
}
