//! Why a TLS handshake failed, in words that tell an operator which end to fix.

use std::io;

use annulus_base::types::plain;
use rustls::{AlertDescription, CertificateError, Error};

use crate::tls::pem::format_time;

/// The length limit of a description, which may quote the names in a foreign certificate.
const MAX_TEXT_BYTES: usize = 400;

/// The class of a [`Failure`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FailureKind {
    /// This end refused the other's certificate, or got none.
    Certificate,
    /// The other end refused this end's certificate.
    Rejected,
    /// The other end does not use TLS.
    Plain,
    /// The ends have no version or cipher in common, or one broke the protocol.
    Protocol,
    /// The handshake took too long.
    Timeout,
    /// The connection ended during the handshake.
    Closed,
}

impl FailureKind {
    /// All kinds, in numeric order.
    pub const ALL: [FailureKind; 6] = [
        FailureKind::Certificate,
        FailureKind::Rejected,
        FailureKind::Plain,
        FailureKind::Protocol,
        FailureKind::Timeout,
        FailureKind::Closed,
    ];

    /// Returns the label used in metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            FailureKind::Certificate => "certificate",
            FailureKind::Rejected => "rejected",
            FailureKind::Plain => "plain",
            FailureKind::Protocol => "protocol",
            FailureKind::Timeout => "timeout",
            FailureKind::Closed => "closed",
        }
    }
}

/// A failed handshake. It travels inside an [`io::Error`], because in TLS 1.3 a client learns only at its first read that its
/// certificate was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("TLS: {text}")]
pub struct Failure {
    /// The class of the failure.
    pub kind: FailureKind,
    /// The description.
    pub text: String,
}

impl Failure {
    /// Creates a failure.
    #[must_use]
    pub fn new(kind: FailureKind, text: &str) -> Failure {
        Failure { kind, text: plain(&text[..text.floor_char_boundary(MAX_TEXT_BYTES)]).to_string() }
    }

    /// Returns the failure inside `error`, if there is one.
    #[must_use]
    pub fn inside(error: &io::Error) -> Option<&Failure> {
        error.get_ref()?.downcast_ref()
    }

    /// Describes an error of a handshake.
    pub(super) fn of_handshake(error: &io::Error) -> Failure {
        Failure::of_protocol(error).unwrap_or_else(|| {
            let text = "the other end closed the connection during the handshake; it may not use TLS on this port, or may \
                        not trust this end";
            Failure::new(FailureKind::Closed, text)
        })
    }

    /// Describes `error` if it comes from rustls and not from the socket.
    pub(super) fn of_protocol(error: &io::Error) -> Option<Failure> {
        let (kind, text) = match error.get_ref()?.downcast_ref::<Error>()? {
            Error::InvalidCertificate(error) => {
                (FailureKind::Certificate, format!("the other end's certificate {}", certificate_problem(error)))
            }
            Error::NoCertificatesPresented => {
                (FailureKind::Certificate, "the other end sent no certificate, and one is required".to_owned())
            }
            Error::AlertReceived(alert) => describe_alert(*alert),
            Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType) => {
                (FailureKind::Plain, "the other end does not use TLS on this port".to_owned())
            }
            Error::PeerIncompatible(why) => {
                (FailureKind::Protocol, format!("no protocol version or cipher in common ({why:?})"))
            }
            other => (FailureKind::Protocol, other.to_string()),
        };
        Some(Failure::new(kind, &text))
    }
}

impl From<Failure> for io::Error {
    fn from(failure: Failure) -> Self {
        io::Error::new(io::ErrorKind::InvalidData, failure)
    }
}

/// Completes the sentence "the certificate ...".
pub(super) fn certificate_problem(error: &CertificateError) -> String {
    match error {
        CertificateError::ExpiredContext { not_after, .. } => {
            format!("expired on {}", format_time(not_after.as_secs() as i64))
        }
        CertificateError::NotValidYetContext { not_before, .. } => {
            format!("is not valid before {}", format_time(not_before.as_secs() as i64))
        }
        CertificateError::UnknownIssuer => "is not signed by a trusted CA".to_owned(),
        CertificateError::BadSignature => {
            "is not signed by a trusted CA, although its issuer has the name of one, or an RSA key has under 2048 bits"
                .to_owned()
        }
        CertificateError::NotValidForNameContext { expected, presented } => {
            let names = if presented.is_empty() { "no subjectAltName".to_owned() } else { presented.join(", ") };
            format!("is not valid for the name {}: it has {names}", expected.to_str())
        }
        CertificateError::InvalidPurposeContext { required, .. } => {
            format!("lacks the extended key usage for {required}")
        }
        CertificateError::UnsupportedSignatureAlgorithmContext { .. } => {
            "or an intermediate is signed with an unsupported algorithm, such as SHA-1; sign it again with SHA-256"
                .to_owned()
        }
        CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            "or its CA has an unsupported key, such as P-521; use RSA, ECDSA P-256 or P-384, or Ed25519".to_owned()
        }
        // rustls has no variants for these two, and does not export the type that has.
        CertificateError::Other(other) if format!("{other:?}").contains("CaUsedAsEndEntity") => {
            "is self-signed or a CA certificate, and is not in the CA file".to_owned()
        }
        CertificateError::Other(other) if format!("{other:?}").contains("UnsupportedCertVersion") => {
            "is not X.509 version 3; issue it with a subjectAltName extension".to_owned()
        }
        other => format!("is invalid: {other}"),
    }
}

fn describe_alert(alert: AlertDescription) -> (FailureKind, String) {
    let why = match alert {
        AlertDescription::CertificateRequired => {
            return (FailureKind::Rejected, "the other end requires a client certificate".to_owned());
        }
        AlertDescription::CertificateExpired => "it has expired or is not valid yet",
        AlertDescription::UnknownCA => "it is not signed by a CA that the other end trusts",
        AlertDescription::DecryptError => {
            "it is not signed by a CA that the other end trusts, or not with an algorithm that it supports"
        }
        AlertDescription::UnsupportedCertificate => "its type or extended key usage does not fit",
        AlertDescription::BadCertificate => "it lacks the expected name, is not valid yet, or is malformed",
        AlertDescription::CertificateUnknown | AlertDescription::CertificateRevoked => "it is not trusted there",
        AlertDescription::ProtocolVersion | AlertDescription::HandshakeFailure => {
            return (FailureKind::Protocol, format!("no protocol version or cipher in common (alert {alert:?})"));
        }
        other => return (FailureKind::Protocol, format!("the other end sent the alert {other:?}")),
    };
    (FailureKind::Rejected, format!("the other end refused this end's certificate: {why}"))
}
