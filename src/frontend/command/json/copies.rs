//! Splits a planned read into operations that copy its documents, and a function that can run on another thread.

use std::ops::Range;
use std::sync::Arc;

use annulus_base::types::{Span, ValueKind};
use annulus_kv::coordinator::Batch;
use annulus_kv::replica::{Action, Answer, AnswerError, Current, Examine, Inputs, Operand, Params};
use annulus_model::causality::Time;

/// The function that a command applies to each of its documents.
#[derive(Clone)]
pub(crate) struct DocumentRead {
    function: Examine,
    numbers: [i64; 3],
    operand: Arc<[u8]>,
}

/// What a [`DocumentRead`] has answered for the operation at `index`.
pub(crate) struct DocumentAnswer {
    index: usize,
    answer: Answer,
    /// The reply or the error that `answer` refers to.
    bytes: Vec<u8>,
}

impl DocumentRead {
    /// Replaces the last `operations` of `batch` with ones that answer with the document, or with nil if there is none.
    pub(crate) fn replace(batch: &mut Batch, operations: Range<usize>, input: &[u8]) -> Option<DocumentRead> {
        let planned: Vec<_> = operations.clone().map(|index| batch.cell(index)).collect::<Option<_>>()?;
        let Action::Examine(function, params) = planned.first()?.action else { return None };
        let operand = match params.operand {
            Operand::Input(span) => span.of(input).into(),
            Operand::Arena(span) => batch.bytes(span).into(),
        };
        let levels = batch.levels(operations.start);
        batch.discard_from(operations.start);
        batch.set_levels(levels);
        let action = Action::Examine(copy, Params { operand: Operand::Arena(Span::default()), ..params });
        for operation in planned {
            batch.push(operation.database, operation.key, action);
        }
        Some(DocumentRead { function, numbers: params.numbers, operand })
    }

    /// Applies the function to each copy. The answers will follow `arena_bytes` in the batch.
    pub(crate) fn run(mut self, copies: Vec<(usize, Option<Vec<u8>>)>, arena_bytes: usize) -> Vec<DocumentAnswer> {
        // The third number of JSON.MGET is the room for its reply.
        self.numbers[2] -= arena_bytes as i64;
        let answer = |(index, document): (usize, Option<Vec<u8>>)| {
            let current = document.as_deref().map(|value| Current {
                kind: ValueKind::Json,
                value,
                expiry: None,
                written: Time::ZERO,
                before: 0,
                after: 0,
            });
            let mut bytes = Vec::new();
            let inputs = Inputs { numbers: self.numbers, operand: &self.operand, ..Inputs::default() };
            let answer = (self.function)(current, &inputs, &mut bytes);
            self.numbers[2] -= bytes.len() as i64;
            DocumentAnswer { index, answer, bytes }
        };
        copies.into_iter().map(answer).collect()
    }
}

fn copy(current: Option<Current<'_>>, _: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    let Some(document) = current.filter(|current| current.kind == ValueKind::Json) else { return Answer::Nil };
    let span = Span::new(arena.len(), document.value.len());
    arena.extend_from_slice(document.value);
    Answer::Bytes(span)
}

impl DocumentAnswer {
    /// Makes this the answer of its operation.
    pub(crate) fn put(self, batch: &mut Batch) {
        let (Operand::Input(span) | Operand::Arena(span)) = batch.store(&self.bytes);
        let answer = match self.answer {
            Answer::Bytes(_) => Answer::Bytes(span),
            Answer::Error(AnswerError::Stored(kind, _)) => Answer::Error(AnswerError::Stored(kind, span)),
            answer => answer,
        };
        batch.replace_answer(self.index, answer);
    }
}
