//! Reads the records of a step, and joins the pieces of its values.

use annulus_base::codec::Reader;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::backup::chain::Chain;
use crate::backup::error::{BackupError, Result};
use crate::backup::spool::{Blob, Extent, Spool};
use crate::backup::step::{RecordKind, Step, StepRecord};
use crate::backup::value_versions::VersionMap;

/// What a step does to one key.
pub(super) struct Change {
    pub(super) position: Bytes,
    pub(super) database: u64,
    pub(super) key: Bytes,
    /// In milliseconds since the Unix epoch, or 0.
    pub(super) expiry: u64,
    /// Empty unless the new value is large.
    pub(super) version: Vec<u8>,
    pub(super) effect: Effect,
}

pub(super) enum Effect {
    Delete,
    Set(NewValue),
    /// Encoded [edits](crate::backup::step::Edit), and the version that they apply to.
    Edit {
        edits: Bytes,
        base: Bytes,
    },
}

/// A type byte and a value in RDB encoding.
#[derive(Serialize, Deserialize)]
pub(super) enum NewValue {
    Inline(Vec<u8>),
    Spooled(Extent),
}

impl NewValue {
    pub(super) fn into_blob(self, spool: &Spool) -> Blob {
        match self {
            NewValue::Inline(bytes) => Blob::Memory(bytes.into()),
            NewValue::Spooled(extent) => spool.blob(extent),
        }
    }
}

pub(super) struct StepReader<'a> {
    chain: &'a Chain,
    step: &'a Step,
    next_part: usize,
    /// The unread records of the current part.
    records: Bytes,
    /// The position of an unfinished value, and the offset at which it continues.
    unfinished: Option<(Bytes, u64)>,
}

impl<'a> StepReader<'a> {
    pub(super) fn new(chain: &'a Chain, step: &'a Step) -> StepReader<'a> {
        StepReader { chain, step, next_part: 0, records: Bytes::new(), unfinished: None }
    }

    /// Reads a whole step, and checks it.
    pub(super) async fn verify(chain: &Chain, step: &Step) -> Result<()> {
        StepReader::new(chain, step).next(&mut Spool::default(), |_| Ok(false)).await.map(drop)
    }

    /// Like [`StepReader::verify`]. Also checks its edits against the `versions` before it, and updates those.
    pub(super) async fn verify_edits(chain: &Chain, step: &Step, versions: &mut VersionMap) -> Result<()> {
        versions.flush(&step.header.flushed);
        let apply = |record: &StepRecord<'_>| versions.apply(record).map(|()| false);
        StepReader::new(chain, step).next(&mut Spool::default(), apply).await.map(drop)
    }

    /// Returns the next change whose records are `selected`. That may also say what is wrong with a record. A value of
    /// several pieces is written to `spool`.
    pub(super) async fn next(
        &mut self,
        spool: &mut Spool,
        mut selected: impl FnMut(&StepRecord<'_>) -> Result<bool, String>,
    ) -> Result<Option<Change>> {
        let mut version = Vec::new();
        let mut spooled_at = 0;
        while self.fill().await? {
            let records = self.records.clone();
            let record = self.take_record(&records)?;
            if !selected(&record).map_err(|what| self.chain.damaged(self.step.header.number, what))? {
                continue;
            }
            if record.offset == 0 {
                version = record.version.to_vec();
            }
            let effect = match record.kind {
                RecordKind::Deleted => Effect::Delete,
                RecordKind::Edits => {
                    Effect::Edit { edits: records.slice_ref(record.bytes), base: records.slice_ref(record.base) }
                }
                RecordKind::LastPiece if record.offset == 0 => Effect::Set(NewValue::Inline(record.bytes.to_vec())),
                RecordKind::Piece | RecordKind::LastPiece => {
                    let piece = spool.append(record.bytes)?;
                    if record.offset == 0 {
                        spooled_at = piece.offset;
                    }
                    if record.kind == RecordKind::Piece {
                        continue;
                    }
                    Effect::Set(NewValue::Spooled(Extent { offset: spooled_at, size: record.offset + piece.size }))
                }
            };
            // Copies, because a slice would keep the whole part in memory.
            let [position, key] = [record.position, record.key].map(Bytes::copy_from_slice);
            let StepRecord { database, expiry, .. } = record;
            return Ok(Some(Change { position, database, key, expiry, version, effect }));
        }
        if self.unfinished.is_some() { Err(self.damaged("an incomplete value")) } else { Ok(None) }
    }

    /// Removes the first of `records`, which are those of the reader, and checks that it may come next.
    fn take_record<'r>(&mut self, records: &'r Bytes) -> Result<StepRecord<'r>> {
        let mut reader = Reader::new(records);
        let record = StepRecord::read(&mut reader).ok_or_else(|| self.damaged("an invalid record"))?;
        self.records = records.slice(reader.offset()..);
        let is_piece = matches!(record.kind, RecordKind::Piece | RecordKind::LastPiece);
        let is_next = match self.unfinished.take() {
            Some((position, offset)) => is_piece && position == record.position && [0, offset].contains(&record.offset),
            None => record.offset == 0,
        };
        if !is_next {
            return Err(self.damaged("an incomplete value"));
        }
        if record.kind == RecordKind::Piece {
            self.unfinished = Some((records.slice_ref(record.position), record.offset + record.bytes.len() as u64));
        }
        Ok(record)
    }

    /// Fetches parts until there is a record to read. Returns `false` at the end of the step.
    async fn fill(&mut self) -> Result<bool> {
        let header = &self.step.header;
        while self.records.is_empty() {
            let Some(part) = header.parts.get(self.next_part) else { return Ok(false) };
            let records = if self.next_part + 1 == header.parts.len() {
                part.unpack(&self.step.last_part).map_err(|what| self.chain.damaged(header.number, what))?
            } else {
                let folder = self.chain.parts_folder();
                let name = header.part_name(self.next_part);
                let frame = self.chain.location.get(&folder, &name).await?;
                part.unpack(&frame).map_err(|what| self.chain.location.damaged(&folder, &name, what))?
            };
            self.records = records.into();
            self.next_part += 1;
        }
        Ok(true)
    }

    fn damaged(&self, what: &str) -> BackupError {
        self.chain.damaged(self.step.header.number, format!("is damaged: it has {what}"))
    }
}
