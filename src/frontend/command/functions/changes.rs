//! FUNCTION LOAD, RESTORE, DELETE and FLUSH. Each is one update of the cluster-wide metadata, so concurrent changes
//! through different nodes take effect one after the other.
//!
//! A Redis Cluster keeps libraries per shard, so its clients send each change to every node. A node therefore accepts
//! once, as if it were new, a change that has just been made through another node.

use std::pin::Pin;
use std::sync::Arc;

use annulus_base::types::Args;
use annulus_kv::coordinator::Coordinator;
use annulus_kv::replica::Failure;
use annulus_model::ring::Metadata;
use annulus_script::{Interpreter, LibrarySource, Options, SourceError};
use parking_lot::Mutex;

use crate::command::admin::Admin;
use crate::command::arguments::is_word;
use crate::command::context::{FinishContext, FinishResult, PlanContext, Services};
use crate::command::error::{CommandError, Result};
use crate::command::functions::libraries::Libraries;
use crate::command::functions::payload;
use crate::command::functions::store::{self, Library};

/// What happens to existing libraries when others are added.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Policy {
    Append,
    Replace,
    Flush,
}

/// What a change needs after its command has been planned.
#[derive(Clone)]
pub(super) struct Editor {
    admin: Arc<dyn Admin>,
    coordinator: Arc<Coordinator>,
    libraries: Arc<Libraries>,
    /// The private copy to edit instead of the cluster's metadata.
    draft: Option<Arc<Mutex<Metadata>>>,
}

/// A change that starts when it is awaited. That of FUNCTION LOAD returns the library's name.
type Change = Pin<Box<dyn Future<Output = std::result::Result<Vec<u8>, Failure>> + Send>>;

pub(super) fn plan_change(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    planning.batch.wait_for_bytes(Editor::new(planning.services, None).change(args)?);
    Ok(())
}

fn load(editor: Editor, args: Args<'_>) -> Result<Change> {
    let (last, mut policy) = (args.count() - 1, Policy::Append);
    for option in args.first(last).iter().skip(2) {
        if !is_word(option, "REPLACE") {
            return Err(CommandError::line(format!("ERR Unknown option given: {}", String::from_utf8_lossy(option))));
        }
        policy = Policy::Replace;
    }
    let source = LibrarySource::new(args.get(last))?;
    let name = source.name.clone();
    let exists = |name: &str| format!("ERR Library '{name}' already exists");
    Ok(Box::pin(async move {
        let checked = editor.check(move || Ok(vec![source])).await;
        // Redis reports a name that is taken before an error in the code.
        if checked.is_err()
            && policy == Policy::Append
            && editor.libraries.catalog().libraries.contains_key(name.as_bytes())
        {
            return Err(refusal(exists(&name)));
        }
        editor.add(checked?, policy, exists).await?;
        Ok(name.into_bytes())
    }))
}

pub(super) fn finish_load(finishing: &mut FinishContext<'_>) -> FinishResult {
    let name = std::mem::take(&mut finishing.batch.phase_state().bytes);
    finishing.reply.bulk(&name);
    FinishResult::Done
}

fn restore(editor: Editor, args: Args<'_>) -> Result<Change> {
    let policy = match args.count() {
        3 => Policy::Append,
        4 if is_word(args.get(3), "APPEND") => Policy::Append,
        4 if is_word(args.get(3), "REPLACE") => Policy::Replace,
        4 if is_word(args.get(3), "FLUSH") => Policy::Flush,
        4 => {
            return Err(CommandError::text(
                "ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.",
            ));
        }
        _ => return Err(too_many_arguments(args)),
    };
    let dump = args.get(2).to_vec();
    Ok(Box::pin(async move {
        let sources = move || payload::decode(&dump)?.iter().map(|text| LibrarySource::new(text)).collect();
        editor.add(editor.check(sources).await?, policy, |name| format!("ERR Library {name} already exists")).await?;
        Ok(Vec::new())
    }))
}

fn delete(editor: Editor, args: Args<'_>) -> Change {
    let name = args.get(2).to_vec();
    Box::pin(async move {
        let deleted = name.clone();
        let delete = move |editor: &Editor, metadata: &mut Metadata| match metadata.remove(&store::key(&deleted)) {
            None if !editor.may_repeat(&deleted) => Err(refusal("ERR Library not found")),
            _ => Ok(()),
        };
        editor.update(delete).await?;
        editor.mark_changed_here(|changed| changed == name);
        Ok(Vec::new())
    })
}

fn flush(editor: Editor, args: Args<'_>) -> Result<Change> {
    match args.count() {
        2 => {}
        3 if is_word(args.get(2), "SYNC") || is_word(args.get(2), "ASYNC") => {}
        3 => return Err(CommandError::text("ERR FUNCTION FLUSH only supports SYNC|ASYNC option")),
        _ => return Err(too_many_arguments(args)),
    }
    Ok(Box::pin(async move {
        let flush = |_: &Editor, metadata: &mut Metadata| {
            // An empty change would take an epoch, and so abort a round of tombstone GC.
            store::entries(metadata).next().ok_or(Failure::Unchanged)?;
            store::remove_all(metadata);
            Ok(())
        };
        match editor.update(flush).await {
            Err(Failure::Unchanged) => {}
            flushed => flushed?,
        }
        editor.mark_changed_here(|_| true);
        Ok(Vec::new())
    }))
}

fn too_many_arguments(args: Args<'_>) -> CommandError {
    let name = String::from_utf8_lossy(args.get(1));
    CommandError::line(format!("ERR unknown subcommand or wrong number of arguments for '{name}'. Try FUNCTION HELP."))
}

fn refusal(error: impl Into<SourceError>) -> Failure {
    CommandError::from(error.into()).into()
}

impl Editor {
    pub(super) fn new(services: &Services, draft: Option<Arc<Mutex<Metadata>>>) -> Editor {
        let Services { admin, coordinator, libraries, .. } = services;
        Editor {
            admin: Arc::clone(admin),
            coordinator: Arc::clone(coordinator),
            libraries: Arc::clone(libraries),
            draft,
        }
    }

    pub(super) fn change(self, args: Args<'_>) -> Result<Change> {
        match args.get(1).to_ascii_lowercase().as_slice() {
            b"load" => load(self, args),
            b"restore" => restore(self, args),
            b"delete" => Ok(delete(self, args)),
            b"flush" => flush(self, args),
            _ => Err(CommandError::SYNTAX),
        }
    }

    fn mark_changed_here(&self, is_changed: impl Fn(&[u8]) -> bool) {
        if self.draft.is_none() {
            self.libraries.mark_changed_here(is_changed);
        }
    }

    fn may_repeat(&self, name: &[u8]) -> bool {
        self.admin.tunables().shows_cluster() && self.libraries.was_changed_elsewhere(name)
    }

    /// Runs and compresses the libraries that `sources` returns, on a thread of their own.
    async fn check(
        &self,
        sources: impl FnOnce() -> std::result::Result<Vec<LibrarySource>, SourceError> + Send + 'static,
    ) -> std::result::Result<Vec<Library>, Failure> {
        let clock = Arc::clone(&self.libraries.clock);
        let options = Options { memory_bytes: self.admin.tunables().script_memory_bytes };
        let mut stored_bytes = 0;
        let check = move |source: LibrarySource| {
            // A payload may have far more libraries than can be stored.
            store::check_stored_bytes(stored_bytes)?;
            let functions = Interpreter::new(Arc::clone(&clock), options).check_library(&source)?;
            let library = Library::new(source, functions);
            stored_bytes += library.stored.len();
            Ok(library)
        };
        let _turn = self.libraries.checking.acquire().await;
        let job = move || sources()?.into_iter().map(check).collect::<std::result::Result<Vec<_>, SourceError>>();
        self.coordinator.io().run_on_own_thread("function-load", job).await?.map_err(refusal)
    }

    /// Stores `added`. `exists` returns the error for a name that is taken.
    async fn add(
        &self,
        added: Vec<Library>,
        policy: Policy,
        exists: fn(&str) -> String,
    ) -> std::result::Result<(), Failure> {
        let names: Vec<String> = added.iter().map(|library| library.source.name.clone()).collect();
        let add = move |editor: &Editor, metadata: &mut Metadata| {
            let is_taken = |library: &&Library| {
                let name = library.source.name.as_bytes();
                metadata
                    .get(&store::key(name))
                    .is_some_and(|value| *value != library.stored || !editor.may_repeat(name))
            };
            match policy {
                Policy::Append => {
                    added.iter().find(is_taken).map_or(Ok(()), |taken| Err(refusal(exists(&taken.source.name))))?
                }
                Policy::Replace => {}
                Policy::Flush => store::remove_all(metadata),
            }
            store::insert(metadata, &added).map_err(refusal)
        };
        self.update(add).await?;
        let is_changed = |name: &[u8]| policy == Policy::Flush || names.iter().any(|added| added.as_bytes() == name);
        self.mark_changed_here(is_changed);
        Ok(())
    }

    async fn update(
        &self,
        edit: impl Fn(&Editor, &mut Metadata) -> std::result::Result<(), Failure> + Send + 'static,
    ) -> std::result::Result<(), Failure> {
        if let Some(draft) = &self.draft {
            let mut edited = draft.lock().clone();
            edit(self, &mut edited)?;
            *draft.lock() = edited;
            return Ok(());
        }
        let editor = self.clone();
        self.admin.update_metadata(Box::new(move |metadata| edit(&editor, metadata))).await
    }
}
