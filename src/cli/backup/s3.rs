//! The S3 client: its settings, and what its errors mean.

use std::error::Error;
use std::sync::Arc;
use std::{fmt, io};

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::client::{HttpError, HttpErrorKind};
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ClientConfigKey, ObjectStore, RetryError};

use crate::backup::error::{BackupError, Result};

/// Error codes that are transient whatever their HTTP status is.
const TRANSIENT_CODES: [&str; 6] =
    ["IncompleteBody", "InternalError", "OperationAborted", "RequestTimeout", "ServiceUnavailable", "SlowDown"];

/// Opens `BUCKET/PATH` with the settings in the `AWS_*` variables.
pub(super) fn open(place: &str, sends_checksums: bool) -> Result<Arc<dyn ObjectStore>> {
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
    if sends_checksums {
        builder = builder.with_checksum_algorithm(Checksum::SHA256);
    }
    Ok(Arc::new(PrefixStore::new(builder.build().map_err(|error| invalid(&error))?, prefix)))
}

/// Whether the same request may succeed later. Until the service has answered once, an unknown host, a bad certificate or
/// a timeout more likely means a wrong endpoint or missing credentials.
pub(super) fn is_transient(error: &object_store::Error, has_answered: bool) -> bool {
    if let Some(http) = find_cause::<HttpError>(error) {
        return is_refused_or_closed(error, http) || (has_answered && http.kind() != HttpErrorKind::InvalidRequest);
    }
    // The second form is that of a key in the reply to DeleteObjects, whose error type is private.
    let text = error.to_string();
    let has_code = |code: &str| text.contains(&format!("<Code>{code}<")) || text.contains(&format!("(code: {code})"));
    matches!(status(error), Some(408 | 429 | 500 | 502..=599)) || TRANSIENT_CODES.into_iter().any(has_code)
}

/// Whether the request has failed without a reply.
pub(super) fn is_unanswered(error: &object_store::Error) -> bool {
    find_cause::<HttpError>(error).is_some()
}

/// Whether the host was reached but did not keep the connection, as while the service restarts.
fn is_refused_or_closed(error: &object_store::Error, http: &HttpError) -> bool {
    use io::ErrorKind::{ConnectionRefused, ConnectionReset, UnexpectedEof};
    // The error of a TLS handshake is wrapped in another.
    let kind = find_cause::<io::Error>(error)
        .map(|outer| outer.get_ref().and_then(|inner| inner.downcast_ref::<io::Error>()).unwrap_or(outer).kind());
    matches!(http.kind(), HttpErrorKind::Request | HttpErrorKind::Interrupted)
        || matches!(kind, Some(ConnectionRefused | ConnectionReset | UnexpectedEof))
}

/// Whether an upload was refused for having no checksum, as it is in a bucket with Object Lock.
pub(super) fn needs_checksum(error: &object_store::Error) -> bool {
    let body = find_cause::<RetryError>(error).and_then(RetryError::body).unwrap_or_default().to_ascii_lowercase();
    status(error) == Some(400) && (body.contains("md5") || body.contains("checksum"))
}

fn status(error: &object_store::Error) -> Option<u16> {
    Some(find_cause::<RetryError>(error)?.status()?.as_u16())
}

fn find_cause<T: Error + 'static>(error: &object_store::Error) -> Option<&T> {
    std::iter::successors(error.source(), |&cause| cause.source()).find_map(|cause| cause.downcast_ref::<T>())
}
