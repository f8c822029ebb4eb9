//! The place that holds backups: a directory, or a prefix in an S3 bucket.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::{fmt, io};

use annulus_base::types::plain;
use annulus_env::Disk as _;
use annulus_env::os::OsDisk;
use bytes::Bytes;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt as _};

use crate::cli::backup::error::{BackupError, Result};

pub(super) const MANIFESTS: &str = "backups";
pub(super) const DATA: &str = "data";
pub(super) const LEASES: &str = "running";

/// A handle to a location.
#[derive(Clone)]
pub(super) struct Location {
    store: Arc<dyn ObjectStore>,
    /// The location as the user wrote it.
    text: Arc<str>,
    directory: Option<PathBuf>,
}

/// An object in a listing.
pub(super) struct Listed {
    pub(super) name: String,
    pub(super) bytes: u64,
    pub(super) modified_ms: u64,
}

impl Location {
    /// Opens a location. A directory must exist.
    pub(super) fn open(text: &str) -> Result<Location> {
        match text.split_once("://") {
            Some(("s3", rest)) => Ok(Location::new(open_s3(rest)?, text)),
            Some(_) => Err(BackupError::Refused(format!("{text} is neither a directory nor s3://BUCKET/PATH"))),
            None => {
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
        Location { store, text: text.into(), directory: None }
    }

    /// Stores an object atomically and durably.
    pub(super) async fn put(&self, folder: &str, name: &str, bytes: Vec<u8>) -> Result<()> {
        let put = self.store.put(&path(folder, name), bytes.into()).await;
        put.map(drop).map_err(|error| self.failed("write", folder, name, &error))
    }

    pub(super) async fn get(&self, folder: &str, name: &str) -> Result<Bytes> {
        let read = async { self.store.get(&path(folder, name)).await?.bytes().await };
        read.await.map_err(|error| self.read_failed(folder, name, &error))
    }

    /// Reads exactly these bytes of a data object.
    pub(super) async fn get_range(&self, name: &str, range: Range<u64>) -> Result<Bytes> {
        let read = self.store.get_range(&path(DATA, name), range.clone()).await;
        let bytes = read.map_err(|error| self.read_failed(DATA, name, &error))?;
        let is_whole = bytes.len() as u64 == range.end - range.start;
        if is_whole { Ok(bytes) } else { Err(self.damaged(DATA, name, "is truncated")) }
    }

    /// Deletes an object, if it exists.
    pub(super) async fn delete(&self, folder: &str, name: &str) -> Result<()> {
        match self.store.delete(&path(folder, name)).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.failed("delete", folder, name, &error)),
        }
    }

    /// Lists a folder, sorted by name.
    pub(super) async fn list(&self, folder: &str) -> Result<Vec<Listed>> {
        let listing = self.store.list_with_delimiter(Some(&Path::from(folder))).await;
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

    /// Returns the files of a directory in which data objects are being written, each with its object's name. A killed
    /// process leaves them behind, and the store neither lists nor deletes them.
    pub(super) fn staging_files(&self) -> io::Result<Vec<(String, PathBuf)>> {
        let Some(folder) = self.directory.as_ref().map(|directory| directory.join(DATA)) else { return Ok(Vec::new()) };
        let files = match OsDisk.list(&folder) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            listed => listed?,
        };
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
        // An HTTP client names the cause, such as a refused connection, only in its innermost error.
        let cause = std::iter::successors(Some(error as &dyn std::error::Error), |error| error.source()).last();
        let (mut why, cause) = (error.to_string(), cause.map(ToString::to_string).unwrap_or_default());
        if !why.contains(&cause) {
            why = format!("{why}: {cause}");
        }
        BackupError::Failed(format!("cannot {action} {}: {}", self.full_name(folder, name), plain(&why)))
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

fn path(folder: &str, name: &str) -> Path {
    Path::from_iter([folder, name])
}

/// Opens `BUCKET/PATH` with the settings in the `AWS_*` variables.
#[cfg(feature = "s3")]
fn open_s3(place: &str) -> Result<Arc<dyn ObjectStore>> {
    use object_store::ClientConfigKey;
    use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
    use object_store::prefix::PrefixStore;

    let invalid = |why: &dyn fmt::Display| BackupError::Refused(format!("cannot use s3://{place}: {why}"));
    let (bucket, prefix) = place.split_once('/').unwrap_or((place, ""));
    if bucket.is_empty() || !bucket.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte)) {
        return Err(invalid(&"expected s3://BUCKET/PATH, with letters, digits, dots and hyphens in the bucket's name"));
    }
    let prefix = Path::parse(prefix).map_err(|error| invalid(&error))?;
    let mut builder = AmazonS3Builder::from_env().with_bucket_name(bucket);
    let endpoint = [AmazonS3ConfigKey::S3Endpoint, AmazonS3ConfigKey::Endpoint];
    if let Some(endpoint) = endpoint.iter().find_map(|key| builder.get_config_value(key)) {
        let is_url = reqwest::Url::parse(&endpoint).is_ok_and(|url| matches!(url.scheme(), "http" | "https"));
        if !is_url {
            return Err(invalid(&"AWS_ENDPOINT_URL must be a URL that starts with https:// or http://"));
        }
        builder = builder.with_allow_http(endpoint.starts_with("http://"));
    }
    // The default of 30 seconds is too short for parallel uploads on a slow line.
    if std::env::var_os("AWS_TIMEOUT").is_none() {
        builder = builder.with_config(AmazonS3ConfigKey::Client(ClientConfigKey::Timeout), "3m");
    }
    // This fails only if a provider is installed already.
    drop(annulus_env::tls::provider().install_default());
    Ok(Arc::new(PrefixStore::new(builder.build().map_err(|error| invalid(&error))?, prefix)))
}

#[cfg(not(feature = "s3"))]
fn open_s3(place: &str) -> Result<Arc<dyn ObjectStore>> {
    Err(BackupError::Refused(format!(
        "cannot use s3://{place}: this binary was built without S3 support; build it with `--features s3`"
    )))
}
