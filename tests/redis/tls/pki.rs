//! A CA in a temporary directory, and a TLS client.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, date_time_ymd};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use tempfile::TempDir;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A directory with `ca.crt`, and with certificates for `localhost` in `node.crt` and `app.crt`.
pub(crate) struct Pki {
    directory: TempDir,
    issuer: Issuer<'static, KeyPair>,
}

impl Pki {
    pub(crate) fn new(name: &str) -> Pki {
        let (mut params, key) = (CertificateParams::default(), KeyPair::generate().expect("randomness"));
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let certificate = params.self_signed(&key).expect("valid parameters").pem();
        let pki =
            Pki { directory: tempfile::tempdir().expect("a temporary directory"), issuer: Issuer::new(params, key) };
        pki.write("ca.crt", &certificate);
        for name in ["node", "app"] {
            pki.issue(name, 3000);
        }
        pki
    }

    pub(super) fn path(&self, name: &str) -> String {
        self.directory.path().join(name).display().to_string()
    }

    pub(super) fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.path(name)).expect("the test wrote it")
    }

    pub(super) fn write(&self, name: &str, text: &str) {
        std::fs::write(self.path(name), text).expect("room for a file");
    }

    /// Writes `NAME.crt` and `NAME.key`, valid until the start of `year`.
    pub(super) fn issue(&self, name: &str, year: i32) {
        let (mut params, key) = (
            CertificateParams::new(["localhost".to_owned()]).expect("a valid name"),
            KeyPair::generate().expect("randomness"),
        );
        params.distinguished_name.push(DnType::CommonName, name);
        params.not_after = date_time_ymd(year, 1, 1);
        self.write(&format!("{name}.crt"), &params.signed_by(&key, &self.issuer).expect("valid parameters").pem());
        self.write(&format!("{name}.key"), &key.serialize_pem());
    }

    /// Returns the flags of a node with the certificate `name`.
    pub(crate) fn flags(&self, name: &str) -> String {
        let [certificate, key, ca] =
            [&format!("{name}.crt"), &format!("{name}.key"), "ca.crt"].map(|file| self.path(file));
        format!("--tls-cert-file {certificate} --tls-key-file {key} --tls-ca-cert-file {ca}")
    }

    /// Returns a client that trusts this CA and presents the certificate `name`.
    pub(crate) fn client(&self, name: Option<&str>) -> Client {
        let certificate =
            |name: &str| CertificateDer::from_pem_file(self.path(&format!("{name}.crt"))).expect("a certificate");
        let mut roots = RootCertStore::empty();
        roots.add(certificate("ca")).expect("a CA");
        let builder = ClientConfig::builder_with_provider(Arc::new(annulus::env::tls::provider()));
        let builder =
            builder.with_safe_default_protocol_versions().expect("ring has them").with_root_certificates(roots);
        Client(Arc::new(match name {
            None => builder.with_no_client_auth(),
            Some(name) => {
                let key = PrivateKeyDer::from_pem_file(self.path(&format!("{name}.key"))).expect("a key");
                builder.with_client_auth_cert(vec![certificate(name)], key).expect("a matching key")
            }
        }))
    }
}

pub(crate) struct Client(Arc<ClientConfig>);

impl Client {
    pub(crate) fn connect(&self, port: u16) -> std::io::Result<StreamOwned<ClientConnection, TcpStream>> {
        let socket = TcpStream::connect(("127.0.0.1", port))?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        Ok(StreamOwned::new(
            ClientConnection::new(Arc::clone(&self.0), "localhost".try_into().expect("a valid name"))
                .expect("a valid configuration"),
            socket,
        ))
    }

    /// Sends `request` and returns all that arrives until the server closes the connection properly, or else the error.
    pub(super) fn exchange(&self, port: u16, request: &str) -> String {
        let mut reply = String::new();
        let exchanged = self.connect(port).and_then(|mut stream| {
            stream.write_all(request.as_bytes())?;
            stream.read_to_string(&mut reply)
        });
        exchanged.map_or_else(|error| format!("error: {error}"), |_| reply)
    }

    /// Returns the raw reply to one command on a new connection, or the error.
    pub(super) fn ask(&self, port: u16, line: &str) -> String {
        let reply = self.exchange(port, &format!("{line}\r\nQUIT\r\n"));
        reply.strip_suffix("+OK\r\n").unwrap_or(&reply).to_owned()
    }

    /// Returns the certificate that the server presents now.
    pub(super) fn server_certificate(&self, port: u16) -> CertificateDer<'static> {
        let mut stream = self.connect(port).expect("the server listens");
        stream.conn.complete_io(&mut stream.sock).expect("a handshake");
        stream.conn.peer_certificates().expect("the server has one")[0].clone()
    }
}

/// Waits until `look` returns a text that contains `wanted`.
#[track_caller]
pub(super) fn until(wanted: &str, mut look: impl FnMut() -> String) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let seen = look();
        if seen.contains(wanted) {
            return;
        }
        assert!(Instant::now() < deadline, "no {wanted:?} in {seen}");
        std::thread::sleep(Duration::from_millis(50));
    }
}
