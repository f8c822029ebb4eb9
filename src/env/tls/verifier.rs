//! Decides which certificates are accepted: those of a trusted CA, with one of the expected names if any are expected.
//!
//! Three things differ from the verifiers of rustls. Names are optional and do not depend on the dialled address, because nodes dial IP
//! addresses that change. And a certificate that is itself in the CA file is trusted, as in OpenSSL: `openssl req -x509` marks a
//! self-signed certificate as a CA, which rustls would refuse. A CA must be marked as one and be within its dates.

use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{
    WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature, verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme};
use x509_parser::prelude::parse_x509_certificate;

use crate::tls::pem::{FileError, PemFile, Summary};

/// The certificates of a CA file.
#[derive(Debug)]
pub(super) struct Authorities {
    certificates: Vec<CertificateDer<'static>>,
    /// Those that may sign others. rustls would let every trust anchor do that.
    issuers: Vec<CertificateDer<'static>>,
    anchors: Option<Anchors>,
}

/// Trust anchors, in the forms for verifying servers and clients.
#[derive(Debug)]
struct Anchors {
    roots: Arc<RootCertStore>,
    clients: Arc<dyn ClientCertVerifier>,
}

impl Anchors {
    /// Returns `None` if there are none.
    fn new<'a>(certificates: impl Iterator<Item = &'a CertificateDer<'static>>) -> Option<Anchors> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates.cloned());
        let roots = Arc::new(roots);
        let clients = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::new(crate::tls::provider()));
        Some(Anchors { roots, clients: clients.build().ok()? })
    }
}

impl Authorities {
    pub(super) fn parse(file: &PemFile) -> Result<Arc<Authorities>, FileError> {
        let parsed = file.certificates()?;
        // Certificates before version 3 cannot say whether they are CAs.
        let issuers = parsed.iter().filter(|(_, summary)| summary.is_ca || !summary.is_version_3);
        let issuers: Vec<_> = issuers.map(|(certificate, _)| certificate.clone()).collect();
        let certificates = parsed.into_iter().map(|(certificate, _)| certificate).collect();
        Ok(Arc::new(Authorities { certificates, anchors: Anchors::new(issuers.iter()), issuers }))
    }

    /// Verifies a chain, and the dates of its CA, which rustls ignores.
    fn verify_chain(&self, now: UnixTime, verify: impl Fn(&Anchors) -> Result<(), Error>) -> Result<(), Error> {
        verify(self.anchors.as_ref().ok_or(CertificateError::UnknownIssuer)?)?;
        let Some(error) = self.issuers.iter().find_map(|issuer| verify_dates(issuer, now).err()) else { return Ok(()) };
        let current = Anchors::new(self.issuers.iter().filter(|issuer| verify_dates(issuer, now).is_ok()));
        if current.is_some_and(|anchors| verify(&anchors).is_ok()) { Ok(()) } else { Err(error.into()) }
    }
}

/// Verifies the certificate of the other end, which may be a server or a client.
#[derive(Debug)]
pub(super) struct Verifier {
    /// `None` accepts every certificate.
    authorities: Option<Arc<Authorities>>,
    /// The certificate must contain one of these names, unless there are none.
    names: Vec<ServerName<'static>>,
    /// Whether a client must present a certificate.
    is_mandatory: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    pub(super) fn new(
        authorities: Option<Arc<Authorities>>,
        names: Vec<ServerName<'static>>,
        is_mandatory: bool,
    ) -> Arc<Verifier> {
        let algorithms = crate::tls::provider().signature_verification_algorithms;
        Arc::new(Verifier { authorities, names, is_mandatory, algorithms })
    }

    pub(super) fn verify_server(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        self.verify(leaf, now, |anchors, parsed| {
            verify_server_cert_signed_by_trust_anchor(parsed, &anchors.roots, intermediates, now, self.algorithms.all)
        })
    }

    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        now: UnixTime,
        verify_chain: impl Fn(&Anchors, &ParsedCertificate<'_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let Some(authorities) = &self.authorities else { return Ok(()) };
        let parsed = ParsedCertificate::try_from(leaf)?;
        if authorities.certificates.iter().any(|trusted| trusted.as_ref() == leaf.as_ref()) {
            verify_dates(leaf, now)?;
        } else {
            authorities.verify_chain(now, |anchors| verify_chain(anchors, &parsed))?;
        }
        let mut results = self.names.iter().map(|name| verify_server_name(&parsed, name));
        match results.next() {
            Some(Err(error)) if !results.any(|result| result.is_ok()) => Err(error),
            _ => Ok(()),
        }
    }
}

fn verify_dates(certificate: &CertificateDer<'_>, time: UnixTime) -> Result<(), CertificateError> {
    let summary = Summary::parse(certificate).ok_or(CertificateError::BadEncoding)?;
    let [not_before, not_after] = [summary.not_before, summary.not_after]
        .map(|seconds| UnixTime::since_unix_epoch(Duration::from_secs(seconds.max(0) as u64)));
    if time < not_before {
        Err(CertificateError::NotValidYetContext { time, not_before })
    } else if time > not_after {
        Err(CertificateError::ExpiredContext { time, not_after })
    } else {
        Ok(())
    }
}

/// Appends the intermediates that a chain lacks and the CA file has, as OpenSSL does.
pub(super) fn complete_chain(mut pair: Arc<CertifiedKey>, authorities: Option<&Authorities>) -> Arc<CertifiedKey> {
    let Some(authorities) = authorities else { return pair };
    let mut chain: Vec<Summary> = pair.cert.iter().filter_map(Summary::parse).collect();
    let has_subject = |chain: &[Summary], name: &str| chain.iter().any(|link| link.subject == name);
    while let Some(wanted) = chain.iter().map(|link| link.issuer.clone()).find(|name| !has_subject(&chain, name)) {
        // A CA whose key was replaced has several certificates, and the other end picks the one that fits.
        for certificate in &authorities.issuers {
            let found = Summary::parse(certificate).filter(|found| found.subject == wanted && found.issuer != wanted);
            if found.is_some() && verify_dates(certificate, UnixTime::now()).is_ok() {
                Arc::make_mut(&mut pair).cert.push(certificate.clone());
                chain.extend(found);
            }
        }
        if !has_subject(&chain, &wanted) {
            break;
        }
    }
    pair
}

/// Without CAs, only the public key is taken from a certificate, because rustls cannot parse those of version 1.
impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify_server(leaf, intermediates, now).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if self.authorities.is_some() {
            return verify_tls12_signature(message, certificate, signature, &self.algorithms);
        }
        let (_, parsed) = parse_x509_certificate(certificate).map_err(|_| CertificateError::BadEncoding)?;
        let key: &[u8] = &parsed.public_key().subject_public_key.data;
        let of_scheme = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signature.scheme);
        let is_valid = of_scheme
            .flat_map(|(_, algorithms)| algorithms.iter())
            .any(|algorithm| algorithm.verify_signature(key, message, signature.signature()).is_ok());
        if is_valid { Ok(HandshakeSignatureValid::assertion()) } else { Err(CertificateError::BadSignature.into()) }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if self.authorities.is_some() {
            return verify_tls13_signature(message, certificate, signature, &self.algorithms);
        }
        let (_, parsed) = parse_x509_certificate(certificate).map_err(|_| CertificateError::BadEncoding)?;
        let key = SubjectPublicKeyInfoDer::from(parsed.public_key().raw);
        verify_tls13_signature_with_raw_key(message, &key, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

impl ClientCertVerifier for Verifier {
    fn client_auth_mandatory(&self) -> bool {
        self.is_mandatory
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        // With hints, some clients withhold a certificate of another CA, and the error would say that they have none.
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(leaf, now, |anchors, _| anchors.clients.verify_client_cert(leaf, intermediates, now).map(drop))
            .map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
