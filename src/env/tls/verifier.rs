//! Decides which certificates are accepted: those of a trusted CA, with one of the expected names if any are expected.
//!
//! Two things differ from the verifiers of rustls. Names are optional and do not depend on the dialled address, because nodes dial IP
//! addresses that change. And a certificate that is itself in the CA file is trusted, as in OpenSSL: `openssl req -x509` marks a
//! self-signed certificate as a CA, which rustls would refuse.

use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme};

use crate::tls::pem::{FileError, PemFile, Summary};

/// The certificates of a CA file.
#[derive(Debug)]
pub(super) struct Authorities {
    certificates: Vec<CertificateDer<'static>>,
    roots: Arc<RootCertStore>,
    clients: Arc<dyn ClientCertVerifier>,
}

impl Authorities {
    pub(super) fn parse(file: &PemFile) -> Result<Arc<Authorities>, FileError> {
        let certificates: Vec<_> = file.certificates()?.into_iter().map(|(certificate, _)| certificate).collect();
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates.iter().cloned());
        let roots = Arc::new(roots);
        let clients = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::new(crate::tls::provider()));
        let clients = clients.build().map_err(|_| file.error("the file has no usable CA certificate"))?;
        Ok(Arc::new(Authorities { certificates, roots, clients }))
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
        self.verify(leaf, now, |authorities, parsed| {
            verify_server_cert_signed_by_trust_anchor(
                parsed,
                &authorities.roots,
                intermediates,
                now,
                self.algorithms.all,
            )
        })
    }

    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        now: UnixTime,
        verify_chain: impl FnOnce(&Authorities, &ParsedCertificate<'_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let Some(authorities) = &self.authorities else { return Ok(()) };
        let parsed = ParsedCertificate::try_from(leaf)?;
        if authorities.certificates.iter().any(|trusted| trusted.as_ref() == leaf.as_ref()) {
            verify_dates(leaf, now)?;
        } else {
            verify_chain(authorities, &parsed)?;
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
        self.verify(leaf, now, |authorities, _| {
            authorities.clients.verify_client_cert(leaf, intermediates, now).map(drop)
        })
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
