//! Keeps a node's certificates current: follows their files and `CONFIG SET`, and warns before they expire.

use std::sync::Arc;

use annulus_env::Disk;
use annulus_env::tls::{Certificate, CertificateFiles, Context, ContextOptions, Endpoint, FileError, format_time};
use parking_lot::Mutex;

use crate::security::reload::Reloader;

/// A certificate causes a warning in its last 14 days, or in the last quarter of its validity if that is shorter.
const WARNING_SECONDS: i64 = 14 * 86_400;

/// The certificates of a node that uses TLS.
pub(super) struct Certificates {
    pub(super) endpoint: Arc<Endpoint>,
    options: Mutex<ContextOptions>,
    pub(super) reloader: Mutex<Reloader<CertificateFiles>>,
}

/// Files that have been checked, but are not in use yet.
pub(super) struct Loaded {
    options: ContextOptions,
    files: CertificateFiles,
    context: Context,
}

impl Loaded {
    pub(super) fn read(disk: &dyn Disk, options: ContextOptions) -> Result<Loaded, FileError> {
        let files = CertificateFiles::read(disk, &options)?;
        Ok(Loaded { context: files.check()?, options, files })
    }
}

impl Certificates {
    pub(super) fn new(Loaded { options, files, context }: Loaded) -> Self {
        let reloader = Mutex::new(Reloader::new("TLS certificates", files));
        Certificates { endpoint: Arc::new(Endpoint::new(context)), options: Mutex::new(options), reloader }
    }

    pub(super) fn replace(&self, Loaded { options, files, context }: Loaded) {
        *self.options.lock() = options;
        let mut reloader = self.reloader.lock();
        self.endpoint.replace(context);
        reloader.set_in_use(files);
    }

    /// Reads and checks the files, without using them.
    pub(super) fn reread(&self, disk: &dyn Disk) -> Result<Loaded, FileError> {
        let options = self.options.lock().clone();
        Loaded::read(disk, options)
    }

    pub(super) fn uses(&self, loaded: &Loaded) -> bool {
        self.reloader.lock().is_in_use(&loaded.files)
    }

    /// Reads the files again. If the options change meanwhile, the result is ignored, because the next read will differ.
    pub(super) fn poll(&self, disk: &dyn Disk) {
        let options = self.options.lock().clone();
        let read = CertificateFiles::read(disk, &options).map_err(|error| error.to_string());
        self.reloader.lock().observe(read, |files| {
            files.check().map(|context| self.endpoint.replace(context)).map_err(|error| error.to_string())
        });
    }
}

/// Returns a warning if `certificate` has expired or will soon. `now` is in seconds since the Unix epoch.
pub(super) fn expiry_warning(certificate: &Certificate, now: i64) -> Option<String> {
    let Certificate { role, path, subject, not_before, not_after } = certificate;
    let is_stale_ca = *role == "ca" && now > *not_after;
    let is_due = not_after - now < WARNING_SECONDS.min((not_after - not_before) / 4);
    let verb = if now > *not_after { "expired" } else { "expires" };
    let remedy = if is_stale_ca { "replace or remove it" } else { "renew it" };
    is_due.then(|| {
        format!("the certificate \"{subject}\" in {} {verb} on {}: {remedy}", path.display(), format_time(*not_after))
    })
}

#[cfg(test)]
mod tests {
    use annulus_env::tls::Certificate;

    use super::expiry_warning;

    #[test]
    fn warning_starts_later_for_short_lived_certificates() {
        const DAY: i64 = 86_400;
        let warning = |days: i64, today: i64| {
            let (path, subject) = ("a.crt".into(), "CN=a".to_owned());
            expiry_warning(
                &Certificate { role: "server", path, subject, not_before: 0, not_after: days * DAY },
                today * DAY,
            )
        };
        assert_eq!([warning(90, 75), warning(8, 5)], [None, None]);
        assert_eq!(
            warning(8, 7).unwrap(),
            "the certificate \"CN=a\" in a.crt expires on 1970-01-09 00:00:00 UTC: renew it"
        );
        assert!(warning(90, 77).unwrap().contains("expires") && warning(90, 91).unwrap().contains("expired"));
    }
}
