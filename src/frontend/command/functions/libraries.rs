//! This node's copy of the cluster's function libraries.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use annulus_base::types::Args;
use annulus_env::Clock;
use annulus_model::ring::Metadata;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Semaphore;

use crate::command::admin::Admin;
use crate::command::functions::store::{self, Library};

/// How long after a change a cluster client may repeat it through this node.
const REPEAT_TIME: Duration = Duration::from_secs(10);

/// The libraries, as of the last topology that this node has adopted.
pub struct Libraries {
    pub(super) clock: Arc<dyn Clock>,
    /// Lets one command at a time check new libraries, because each needs a thread and a Lua state.
    pub(super) checking: Semaphore,
    catalog: RwLock<Arc<Catalog>>,
    changes: AtomicU64,
    /// The libraries that were recently changed through other nodes, with the time.
    changed_elsewhere: Mutex<BTreeMap<Vec<u8>, Duration>>,
}

/// One set of libraries.
#[derive(Default)]
pub(crate) struct Catalog {
    /// By name.
    pub libraries: BTreeMap<Vec<u8>, Arc<Library>>,
    /// The library of each function and its index there, by name in lower case.
    pub(super) functions: BTreeMap<Vec<u8>, (Arc<Library>, usize)>,
    stored_bytes: usize,
}

impl Catalog {
    /// Builds a catalog from the stored forms of its libraries.
    pub(crate) fn decode(stored: Args<'_>) -> Catalog {
        let mut catalog = Catalog::default();
        stored.iter().filter_map(Library::decode).for_each(|library| catalog.insert(Arc::new(library)));
        catalog
    }

    fn insert(&mut self, library: Arc<Library>) {
        for (index, function) in library.functions.iter().enumerate() {
            self.functions.insert(function.name.to_ascii_lowercase().into_bytes(), (Arc::clone(&library), index));
        }
        self.libraries.insert(library.source.name.clone().into_bytes(), library);
    }

    /// Returns the library of a function, and the function's index in it.
    pub(crate) fn find(&self, name: &[u8]) -> Option<(Arc<Library>, usize)> {
        self.functions.get(&name.to_ascii_lowercase()).cloned()
    }
}

impl Libraries {
    /// Returns libraries that stay up to date with the metadata.
    pub fn follow(admin: &dyn Admin, clock: &Arc<dyn Clock>) -> Arc<Libraries> {
        let (catalog, changes, changed_elsewhere) = Default::default();
        let (clock, checking) = (Arc::clone(clock), Semaphore::new(1));
        let libraries = Arc::new(Libraries { clock, checking, catalog, changes, changed_elsewhere });
        let follower = Arc::clone(&libraries);
        admin.watch_metadata(Box::new(move |metadata| follower.adopt(metadata)));
        // What the node had stored before it started is no recent change.
        libraries.changed_elsewhere.lock().clear();
        libraries
    }

    pub(crate) fn catalog(&self) -> Arc<Catalog> {
        Arc::clone(&self.catalog.read())
    }

    /// Returns how often the libraries have changed. Interpreters drop theirs when this changes.
    pub(crate) fn changes(&self) -> u64 {
        self.changes.load(Ordering::Acquire)
    }

    /// Returns the fields for INFO.
    pub(crate) fn info(&self) -> [(&'static str, usize); 4] {
        let catalog = self.catalog();
        [
            ("number_of_functions", catalog.functions.len()),
            ("number_of_libraries", catalog.libraries.len()),
            ("used_memory_functions", catalog.libraries.values().map(|library| library.source.text().len()).sum()),
            ("functions_stored_bytes", catalog.stored_bytes),
        ]
    }

    /// Whether a library was just changed through another node, and no command has repeated that here.
    pub(super) fn was_changed_elsewhere(&self, name: &[u8]) -> bool {
        let now = self.clock.monotonic();
        self.changed_elsewhere.lock().get(name).is_some_and(|time| now < *time + REPEAT_TIME)
    }

    /// Records that a command on this node has made or repeated the last change of the libraries that `is_changed` accepts.
    pub(super) fn mark_changed_here(&self, is_changed: impl Fn(&[u8]) -> bool) {
        self.changed_elsewhere.lock().retain(|name, _| !is_changed(name));
    }

    fn adopt(&self, metadata: &Metadata) {
        let (old, mut new) =
            (self.catalog(), Catalog { stored_bytes: store::stored_bytes(metadata), ..Catalog::default() });
        let mut changed = Vec::new();
        for (name, value) in store::entries(metadata) {
            let known = old.libraries.get(name).filter(|library| library.stored == value).cloned();
            changed.extend(known.is_none().then(|| name.to_vec()));
            let Some(library) = known.or_else(|| Library::decode(value).map(Arc::new)) else {
                tracing::warn!(library = %name.escape_ascii(), "this release cannot read a function library");
                continue;
            };
            new.insert(library);
        }
        changed.extend(old.libraries.keys().filter(|name| !new.libraries.contains_key(*name)).cloned());
        if changed.is_empty() {
            return;
        }
        *self.catalog.write() = Arc::new(new);
        self.changes.fetch_add(1, Ordering::Release);
        let (now, mut recent) = (self.clock.monotonic(), self.changed_elsewhere.lock());
        recent.retain(|_, time| now < *time + REPEAT_TIME);
        recent.extend(changed.into_iter().map(|name| (name, now)));
    }
}
