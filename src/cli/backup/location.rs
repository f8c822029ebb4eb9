//! The place that holds backups: a directory, or a prefix in an S3 bucket.

use std::io::{Read as _, Seek as _, SeekFrom};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fmt, io};

use annulus_base::types::plain;
use annulus_env::Disk as _;
use annulus_env::os::OsDisk;
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{GetOptions, GetResultPayload, ObjectStore, ObjectStoreExt as _, PutMode, PutPayload};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::backup::error::{BackupError, Result};
use crate::backup::progress::warn;
#[cfg(feature = "s3")]
use crate::backup::s3;

pub(super) const MANIFESTS: &str = "backups";
pub(super) const DATA: &str = "data";
pub(super) const LEASES: &str = "running";
pub(super) const CHECKPOINTS: &str = "unfinished";
/// These two have a folder for each cluster.
pub(super) const STEPS: &str = "steps";
pub(super) const STEP_PARTS: &str = "step-parts";

/// How long a request is repeated after its first failure. The lease of a backup outlasts that.
const RETRY_TIME: Duration = Duration::from_secs(600);
/// The same if the service has never answered, which more likely means a wrong endpoint.
const FIRST_ANSWER_TIME: Duration = Duration::from_secs(60);
const MIN_RETRY_DELAY: Duration = Duration::from_millis(250);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(15);

/// A handle to a location.
#[derive(Clone)]
pub(super) struct Location {
    store: Arc<dyn ObjectStore>,
    /// The location as the user wrote it.
    text: Arc<str>,
    directory: Option<PathBuf>,
    bucket: Option<Arc<Bucket>>,
    stop_retrying: CancellationToken,
}

/// The state of a location in S3.
struct Bucket {
    /// A client that uploads with checksums. Object Lock requires them, but not every service accepts them.
    with_checksums: Arc<dyn ObjectStore>,
    needs_checksums: AtomicBool,
    has_answered: AtomicBool,
}

/// An object in a listing.
pub(super) struct Listed {
    pub(super) name: String,
    pub(super) bytes: u64,
    pub(super) modified_ms: u64,
}

/// Returns whether a relative path is more likely a mistyped URL or remote path, such as `s3:/bucket` or `host:/backups`.
fn resembles_url(path: &str) -> bool {
    let end = path.find(|character: char| !character.is_ascii_alphanumeric() && !"+-.@".contains(character));
    let (scheme, rest) = path.split_at(end.unwrap_or(path.len()));
    let is_s3 = scheme.eq_ignore_ascii_case("s3") && rest.starts_with([':', ';']);
    let is_known = ["s3", "gs", "http", "https"].iter().any(|known| scheme.eq_ignore_ascii_case(known));
    is_s3 || (is_known && rest.starts_with("//")) || (!scheme.is_empty() && rest.starts_with(":/"))
}

impl Location {
    /// Opens a location. A directory must exist.
    pub(super) fn open(text: &str) -> Result<Location> {
        match text.split_once("://") {
            Some(("s3", rest)) => {
                let bucket = Bucket {
                    with_checksums: s3::open(rest, true)?,
                    needs_checksums: AtomicBool::new(false),
                    has_answered: AtomicBool::new(false),
                };
                Ok(Location { bucket: Some(Arc::new(bucket)), ..Location::new(s3::open(rest, false)?, text) })
            }
            Some(_) => Err(BackupError::Refused(format!("{text} is neither a directory nor s3://BUCKET/PATH"))),
            None => {
                if resembles_url(text) {
                    warn(&format!(
                        "{text} is taken as a local directory. For a bucket, write s3://BUCKET/PATH; for this directory, \
                         write ./{text}"
                    ));
                }
                let unusable = |error: &dyn fmt::Display| BackupError::Refused(error.to_string());
                OsDisk.list(text.as_ref()).map_err(|error| unusable(&error))?;
                let store = LocalFileSystem::new_with_prefix(text).map_err(|error| unusable(&error))?;
                Ok(Location { directory: Some(text.into()), ..Location::new(Arc::new(store.with_fsync(true)), text) })
            }
        }
    }

    /// Opens a location for a new backup, and creates its directory if needed.
    pub(super) fn create(text: &str) -> Result<Location> {
        if !text.contains("://") {
            let path = std::path::Path::new(text);
            let missing = path.ancestors().take_while(|path| OsDisk.resolve(path).is_err()).count();
            OsDisk.make_dir(path).map_err(|error| BackupError::Refused(error.to_string()))?;
            path.ancestors().skip(1).take(missing).try_for_each(|parent| OsDisk.sync_dir(parent))?;
        }
        Location::open(text)
    }

    pub(super) fn new(store: Arc<dyn ObjectStore>, text: &str) -> Location {
        Location { store, text: text.into(), directory: None, bucket: None, stop_retrying: CancellationToken::new() }
    }

    /// Returns a handle that no longer waits for an outage to end once `stop` is cancelled.
    pub(super) fn retrying_until(&self, stop: &CancellationToken) -> Location {
        Location { stop_retrying: stop.clone(), ..self.clone() }
    }

    /// Repeats an idempotent request during an outage of S3. The client's own retries are left at a few seconds, because
    /// they miss some transient errors and reuse a signature that expires.
    async fn with_retry<T, F>(&self, request: impl Fn() -> F) -> object_store::Result<T>
    where
        F: Future<Output = object_store::Result<T>>,
    {
        let Some(bucket) = &self.bucket else { return Box::pin(request()).await };
        let mut failing_since = None;
        let mut delay = MIN_RETRY_DELAY;
        loop {
            let error = match Box::pin(request()).await {
                Ok(reply) => {
                    bucket.has_answered.store(true, Ordering::Relaxed);
                    return Ok(reply);
                }
                Err(error) => error,
            };
            let has_answered = bucket.has_answered.load(Ordering::Relaxed);
            let is_absent = !has_answered && s3::is_unanswered(&error);
            let limit = if is_absent { FIRST_ANSWER_TIME } else { RETRY_TIME };
            let left = limit.saturating_sub(failing_since.get_or_insert_with(Instant::now).elapsed());
            if left.is_zero() || !s3::is_transient(&error, has_answered) || self.stop_retrying.is_cancelled() {
                return Err(error);
            }
            if delay == MIN_RETRY_DELAY {
                let what = if is_absent {
                    "a minute, until the S3 service accepts a connection (check AWS_ENDPOINT_URL)".to_owned()
                } else {
                    format!("{} minutes", RETRY_TIME.as_secs() / 60)
                };
                warn(&format!("retrying for up to {what}: {}", describe(&error)));
            }
            self.stop_retrying.run_until_cancelled(sleep(delay.min(left))).await.ok_or(error)?;
            delay = MAX_RETRY_DELAY.min(2 * delay);
        }
    }

    /// Stores an object atomically and durably.
    pub(super) async fn put(&self, folder: &str, name: &str, bytes: Vec<u8>) -> Result<()> {
        let path = path(folder, name);
        let payload = PutPayload::from(bytes);
        let put = self.with_retry(|| self.upload(&path, payload.clone(), PutMode::Overwrite)).await;
        put.map_err(|error| self.failed("write", folder, name, &error))
    }

    /// Like [`Location::put`], unless the object exists. Returns whether it now has these bytes.
    pub(super) async fn put_new(&self, folder: &str, name: &str, bytes: Bytes) -> Result<bool> {
        // The object may be that of an attempt whose reply was lost.
        Ok(self.try_create(folder, name, bytes.clone()).await? || self.find(folder, name).await? == Some(bytes))
    }

    /// Returns `false` if the location refuses the object because it exists.
    pub(super) async fn try_create(&self, folder: &str, name: &str, bytes: Bytes) -> Result<bool> {
        let path = path(folder, name);
        match self.with_retry(|| self.upload(&path, bytes.clone().into(), PutMode::Create)).await {
            Ok(()) => Ok(true),
            Err(object_store::Error::AlreadyExists { .. }) => Ok(false),
            Err(error) => Err(self.failed("write", folder, name, &error)),
        }
    }

    async fn upload(&self, path: &Path, payload: PutPayload, mode: PutMode) -> object_store::Result<()> {
        let Some(bucket) = &self.bucket else { return self.store.put_opts(path, payload, mode.into()).await.map(drop) };
        if !bucket.needs_checksums.load(Ordering::Relaxed) {
            match self.store.put_opts(path, payload.clone(), mode.clone().into()).await {
                Err(error) if s3::needs_checksum(&error) => bucket.needs_checksums.store(true, Ordering::Relaxed),
                put => return put.map(drop),
            }
        }
        bucket.with_checksums.put_opts(path, payload, mode.into()).await.map(drop)
    }

    pub(super) async fn get(&self, folder: &str, name: &str) -> Result<Bytes> {
        self.find(folder, name).await?.ok_or_else(|| self.damaged(folder, name, "is missing"))
    }

    /// Returns an object, if it exists.
    pub(super) async fn find(&self, folder: &str, name: &str) -> Result<Option<Bytes>> {
        let path = &path(folder, name);
        match self.with_retry(move || async move { self.store.get(path).await?.bytes().await }).await {
            Ok(bytes) => Ok(Some(bytes)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.failed("read", folder, name, &error)),
        }
    }

    /// Reads exactly these bytes of a data object.
    pub(super) async fn get_range(&self, name: &str, range: Range<u64>) -> Result<Bytes> {
        let path = path(DATA, name);
        let read = self.with_retry(|| self.read_range(&path, range.clone())).await;
        let bytes = read.map_err(|error| self.read_failed(DATA, name, &error))?;
        let is_whole = bytes.len() as u64 == range.end - range.start;
        if is_whole { Ok(bytes) } else { Err(self.damaged(DATA, name, "is truncated")) }
    }

    /// Reads a file directly: `object_store` is built without optimisation, and would clear its buffer byte by byte.
    async fn read_range(&self, path: &Path, range: Range<u64>) -> object_store::Result<Bytes> {
        let mut found = self.store.get_opts(path, GetOptions::new().with_range(Some(range))).await?;
        let GetResultPayload::File(file, _) = &mut found.payload else { return found.bytes().await };
        let mut bytes = vec![0; (found.range.end - found.range.start) as usize];
        match file.seek(SeekFrom::Start(found.range.start)).and_then(|_| file.read_exact(&mut bytes)) {
            Ok(()) => Ok(bytes.into()),
            Err(error) => Err(object_store::Error::Generic { store: "LocalFileSystem", source: error.into() }),
        }
    }

    /// Deletes an object, if it exists.
    pub(super) async fn delete(&self, folder: &str, name: &str) -> Result<()> {
        let path = path(folder, name);
        match self.with_retry(|| self.store.delete(&path)).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.failed("delete", folder, name, &error)),
        }
    }

    /// Lists a folder, sorted by name.
    pub(super) async fn list(&self, folder: &str) -> Result<Vec<Listed>> {
        let prefix = Path::from(folder);
        let listing = self.with_retry(|| self.store.list_with_delimiter(Some(&prefix))).await;
        let objects = listing.map_err(|error| self.failed("list", folder, "", &error))?.objects;
        let mut listed: Vec<Listed> = objects
            .iter()
            .map(|object| Listed {
                name: object.location.filename().unwrap_or_default().to_owned(),
                bytes: object.size,
                modified_ms: u64::try_from(object.last_modified.timestamp_millis()).unwrap_or(0),
            })
            .collect();
        listed.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        Ok(listed)
    }

    /// Returns the sorted names in a folder that come after `name`. S3 lists only those.
    pub(super) async fn names_after(&self, folder: &str, name: &str) -> Result<Vec<String>> {
        let mut names = match self.files(folder)? {
            Some(files) => files,
            None => {
                let (prefix, offset) = (Path::from(folder), path(folder, name));
                let list = || self.store.list_with_offset(Some(&prefix), &offset).try_collect::<Vec<_>>();
                let objects = self.with_retry(list).await.map_err(|error| self.failed("list", folder, "", &error))?;
                objects.iter().filter_map(|object| object.location.filename()).map(str::to_owned).collect()
            }
        };
        names.retain(|found| found.as_str() > name && !found.contains('#'));
        names.sort_unstable();
        Ok(names)
    }

    /// Returns the sorted names of the folders in a folder that have any objects.
    pub(super) async fn folders(&self, folder: &str) -> Result<Vec<String>> {
        let prefix = Path::from(folder);
        let listing = self.with_retry(|| self.store.list_with_delimiter(Some(&prefix))).await;
        let mut names = Vec::new();
        for found in listing.map_err(|error| self.failed("list", folder, "", &error))?.common_prefixes {
            // A directory stays after its files are deleted.
            if self.files(found.as_ref())?.is_none_or(|files| !files.is_empty()) {
                names.extend(found.filename().map(str::to_owned));
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    /// Returns the names of a folder's files if the location is a directory. The store would also read their metadata.
    fn files(&self, folder: &str) -> io::Result<Option<Vec<String>>> {
        let Some(directory) = &self.directory else { return Ok(None) };
        match OsDisk.list(&directory.join(folder)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Some(Vec::new())),
            listed => listed.map(Some),
        }
    }

    /// Returns the files of a directory in which objects are being written, each with its object's name. A killed
    /// process leaves them behind, and the store neither lists nor deletes them.
    pub(super) fn staging_files(&self, folder: &str) -> io::Result<Vec<(String, PathBuf)>> {
        let (Some(directory), Some(files)) = (&self.directory, self.files(folder)?) else { return Ok(Vec::new()) };
        let folder = directory.join(folder);
        Ok(files.iter().filter_map(|file| Some((file.split_once('#')?.0.to_owned(), folder.join(file)))).collect())
    }

    /// Returns the error for an object that is not as it was written.
    pub(super) fn damaged(&self, folder: &str, name: &str, what: impl Into<String>) -> BackupError {
        BackupError::Damaged { object: self.full_name(folder, name), what: what.into() }
    }

    fn read_failed(&self, folder: &str, name: &str, error: &object_store::Error) -> BackupError {
        match error {
            object_store::Error::NotFound { .. } => self.damaged(folder, name, "is missing"),
            error => self.failed("read", folder, name, error),
        }
    }

    fn failed(&self, action: &str, folder: &str, name: &str, error: &object_store::Error) -> BackupError {
        BackupError::Failed(format!("cannot {action} {}: {}", self.full_name(folder, name), describe(error)))
    }

    fn full_name(&self, folder: &str, name: &str) -> String {
        format!("{}/{folder}/{}", self.text.trim_end_matches('/'), plain(name))
    }
}

impl fmt::Display for Location {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.text)
    }
}

fn describe(error: &object_store::Error) -> String {
    // An HTTP client names the cause, such as a refused connection, only in its innermost error.
    let cause = std::iter::successors(Some(error as &dyn std::error::Error), |error| error.source()).last();
    let (mut why, cause) = (error.to_string(), cause.map(ToString::to_string).unwrap_or_default());
    if !why.contains(&cause) {
        why = format!("{why}: {cause}");
    }
    plain(&why).into_owned()
}

fn path(folder: &str, name: &str) -> Path {
    folder.split('/').chain([name]).collect()
}

#[cfg(not(feature = "s3"))]
mod s3 {
    use std::sync::Arc;

    use object_store::{Error, ObjectStore};

    use crate::backup::error::{BackupError, Result};

    pub(super) fn open(place: &str, _sends_checksums: bool) -> Result<Arc<dyn ObjectStore>> {
        Err(BackupError::Refused(format!(
            "cannot use s3://{place}: this binary was built without S3 support; build it with `--features s3`"
        )))
    }

    pub(super) fn is_transient(_: &Error, _has_answered: bool) -> bool {
        false
    }

    pub(super) fn is_unanswered(_: &Error) -> bool {
        false
    }

    pub(super) fn needs_checksum(_: &Error) -> bool {
        false
    }
}

#[cfg(test)]
#[cfg(feature = "s3")]
mod tests {
    use std::io;
    use std::sync::Arc;
    use std::sync::atomic::AtomicBool;

    use object_store::client::{HttpError, HttpErrorKind};
    use object_store::memory::InMemory;
    use tokio::time::Instant;

    use super::{Bucket, Location};

    async fn refuse() -> object_store::Result<()> {
        let error = HttpError::new(HttpErrorKind::Connect, io::Error::from(io::ErrorKind::ConnectionRefused));
        Err(object_store::Error::Generic { store: "S3", source: Box::new(error) })
    }

    #[tokio::test(start_paused = true)]
    async fn service_that_has_never_answered_gets_a_minute() {
        for (has_answered, seconds) in [(false, 60), (true, 600)] {
            let bucket = Bucket {
                with_checksums: Arc::new(InMemory::new()),
                needs_checksums: AtomicBool::new(false),
                has_answered: AtomicBool::new(has_answered),
            };
            let location =
                Location { bucket: Some(Arc::new(bucket)), ..Location::new(Arc::new(InMemory::new()), "s3") };
            let begun = Instant::now();
            assert!(location.with_retry(refuse).await.is_err());
            assert_eq!(begun.elapsed().as_secs(), seconds);
        }
    }
}
