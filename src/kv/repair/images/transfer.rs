//! Fetches one image from one source, in bounded steps.

use std::collections::BTreeMap;

use annulus_base::types::DATABASES;
use annulus_model::causality::Time;
use annulus_storage::ImageImport;

use crate::repair::AntiEntropyStats;
use crate::repair::anti_entropy::sync_job::SyncContext;
use crate::repair::images::message::ImageRequest;
use crate::repair::pending_requests::PendingRequests;
use crate::replica::{Failure, ImageSource, MAX_PIECES_IN_FLIGHT, MovingRange, ReceivedImage, to_failure};
use crate::thresholds::Threshold;
use crate::wire::{Frame, PeerMessage, PeerResponse, topic};

/// With this many, the source, the network and the receiver all work, and other responses wait for little.
const LOCAL_PIECES_IN_FLIGHT: u32 = 3;

/// The result of one step.
pub(super) enum TransferProgress {
    /// More work is ready; this many bytes were received.
    Busy(usize),
    /// A response is awaited.
    Waiting,
    /// The source has so little data that syncs are quicker.
    Declined,
    /// With the bytes of the last piece.
    Done(Box<ReceivedImage>, usize),
}

/// An image that is on its way.
pub(super) struct Transfer {
    /// The source may shorten it.
    pub(super) range: MovingRange,
    id: u64,
    window: u32,
    /// Tagged with the index of the piece.
    requests: PendingRequests<u32>,
    opened: Option<(ImageSource, ImageImport)>,
    requested: u32,
    imported: u32,
    arrived: BTreeMap<u32, Frame>,
}

fn invalid(what: &'static str) -> Failure {
    Failure::Unavailable(what.into())
}

fn payload(frame: &Frame) -> Result<&[u8], Failure> {
    match PeerResponse::decode(frame) {
        Ok(PeerResponse::Cold { topic: topic::IMAGE, bytes }) => Ok(bytes),
        Ok(PeerResponse::Refused(refused)) => Err(Failure::Unavailable(refused.refusal.text.to_owned().into())),
        _ => Err(invalid("its response is malformed")),
    }
}

impl Transfer {
    pub(super) fn new(range: MovingRange, id: u64, is_local_dc: bool) -> Transfer {
        Transfer {
            range,
            id,
            window: if is_local_dc { LOCAL_PIECES_IN_FLIGHT } else { MAX_PIECES_IN_FLIGHT },
            requests: PendingRequests::default(),
            opened: None,
            requested: 0,
            imported: 0,
            arrived: BTreeMap::new(),
        }
    }

    /// Handles one response. Blocks on disk. After an error, or a result other than `Busy` and `Waiting`, the transfer has ended.
    pub(super) fn step(&mut self, context: &SyncContext<'_>) -> Result<TransferProgress, Failure> {
        if !context.transport.is_reachable(context.node) {
            return Err(invalid("it cannot be reached"));
        }
        let Some((source, import)) = self.opened.take() else { return self.open(context) };
        while self.requested < self.imported + self.window {
            let bytes = Threshold::ImagePieceBytes.get() as u32;
            self.send(&ImageRequest::Piece { id: self.id, index: self.requested, bytes }, context)?;
            self.requested += 1;
        }
        for (_, index, frame) in self.requests.collect(context.waker) {
            self.arrived.insert(index, frame.ok_or_else(|| invalid("it does not answer"))?);
        }
        let Some(frame) = self.arrived.remove(&self.imported) else {
            self.opened = Some((source, import));
            return Ok(TransferProgress::Waiting);
        };
        let piece = payload(&frame)?;
        let import = context.replica.engine().import_piece(import, piece).map_err(to_failure)?;
        self.imported += 1;
        AntiEntropyStats::add(&context.stats.received_bytes, piece.len());
        AntiEntropyStats::add(&context.stats.moved_bytes, piece.len());
        if import.is_complete() {
            let tables = import.finish().map_err(to_failure)?;
            let image = ReceivedImage { range: self.range.clone(), source, tables };
            return Ok(TransferProgress::Done(Box::new(image), piece.len()));
        }
        self.opened = Some((source, import));
        Ok(TransferProgress::Busy(piece.len()))
    }

    fn open(&mut self, context: &SyncContext<'_>) -> Result<TransferProgress, Failure> {
        if self.requests.is_empty() {
            self.send(&ImageRequest::Open { id: self.id, range: self.range.clone() }, context)?;
        }
        let Some((_, _, frame)) = self.requests.collect(context.waker).pop() else {
            return Ok(TransferProgress::Waiting);
        };
        let frame = frame.ok_or_else(|| invalid("it does not answer"))?;
        let source: Option<ImageSource> =
            postcard::from_bytes(payload(&frame)?).map_err(|_| invalid("its response is malformed"))?;
        let Some(source) = source else { return Ok(TransferProgress::Declined) };
        let mut times = source.partitions.iter().flat_map(|it| [it.fence, it.floor, it.newest]);
        let has_valid_lengths = (1..=self.range.epochs.len()).contains(&source.partitions.len())
            && source.flush_times.len() == usize::from(DATABASES);
        if !has_valid_lengths || times.any(|it| Time(it) >= Time::LIMIT) {
            return Err(invalid("its response is malformed"));
        }
        // The chunk sets that this node begins must get other numbers than those in the image.
        if !context.replica.clock().observe(Time(source.clock), context.max_skew) {
            return Err(invalid("its clock is too far ahead"));
        }
        self.range.epochs.truncate(source.partitions.len());
        self.opened = Some((source, context.replica.engine().begin_import(self.range.bounds())));
        Ok(TransferProgress::Busy(0))
    }

    fn send(&mut self, request: &ImageRequest, context: &SyncContext<'_>) -> Result<(), Failure> {
        let message = PeerMessage::cold(topic::IMAGE, &postcard::to_vec(request).unwrap_or_default());
        let sent = self.requests.send(context.node, self.requested, &message, &context.terms, context.transport);
        sent.map_err(|_| invalid("it cannot be reached"))
    }
}
