//! Tests of loading certificates, and of handshakes over in-memory pipes.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, date_time_ymd,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::sign::CertifiedKey;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

use crate::sim::SimMachine;
use crate::tls::context::client_config;
use crate::tls::verifier::Verifier;
use crate::tls::{
    CertificateFiles, Connector, ConnectorOptions, ContextOptions, Endpoint, Failure, FailureKind, KeyPairFiles, Mode,
    PeekedStream, Service, TlsStream, Versions,
};
use crate::{Env, OpenMode};

/// A disk with the CA `/tls/ca.crt`.
struct Pki {
    env: Env,
    issuer: Issuer<'static, KeyPair>,
}

fn params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::new([name.to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

fn authority(name: &str) -> (String, String, Issuer<'static, KeyPair>) {
    let (mut params, key) = (params(name), KeyPair::generate().unwrap());
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    (params.self_signed(&key).unwrap().pem(), key.serialize_pem(), Issuer::new(params, key))
}

impl Pki {
    fn new() -> Pki {
        let (certificate, _, issuer) = authority("ca");
        let pki = Pki { env: SimMachine::new(1).env(), issuer };
        pki.env.disk.make_dir(Path::new("/tls")).unwrap();
        pki.write("ca.crt", certificate.as_bytes());
        pki
    }

    fn write(&self, name: &str, bytes: &[u8]) -> PathBuf {
        let path = Path::new("/tls").join(name);
        drop(self.env.disk.remove(&path));
        self.env.disk.open(&path, OpenMode::CreateNew).unwrap().write_at(bytes, 0).unwrap();
        path
    }

    fn sign(&self, name: &str, change: fn(&mut CertificateParams)) -> (String, String) {
        let (mut params, key) = (params(name), KeyPair::generate().unwrap());
        change(&mut params);
        (params.signed_by(&key, &self.issuer).unwrap().pem(), key.serialize_pem())
    }

    fn save(&self, name: &str, (certificate, key): (String, String)) -> KeyPairFiles {
        KeyPairFiles {
            certificate: self.write(&format!("{name}.crt"), certificate.as_bytes()),
            key: self.write(&format!("{name}.key"), key.as_bytes()),
        }
    }

    fn issue(&self, name: &str, change: fn(&mut CertificateParams)) -> KeyPairFiles {
        self.save(name, self.sign(name, change))
    }

    fn load(&self, options: &ContextOptions) -> Result<Endpoint, String> {
        let context = CertificateFiles::read(&*self.env.disk, options).and_then(|files| files.check());
        context.map(Endpoint::new).map_err(|error| error.to_string())
    }

    fn node(&self) -> Endpoint {
        self.load(&options(self.issue("node", |_| ()))).unwrap()
    }
}

fn options(server: KeyPairFiles) -> ContextOptions {
    ContextOptions {
        server,
        ca: Some("/tls/ca.crt".into()),
        client_auth: Mode::Yes,
        has_peers: true,
        ..Default::default()
    }
}

fn expired(params: &mut CertificateParams) {
    params.not_after = date_time_ymd(2001, 2, 3);
}

fn early(params: &mut CertificateParams) {
    params.not_before = date_time_ymd(3001, 2, 3);
}

fn server_only(params: &mut CertificateParams) {
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
}

/// Connects and exchanges one byte. Returns the errors of the server and the client.
async fn meet(
    (server, service): (&Endpoint, Service),
    connect: impl AsyncFnOnce(PeekedStream) -> Result<TlsStream, Failure>,
) -> [String; 2] {
    let (ours, theirs) = duplex(64 << 10);
    let serving = async {
        let mut stream = server.accept(service, PeekedStream::new(Box::new(ours))).await?;
        stream.write_u8(7).await
    };
    let connecting = async { connect(PeekedStream::new(Box::new(theirs))).await?.read_u8().await.map(drop) };
    let (served, connected) = tokio::join!(serving, connecting);
    [served, connected].map(|result| result.err().map_or_else(String::new, |error| error.to_string()))
}

#[track_caller]
fn expect(errors: &[String; 2], expected: [&str; 2]) {
    let fits = |(error, part): (&String, &str)| error.contains(part) && error.is_empty() == part.is_empty();
    assert!(errors.iter().zip(expected).all(fits), "{errors:?} is not {expected:?}");
}

#[test]
fn unusable_files_are_named_with_the_reason() {
    let pki = Pki::new();
    let good = pki.issue("good", |_| ());
    let (certificate, key) = pki.sign("other", |_| ());
    let with_certificate = |bytes: &[u8]| KeyPairFiles { certificate: pki.write("bad.crt", bytes), ..good.clone() };
    let with_key = |bytes: &[u8]| KeyPairFiles { key: pki.write("bad.key", bytes), ..good.clone() };
    let check = |files, expected: &str| {
        let error = pki.load(&options(files)).err().unwrap();
        assert!(error.starts_with(expected), "{error}");
    };
    check(pki.issue("old", expired), "/tls/old.crt: the certificate \"CN=old\" expired on 2001-02-03 00:00:00 UTC");
    check(pki.issue("new", early), "/tls/new.crt: the certificate \"CN=new\" is not valid before 3001-02-03");
    check(
        with_key(key.as_bytes()),
        "/tls/bad.key: the key does not match the certificate \"CN=good\", the first in /tls/good.crt",
    );
    check(with_key(certificate.as_bytes()), "/tls/bad.key: no PEM private key found");
    check(with_key(&key.as_bytes()[..80]), "/tls/bad.key: the private key is damaged or incomplete");
    check(with_key(key.replace("PRIVATE", "ENCRYPTED PRIVATE").as_bytes()), "/tls/bad.key: the key is encrypted");
    check(with_certificate(b""), "/tls/bad.crt: the file is empty");
    check(with_certificate(b"\x30\x82\x01\xff\0"), "/tls/bad.crt: no PEM certificate found: the file is binary");
    check(with_certificate(&certificate.as_bytes()[..200]), "/tls/bad.crt: certificate number 1 is damaged");
    check(KeyPairFiles { key: "/tls/none".into(), ..good.clone() }, "/tls/none: cannot read the file");
    let refused = "other nodes would refuse this certificate: it";
    check(pki.issue("half", server_only), &format!("/tls/half.crt: {refused} lacks the extended key usage for client"));
    check(
        pki.save("foreign", Pki::new().sign("a", |_| ())),
        &format!("/tls/foreign.crt: {refused} is not signed by a trusted"),
    );
    let named = pki.load(&ContextOptions { peer_name: Some("db".into()), ..options(good.clone()) }).err().unwrap();
    assert!(named.contains("is not valid for the name db"), "{named}");
    assert!(pki.load(&ContextOptions { client: Some(good), ..options(pki.issue("half", server_only)) }).is_ok());
}

#[test]
fn files_load_as_editors_and_cat_save_them() {
    let pki = Pki::new();
    let (certificate, key) = pki.sign("node", |_| ());
    let both = format!("\u{feff}{}\u{feff}{}", key.trim_end(), certificate.trim_end()).replace('\n', "\r\n");
    let path = pki.write("both.pem", both.as_bytes());
    let endpoint = pki.load(&options(KeyPairFiles { certificate: path.clone(), key: path })).unwrap();
    let listed: Vec<_> = endpoint.certificates().into_iter().map(|found| (found.role, found.subject)).collect();
    assert_eq!(listed, [("server", "CN=node".to_owned()), ("ca", "CN=ca".to_owned())]);
}

#[tokio::test]
async fn both_ends_learn_why_a_client_certificate_is_refused() {
    let pki = Pki::new();
    let node = pki.node();
    let foreign = Pki { issuer: authority("other").2, env: pki.env.clone() };
    for (pair, expected) in [
        (Some(pki.sign("app", |_| ())), ["", ""]),
        (None, ["sent no certificate", "requires a client certificate"]),
        (Some(pki.sign("app", expired)), ["certificate expired on 2001-02-03", "it has expired or is not valid yet"]),
        (Some(pki.sign("app", early)), ["certificate is not valid before 3001", "is not valid yet"]),
        (Some(pki.sign("app", server_only)), ["lacks the extended key usage", "extended key usage does not fit"]),
        (
            Some(foreign.sign("app", |_| ())),
            ["not signed by a trusted CA", "not signed by a CA that the other end trusts"],
        ),
    ] {
        // The connector would refuse to load some of these.
        let pair = pair.map(|(certificate, key)| {
            let chain = vec![CertificateDer::from_pem_slice(certificate.as_bytes()).unwrap()];
            let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap();
            CertifiedKey::from_der(chain, key, &crate::tls::provider()).unwrap().into()
        });
        let client =
            tokio_rustls::TlsConnector::from(client_config(Versions::Both, pair, Verifier::new(None, vec![], true)));
        let connect = async |stream| {
            Ok(TlsStream::new(client.connect(ServerName::try_from("node").unwrap(), stream).await.unwrap(), None))
        };
        expect(&meet((&node, Service::Clients), connect).await, expected);
    }
    let counters = node.counters(Service::Clients);
    assert_eq!((counters.handshakes(), counters.failures(FailureKind::Certificate), counters.open(true)), (1, 5, 0));
}

#[tokio::test]
async fn tools_verify_the_server_and_its_name() {
    let pki = Pki::new();
    let (certificate, key, _) = authority("alone");
    let alone = pki.save("alone", (certificate, key));
    let (node, self_signed) =
        (pki.node(), pki.load(&ContextOptions { server: alone.clone(), ..Default::default() }).unwrap());
    let trusting = ConnectorOptions { ca: Some("/tls/ca.crt".into()), ..Default::default() };
    let pinning = ConnectorOptions { ca: Some(alone.certificate), ..Default::default() };
    for (server, host, options, expected) in [
        (&node, "node", trusting.clone(), ["", ""]),
        (&node, "127.0.0.1", trusting.clone(), ["lacks the expected name", "not valid for the name 127.0.0.1"]),
        (&node, "127.0.0.1", ConnectorOptions { server_name: Some("node".into()), ..trusting.clone() }, ["", ""]),
        (&node, "127.0.0.1", ConnectorOptions { other_names: vec!["node".into()], ..trusting.clone() }, ["", ""]),
        (&node, "node", pinning.clone(), ["not signed by a CA", "not signed by a trusted CA"]),
        (&node, "other", ConnectorOptions { is_insecure: true, ..Default::default() }, ["", ""]),
        (&self_signed, "alone", pinning.clone(), ["", ""]),
        (&self_signed, "other", pinning, ["lacks the expected name", "not valid for the name other"]),
        (&self_signed, "alone", trusting, ["refused this end's certificate", "is self-signed"]),
    ] {
        let connector = Connector::load(&*pki.env.disk, &options).unwrap();
        expect(
            &meet((server, Service::Http), async |stream| connector.connect(host, Box::new(stream)).await).await,
            expected,
        );
    }
}

#[tokio::test]
async fn nodes_verify_each_other_by_ca_and_optionally_by_name() {
    let pki = Pki::new();
    let load = |name, change: fn(ContextOptions) -> ContextOptions| {
        pki.load(&change(options(pki.issue(name, |_| ())))).unwrap()
    };
    let named = load("db", |options| ContextOptions { peer_name: Some("db".into()), ..options });
    let (node, app) = (load("db", |options| options), load("app", |options| options));
    let old = load("db", |options| ContextOptions { versions: Versions::Tls12, ..options });
    let new = load("db", |options| ContextOptions { versions: Versions::Tls13, ..options });
    for (server, client, expected) in [
        (&node, &app, ["", ""]),
        (&named, &node, ["", ""]),
        (&named, &app, ["not valid for the name db", "lacks the expected name"]),
        (&app, &named, ["lacks the expected name", "not valid for the name db"]),
        (&old, &node, ["", ""]),
        (&new, &old, ["no protocol version", "no protocol version"]),
    ] {
        let connect = async |stream| client.connect_to_peer(Ipv4Addr::LOCALHOST.into(), stream).await;
        expect(&meet((server, Service::Peers), connect).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn waiting_for_a_reply_sends_the_buffered_request() {
    let node = Pki::new().node();
    let [ours, theirs] = <[_; 2]>::from(duplex(4096)).map(|pipe| PeekedStream::new(Box::new(pipe)));
    let (server, client) =
        tokio::join!(node.accept(Service::Peers, ours), node.connect_to_peer(Ipv4Addr::LOCALHOST.into(), theirs));
    let (mut server, mut client) = (server.unwrap(), client.unwrap());
    assert_eq!(server.channel_binding().unwrap(), client.channel_binding().unwrap());
    client.write_all(&vec![1; 40_000]).await.unwrap();
    let serving = async move {
        server.read_exact(&mut vec![0; 40_000]).await.unwrap();
        server.write_u8(2).await.unwrap();
    };
    let mut reply = Vec::new();
    let both = async { tokio::join!(serving, client.read_to_end(&mut reply)).1 };
    tokio::time::timeout(std::time::Duration::from_secs(60), both).await.unwrap().unwrap();
    assert_eq!(reply, [2]);
}
