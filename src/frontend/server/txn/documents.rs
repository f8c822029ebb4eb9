//! JSON reads without locks in a cluster. A long one runs on a thread of its own, on copies of its documents.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use annulus_kv::coordinator::ExecMode;
use annulus_kv::replica::{Answer, Outcome};

use crate::command::{CommandError, DocumentRead};
use crate::server::pipeline::command::{ExecContext, NO_LIMIT, ParsedCommand, RunningCommand};

impl ExecContext<'_> {
    /// Runs a JSON read that may turn out to be long.
    pub(super) async fn read_documents(&mut self, command: &ParsedCommand<'_>) {
        let Some(run) = self.begin(command, NO_LIMIT) else { return };
        let was_limited = self.batch.limit_work(true);
        let input = command.args.buffer();
        self.services.coordinator.execute(ExecMode::Each, self.batch, input, run.operations().end).await;
        let is_long = run.if_long(self.batch).is_some();
        self.batch.limit_work(was_limited);
        if is_long { self.resume_on_copies(run, command).await } else { self.resume(run, command, NO_LIMIT).await }
    }

    /// Runs a JSON read that is known to be long.
    pub(super) async fn read_documents_on_thread(&mut self, command: &ParsedCommand<'_>) {
        if let Some(run) = self.begin(command, NO_LIMIT) {
            self.resume_on_copies(run, command).await;
        }
    }

    async fn resume_on_copies(&mut self, run: RunningCommand, command: &ParsedCommand<'_>) {
        let input = command.args.buffer();
        let operations = run.operations();
        let Some(read) = DocumentRead::replace(self.batch, operations.clone(), input) else {
            return self.resume(run, command, NO_LIMIT).await;
        };
        let coordinator = &self.services.coordinator;
        self.batch.shrink();
        self.batch.release_read_memory();
        let permit = Arc::new(coordinator.io().admit_long_read().await);
        self.batch.refresh_time(coordinator.replica());
        self.services.long_commands.fetch_add(1, Ordering::Relaxed);
        while self.batch.done() < operations.end {
            let first = self.batch.done();
            let arena_bytes = self.batch.arena_bytes();
            coordinator.execute(ExecMode::Prefix, self.batch, input, operations.end).await;
            let copies =
                Vec::from_iter((first..self.batch.done()).filter_map(|index| match self.batch.outcome(index) {
                    Outcome::Examined(Answer::Bytes(span), _) => Some((index, Some(self.batch.bytes(span).to_vec()))),
                    Outcome::Examined(Answer::Nil, _) => Some((index, None)),
                    _ => None,
                }));
            self.batch.truncate_arena(arena_bytes);
            let read = read.clone();
            let permit = Arc::clone(&permit);
            let job = move || {
                let _running = permit;
                read.run(copies, arena_bytes)
            };
            match coordinator.io().run_on_own_thread("long-command", job).await {
                Ok(answers) => answers.into_iter().for_each(|answer| answer.put(self.batch)),
                Err(failure) => {
                    self.batch.discard_from(operations.start);
                    return self.refuse(command, &CommandError::from(&failure));
                }
            }
        }
        self.resume(run, command, NO_LIMIT).await;
    }
}
