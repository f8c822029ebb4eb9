//! A node's TLS configuration: its options, the files that they name, and the checked result.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use rustls::client::Resumption;
use rustls::pki_types::{ServerName, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::server::danger::ClientCertVerifier as _;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, ServerConfig, SupportedProtocolVersion};

use crate::Disk;
use crate::tls::failure::certificate_problem;
use crate::tls::pem::{FileError, PemFile, Summary};
use crate::tls::verifier::{Authorities, Verifier, complete_chain};

/// Whether something is used: TLS on a port, or a client certificate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// Never.
    #[default]
    No,
    /// If the other end has it.
    Optional,
    /// Always.
    Yes,
}

/// The allowed protocol versions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Versions {
    /// TLS 1.2 and 1.3.
    #[default]
    Both,
    /// Only TLS 1.2.
    Tls12,
    /// Only TLS 1.3.
    Tls13,
}

impl Versions {
    fn list(self) -> Vec<&'static SupportedProtocolVersion> {
        match self {
            Versions::Both => vec![&TLS13, &TLS12],
            Versions::Tls12 => vec![&TLS12],
            Versions::Tls13 => vec![&TLS13],
        }
    }
}

/// The PEM files of a certificate chain and its private key. They may be the same file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyPairFiles {
    /// The certificate, followed by its intermediates.
    pub certificate: PathBuf,
    /// The private key.
    pub key: PathBuf,
}

impl KeyPairFiles {
    pub(super) fn read(&self, disk: &dyn Disk) -> Result<(PemFile, PemFile), FileError> {
        Ok((PemFile::read(disk, &self.certificate)?, PemFile::read(disk, &self.key)?))
    }
}

/// A node's TLS options.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ContextOptions {
    /// The certificate that the node presents.
    pub server: KeyPairFiles,
    /// The certificate that it presents when it connects to other nodes, if that differs.
    pub client: Option<KeyPairFiles>,
    /// The CAs of clients and other nodes.
    pub ca: Option<PathBuf>,
    /// Whether clients must present a certificate.
    pub client_auth: Mode,
    /// The allowed protocol versions.
    pub versions: Versions,
    /// Whether connections between nodes use TLS.
    pub has_peers: bool,
    /// The name that the certificates of all nodes must contain.
    pub peer_name: Option<String>,
}

/// The contents of a node's files at one moment.
#[derive(Clone, PartialEq, Eq)]
pub struct CertificateFiles {
    options: ContextOptions,
    server: (PemFile, PemFile),
    client: Option<(PemFile, PemFile)>,
    ca: Option<PemFile>,
}

/// A certificate that a node uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// `server`, `client` or `ca`.
    pub role: &'static str,
    /// The file that contains it.
    pub path: PathBuf,
    /// Its subject.
    pub subject: String,
    /// The start of its validity, in seconds since the Unix epoch.
    pub not_before: i64,
    /// The end of its validity, in seconds since the Unix epoch.
    pub not_after: i64,
}

/// A checked configuration, ready for handshakes.
pub struct Context {
    pub(super) clients: Arc<ServerConfig>,
    pub(super) http: Arc<ServerConfig>,
    pub(super) peers: Option<(Arc<ServerConfig>, Arc<ClientConfig>)>,
    pub(super) certificates: Vec<Certificate>,
}

impl CertificateFiles {
    /// Reads the files that `options` name.
    ///
    /// # Errors
    /// Fails if one is unreadable or too large.
    pub fn read(disk: &dyn Disk, options: &ContextOptions) -> Result<CertificateFiles, FileError> {
        Ok(CertificateFiles {
            options: options.clone(),
            server: options.server.read(disk)?,
            client: options.client.as_ref().map(|files| files.read(disk)).transpose()?,
            ca: options.ca.as_ref().map(|path| PemFile::read(disk, path)).transpose()?,
        })
    }

    /// Checks the files and builds the configuration.
    ///
    /// # Errors
    /// Fails if a file is malformed, a certificate is not valid now, a key does not match, or other nodes with the same
    /// configuration would refuse this one.
    pub fn check(&self) -> Result<Context, FileError> {
        let ContextOptions { client_auth, versions, has_peers, .. } = self.options;
        let server = self.server.0.with_key(&self.server.1)?;
        let client = self.client.as_ref().map(|(chain, key)| chain.with_key(key)).transpose()?;
        let authorities = self.ca.as_ref().map(Authorities::parse).transpose()?;
        if authorities.is_none() && (has_peers || client_auth != Mode::No) {
            return Err(self.server.0.error("a CA file is required to verify clients or other nodes"));
        }
        let server = complete_chain(server, authorities.as_deref());
        let client = client.map(|pair| complete_chain(pair, authorities.as_deref()));
        let clients = Verifier::new(authorities.clone(), Vec::new(), client_auth == Mode::Yes);
        let peers = if has_peers {
            let client = client.unwrap_or_else(|| Arc::clone(&server));
            let verifier = self.peer_verifier(authorities, &server, &client)?;
            let accepting = server_config(versions, &server, Some(Arc::clone(&verifier)));
            Some((accepting, client_config(versions, Some(client), verifier)))
        } else {
            None
        };
        Ok(Context {
            clients: server_config(versions, &server, (client_auth != Mode::No).then_some(clients)),
            http: server_config(versions, &server, None),
            peers,
            certificates: self.certificates()?,
        })
    }

    /// Returns the verifier for other nodes, provided that it accepts this node's own certificates.
    fn peer_verifier(
        &self,
        authorities: Option<Arc<Authorities>>,
        server: &CertifiedKey,
        client: &CertifiedKey,
    ) -> Result<Arc<Verifier>, FileError> {
        let name = self.options.peer_name.as_ref().map(|name| {
            ServerName::try_from(name.clone()).map_err(|_| self.server.0.error(format!("{name:?} is not a DNS name")))
        });
        let (verifier, now) = (Verifier::new(authorities, Vec::from_iter(name.transpose()?), true), UnixTime::now());
        let refused = |file: &PemFile, error| {
            let why = match error {
                rustls::Error::InvalidCertificate(error) => certificate_problem(&error),
                other => format!("is invalid: {other}"),
            };
            let ca = self.options.ca.clone().unwrap_or_default();
            file.error(format!("other nodes would refuse this certificate: it {why} (CA file: {})", ca.display()))
        };
        verifier
            .verify_server(&server.cert[0], &server.cert[1..], now)
            .map_err(|error| refused(&self.server.0, error))?;
        let (file, _) = self.client.as_ref().unwrap_or(&self.server);
        verifier.verify_client_cert(&client.cert[0], &client.cert[1..], now).map_err(|error| refused(file, error))?;
        Ok(verifier)
    }

    /// Lists the certificates. Of several with the same subject in one file, only the one that expires last matters.
    fn certificates(&self) -> Result<Vec<Certificate>, FileError> {
        let client = self.client.as_ref().map(|(chain, _)| chain);
        let mut all = Vec::new();
        for (role, file) in [("server", Some(&self.server.0)), ("client", client), ("ca", self.ca.as_ref())] {
            let Some(file) = file else { continue };
            let mut indexes = BTreeMap::new();
            for (_, Summary { subject, not_before, not_after, .. }) in file.certificates()? {
                let index = *indexes.entry(subject.clone()).or_insert(all.len());
                let certificate = Certificate { role, path: file.path().to_owned(), subject, not_before, not_after };
                match all.get_mut(index) {
                    None => all.push(certificate),
                    Some(known) if known.not_after < not_after => *known = certificate,
                    Some(_) => {}
                }
            }
        }
        Ok(all)
    }
}

fn server_config(versions: Versions, pair: &Arc<CertifiedKey>, clients: Option<Arc<Verifier>>) -> Arc<ServerConfig> {
    let builder = ServerConfig::builder_with_provider(Arc::new(crate::tls::provider()));
    let builder = builder.with_protocol_versions(&versions.list()).expect("ring supports both versions");
    let builder = match clients {
        Some(verifier) => builder.with_client_cert_verifier(verifier),
        None => builder.with_no_client_auth(),
    };
    let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::clone(pair))));
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Arc::new(config)
}

pub(super) fn client_config(
    versions: Versions,
    pair: Option<Arc<CertifiedKey>>,
    verifier: Arc<Verifier>,
) -> Arc<ClientConfig> {
    let builder = ClientConfig::builder_with_provider(Arc::new(crate::tls::provider()));
    let builder = builder.with_protocol_versions(&versions.list()).expect("ring supports both versions");
    let builder = builder.dangerous().with_custom_certificate_verifier(verifier);
    let mut config = match pair {
        Some(pair) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(pair))),
        None => builder.with_no_client_auth(),
    };
    config.resumption = Resumption::disabled();
    Arc::new(config)
}
