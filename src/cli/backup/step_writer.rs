//! Stores one step: its parts as they fill up, and then the object that makes it exist.

use annulus_env::Random as _;
use annulus_env::os::OsRandom;
use bytes::Bytes;

use crate::backup::chain::Chain;
use crate::backup::error::{BackupError, Result};
use crate::backup::step::{RecordKind, Step, StepHeader, StepPart, StepRecord, step_name};

/// A part is stored when its records reach this size.
const PART_BYTES: usize = 4 << 20;

pub(super) struct StepWriter<'a> {
    chain: &'a Chain,
    pub(super) header: StepHeader,
    records: Vec<u8>,
}

impl<'a> StepWriter<'a> {
    pub(super) fn new(chain: &'a Chain, header: StepHeader) -> StepWriter<'a> {
        StepWriter { chain, header: StepHeader { run: OsRandom.next_u64(), ..header }, records: Vec::new() }
    }

    pub(super) async fn push(&mut self, record: StepRecord<'_>) -> Result<()> {
        if self.records.len() >= PART_BYTES {
            let name = self.header.part_name(self.header.parts.len());
            let frame = self.end_part()?;
            self.chain.location.put(&self.chain.parts_folder(), &name, frame).await?;
        }
        match record.kind {
            RecordKind::Deleted => self.header.deleted += 1,
            RecordKind::LastPiece | RecordKind::Edits => self.header.written += 1,
            RecordKind::Piece => {}
        }
        record.put(&mut self.records);
        Ok(())
    }

    fn end_part(&mut self) -> Result<Vec<u8>> {
        let (part, frame) = StepPart::pack(&std::mem::take(&mut self.records))?;
        self.header.parts.push(part);
        Ok(frame)
    }

    /// Stores the step. Returns `None` if another process has stored one with this number.
    pub(super) async fn finish(mut self) -> Result<Option<Step>> {
        let last_part = self.end_part()?;
        let bytes = Bytes::from(self.header.encode(&last_part));
        let step = Step::decode(&bytes).map_err(|why| BackupError::Failed(format!("the new step {why}")))?;
        let folder = self.chain.steps_folder();
        let is_stored = self.chain.location.put_new(&folder, &step_name(self.header.number), bytes).await?;
        Ok(is_stored.then_some(step))
    }
}
