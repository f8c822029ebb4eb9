//! Lets a transaction in a cluster call the libraries that it changes. The changes are stored only after its commit, so they are
//! first applied to a private copy, which goes to the executor as a pseudo-command. A change that exceeds a limit, or for which
//! too few voters answer, thus fails the transaction before it has written anything.

use std::iter::once;
use std::sync::Arc;

use annulus_base::types::Args;
use annulus_kv::replica::Failure;
use annulus_model::ring::Metadata;
use parking_lot::Mutex;

use crate::command::blocking::OwnedArgs;
use crate::command::context::{Services, finish_ok, plan_nothing};
use crate::command::error::{CommandError, Result};
use crate::command::functions::changes::Editor;
use crate::command::functions::store;
use crate::command::lookup::{ResolvedCommand, resolve};
use crate::command::table::{Command, CommandFlags};

/// Its arguments are the stored forms of the libraries for the calls after it. It is not in the command table, so no client can
/// send it, and an executor of release 0.2.0 refuses the whole transaction.
pub(crate) static USE_LIBRARIES: Command =
    Command::new("use-libraries", -1, CommandFlags::NONE, (plan_nothing, finish_ok));

/// Like [`resolve`], for the commands that an executor receives.
pub(crate) fn resolve_in_txn(args: Args<'_>) -> Result<ResolvedCommand> {
    if args.get(0) != USE_LIBRARIES.name.as_bytes() {
        return resolve(args);
    }
    // In the statistics it is a part of EXEC.
    let mut resolved = resolve(once(&b"exec"[..]).collect::<OwnedArgs>().args())?;
    resolved.command = &USE_LIBRARIES;
    Ok(resolved)
}

/// A private copy of the libraries.
pub(crate) struct LibraryDraft {
    editor: Editor,
    metadata: Arc<Mutex<Metadata>>,
    is_changed: bool,
}

impl LibraryDraft {
    /// Copies the latest metadata. That needs the same majority of the voters as a change.
    pub(crate) async fn new(services: &Services) -> Result<LibraryDraft> {
        let metadata = Arc::new(Mutex::new(Metadata::new()));
        let copy = Arc::clone(&metadata);
        let read = move |latest: &mut Metadata| {
            copy.lock().clone_from(latest);
            Err(Failure::Unchanged)
        };
        match services.admin.update_metadata(Box::new(read)).await {
            Err(Failure::Unchanged) => {}
            result => result.map_err(|failure| CommandError::from(&failure))?,
        }
        Ok(LibraryDraft { editor: Editor::new(services, Some(Arc::clone(&metadata))), metadata, is_changed: false })
    }

    /// Applies a FUNCTION command that changes libraries. An invalid one changes nothing, and reports that when it runs.
    pub(crate) async fn apply(&mut self, args: Args<'_>) -> Result<()> {
        let change = match self.editor.clone().change(args) {
            Ok(change) => change,
            Err(error) => return if error.kind().is_redis() { Ok(()) } else { Err(error) },
        };
        match change.await {
            Ok(_) => self.is_changed = true,
            Err(failure) if failure.class().kind.is_redis() => {}
            Err(failure) => return Err(CommandError::from(&failure)),
        }
        Ok(())
    }

    /// Returns a [`USE_LIBRARIES`] command, if the libraries have changed since the last one.
    pub(crate) fn take_changed(&mut self) -> Option<OwnedArgs> {
        let metadata = self.metadata.lock();
        let command = once(USE_LIBRARIES.name.as_bytes()).chain(store::entries(&metadata).map(|(_, stored)| stored));
        std::mem::take(&mut self.is_changed).then(|| command.collect())
    }
}
