//! TLS over any [`Stream`](crate::Stream), with rustls.
//!
//! Read in this order: `pem.rs` (files), `verifier.rs` (which certificates are accepted), `context.rs` (a node's configuration),
//! `endpoint.rs` (a node's handshakes), `connector.rs` (those of the command-line tools), `stream.rs` (an established connection),
//! `failure.rs` and `counters.rs`.
//!
//! Invariant: a configuration is checked as a whole before it is used, and an error names the file but never quotes it.
//! Invariant: sessions are not resumed, so every connection is verified against the current files and the current time.
//!
//! Certificates are checked against the machine's own clock, and rustls draws its own randomness, so the simulation does not use TLS.

mod connector;
mod context;
mod counters;
mod ecdsa;
mod endpoint;
mod failure;
mod pem;
mod stream;
#[cfg(test)]
mod tests;
mod verifier;

use std::sync::OnceLock;

use rustls::pki_types::SignatureVerificationAlgorithm;

pub use connector::{Connector, ConnectorOptions};
pub use context::{Certificate, CertificateFiles, Context, ContextOptions, KeyPairFiles, Mode, Versions};
pub use counters::{Counters, Service};
pub use endpoint::Endpoint;
pub use failure::{Failure, FailureKind};
pub use pem::{FileError, format_time};
pub use stream::{PeekedStream, TlsStream, linger};

/// Returns the cryptography of all TLS connections.
#[expect(deprecated, reason = "ring has no post-quantum key exchange, but it builds with only a C compiler")]
#[must_use]
pub fn provider() -> rustls::crypto::CryptoProvider {
    static ALGORITHMS: OnceLock<Vec<&dyn SignatureVerificationAlgorithm>> = OnceLock::new();
    let mut provider = rustls::crypto::ring::default_provider();
    let built_in = provider.signature_verification_algorithms.all;
    let all = ALGORITHMS.get_or_init(|| built_in.iter().copied().chain(ecdsa::WITH_SHA512).collect());
    provider.signature_verification_algorithms.all = all;
    provider
}
