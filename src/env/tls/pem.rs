//! Reads certificates and private keys from PEM files, and explains what is wrong with them.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use annulus_base::types::plain;
use rustls::InconsistentKeys;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::sign::CertifiedKey;
use x509_parser::prelude::{ASN1Time, X509Version, parse_x509_certificate};

use crate::tls::ecdsa::with_public_part;
use crate::{Disk, OpenMode};

/// The size limit of a file. A system's CA bundle has about 200 KB.
const MAX_FILE_BYTES: u64 = 4 << 20;

/// A certificate or key file that cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}: {what}", path.display())]
pub struct FileError {
    /// The file.
    pub path: PathBuf,
    /// A description of the problem.
    pub what: String,
}

/// The contents of a PEM file.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct PemFile {
    path: PathBuf,
    text: String,
}

/// The fields of a certificate that operators need.
pub(super) struct Summary {
    pub(super) subject: String,
    pub(super) issuer: String,
    /// The period of validity, in seconds since the Unix epoch.
    pub(super) not_before: i64,
    pub(super) not_after: i64,
    pub(super) is_version_3: bool,
    /// Whether it is marked as a CA.
    pub(super) is_ca: bool,
}

impl Summary {
    pub(super) fn parse(certificate: &CertificateDer<'_>) -> Option<Summary> {
        let (_, parsed) = parse_x509_certificate(certificate).ok()?;
        Some(Summary {
            subject: plain(&parsed.subject().to_string()).to_string(),
            issuer: plain(&parsed.issuer().to_string()).to_string(),
            not_before: parsed.validity().not_before.timestamp(),
            not_after: parsed.validity().not_after.timestamp(),
            is_version_3: parsed.version() == X509Version::V3,
            is_ca: parsed.is_ca(),
        })
    }
}

impl PemFile {
    pub(super) fn read(disk: &dyn Disk, path: &Path) -> Result<PemFile, FileError> {
        let error = |what: String| FileError { path: path.to_owned(), what };
        let failed = |source: std::io::Error| error(format!("cannot read the file: {}", source.kind()));
        let file = disk.open(path, OpenMode::Read).map_err(failed)?;
        let length = file.len().map_err(failed)?;
        if length > MAX_FILE_BYTES {
            return Err(error(format!("the file is too large: {length} bytes, limit {MAX_FILE_BYTES}")));
        }
        let mut bytes = vec![0; length as usize];
        file.read_at(&mut bytes, 0).map_err(failed)?;
        // Files that were joined with `cat` may have a byte order mark in the middle, or lack a newline there.
        let text = String::from_utf8_lossy(&bytes).replace('\u{feff}', "").replace("----------", "-----\n-----");
        Ok(PemFile { path: path.to_owned(), text })
    }

    pub(super) fn error(&self, what: impl fmt::Display) -> FileError {
        FileError { path: self.path.clone(), what: what.to_string() }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    fn error_without(&self, wanted: &str) -> FileError {
        if self.text.trim().is_empty() {
            self.error("the file is empty")
        } else if self.text.contains('\0') || self.text.contains(char::REPLACEMENT_CHARACTER) {
            self.error(format!(
                "no PEM {wanted} found: the file is binary (DER, PKCS #12) or UTF-16; convert it to PEM"
            ))
        } else {
            self.error(format!("no PEM {wanted} found in the file"))
        }
    }

    /// Returns the file's certificates; there is at least one.
    pub(super) fn certificates(&self) -> Result<Vec<(CertificateDer<'static>, Summary)>, FileError> {
        let parsed = CertificateDer::pem_slice_iter(self.text.as_bytes()).enumerate().map(|(index, certificate)| {
            let parsed = certificate.ok().and_then(|der| Summary::parse(&der).map(|summary| (der, summary)));
            parsed.ok_or_else(|| self.error(format!("certificate number {} is damaged or incomplete", index + 1)))
        });
        let all = parsed.collect::<Result<Vec<_>, _>>()?;
        if all.is_empty() { Err(self.error_without("certificate")) } else { Ok(all) }
    }

    fn private_key(&self) -> Result<PrivateKeyDer<'static>, FileError> {
        if self.text.contains("BEGIN ENCRYPTED PRIVATE KEY") || self.text.contains("Proc-Type: 4,ENCRYPTED") {
            return Err(self.error("the key is encrypted; decrypt it with: openssl pkey -in FILE -out NEW"));
        }
        PrivateKeyDer::from_pem_slice(self.text.as_bytes()).map_err(|error| match error {
            rustls::pki_types::pem::Error::NoItemsFound => self.error_without("private key"),
            _ => self.error("the private key is damaged or incomplete"),
        })
    }

    /// Pairs this certificate chain with `key`, if they match and the first certificate is valid now.
    pub(super) fn with_key(&self, key: &PemFile) -> Result<Arc<CertifiedKey>, FileError> {
        let (chain, summaries): (Vec<_>, Vec<_>) = self.certificates()?.into_iter().unzip();
        let Summary { subject, not_before, not_after, is_version_3, .. } = &summaries[0];
        let now = UnixTime::now().as_secs() as i64;
        if now > *not_after {
            return Err(self.error(format!("the certificate \"{subject}\" expired on {}", format_time(*not_after))));
        }
        if now < *not_before {
            let start = format_time(*not_before);
            return Err(self.error(format!("the certificate \"{subject}\" is not valid before {start}")));
        }
        if !is_version_3 {
            return Err(self.error(format!(
                "the certificate \"{subject}\" is not X.509 version 3; issue it with a subjectAltName extension"
            )));
        }
        let load = |der: PrivateKeyDer<'static>| crate::tls::provider().key_provider.load_private_key(der).ok();
        let der = key.private_key()?;
        let signer = load(der.clone_key()).or_else(|| load(with_public_part(&der)?)).ok_or_else(|| {
            key.error(
                "unsupported private key; use RSA with 2048 to 4096 bits, ECDSA P-256 or P-384, or Ed25519. Convert a key \
                 with explicit curve parameters with: openssl ec -param_enc named_curve -in FILE -out NEW",
            )
        })?;
        let pair = CertifiedKey::new(chain, signer);
        match pair.keys_match() {
            Ok(()) => Ok(Arc::new(pair)),
            Err(rustls::Error::InconsistentKeys(InconsistentKeys::KeyMismatch)) => Err(key.error(format!(
                "the key does not match the certificate \"{subject}\", the first in {}",
                self.path.display()
            ))),
            Err(error) => Err(self.error(format!("the certificate \"{subject}\" cannot be used: {error}"))),
        }
    }
}

/// Formats seconds since the Unix epoch as a date and time.
#[must_use]
pub fn format_time(seconds: i64) -> String {
    let Ok(time) = ASN1Time::from_timestamp(seconds).map(|time| time.to_datetime()) else {
        return format!("Unix time {seconds}");
    };
    format!("{} {:02}:{:02}:{:02} UTC", time.date(), time.hour(), time.minute(), time.second())
}
