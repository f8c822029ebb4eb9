//! The client's end of TLS connections, for command-line tools.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::ServerName;
use rustls::sign::CertifiedKey;
use tokio_rustls::TlsConnector;

use crate::tls::context::client_config;
use crate::tls::pem::PemFile;
use crate::tls::verifier::{Authorities, Verifier, complete_chain};
use crate::tls::{Failure, FailureKind, FileError, KeyPairFiles, PeekedStream, TlsStream, Versions};
use crate::{Disk, Stream};

/// Where Debian, Red Hat, SUSE and Alpine keep the system's CA bundle.
const SYSTEM_BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];
/// A server without TLS may wait silently for the rest of what it takes for a command.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(8);

/// How a client uses TLS.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConnectorOptions {
    /// The trusted CAs. `None` stands for the system's.
    pub ca: Option<PathBuf>,
    /// The client's certificate.
    pub certificate: Option<KeyPairFiles>,
    /// The name that the server's certificate must contain, instead of the dialled host.
    pub server_name: Option<String>,
    /// Names that are accepted besides the dialled host, if `server_name` is not set.
    pub other_names: Vec<String>,
    /// Whether every server certificate is accepted.
    pub is_insecure: bool,
}

/// Opens TLS connections.
pub struct Connector {
    options: ConnectorOptions,
    authorities: Option<Arc<Authorities>>,
    certificate: Option<Arc<CertifiedKey>>,
}

impl Connector {
    /// Reads and checks the files that `options` name.
    ///
    /// # Errors
    /// Names the file that cannot be used.
    pub fn load(disk: &dyn Disk, options: &ConnectorOptions) -> Result<Connector, FileError> {
        let authorities = match &options.ca {
            _ if options.is_insecure => None,
            Some(path) => Some(Authorities::parse(&PemFile::read(disk, path)?)?),
            None => Some(Authorities::parse(&system_bundle(disk)?)?),
        };
        let files = options.certificate.as_ref().map(|files| files.read(disk)).transpose()?;
        let certificate = files.map(|(chain, key)| chain.with_key(&key)).transpose()?;
        let certificate = certificate.map(|pair| complete_chain(pair, authorities.as_deref()));
        Ok(Connector { options: options.clone(), authorities, certificate })
    }

    /// Runs a handshake on `stream`, which is connected to `host`.
    ///
    /// # Errors
    /// Returns why it failed.
    pub async fn connect(&self, host: &str, stream: Box<dyn Stream>) -> Result<TlsStream, Failure> {
        let ConnectorOptions { server_name, other_names, .. } = &self.options;
        let wanted = server_name.as_deref().unwrap_or(host);
        let name = ServerName::try_from(wanted.to_owned())
            .map_err(|_| Failure::new(FailureKind::Protocol, &format!("{wanted:?} is not a valid server name")))?;
        let others = other_names.iter().filter(|_| server_name.is_none());
        let others = others.filter_map(|other| ServerName::try_from(other.clone()).ok());
        let verifier =
            Verifier::new(self.authorities.clone(), [name.clone()].into_iter().chain(others).collect(), true);
        let connector = TlsConnector::from(client_config(Versions::Both, self.certificate.clone(), verifier));
        let connecting = Box::pin(connector.connect(name, PeekedStream::new(stream)));
        match tokio::time::timeout(HANDSHAKE_TIMEOUT, connecting).await {
            Ok(Ok(stream)) => Ok(TlsStream::new(stream, None)),
            Ok(Err(error)) => Err(Failure::of_handshake(&error)),
            Err(_) => Err(Failure::new(FailureKind::Timeout, "no answer to the handshake; the port may not use TLS")),
        }
    }
}

fn system_bundle(disk: &dyn Disk) -> Result<PemFile, FileError> {
    let found = SYSTEM_BUNDLES.iter().find_map(|path| PemFile::read(disk, Path::new(path)).ok());
    found.ok_or_else(|| FileError {
        path: SYSTEM_BUNDLES[0].into(),
        what: "this system has no CA bundle; name a CA file".to_owned(),
    })
}
