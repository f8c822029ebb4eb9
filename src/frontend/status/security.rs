//! The state of TLS and of the cluster secrets, and its INFO section and metrics.

use std::collections::BTreeMap;
use std::sync::Arc;

use annulus_base::metrics::{MetricsSnapshot, catalogue as metrics};
use annulus_base::types::{NodeNumber, plain};
use annulus_env::tls::{Certificate, Counters, FailureKind, Service};
use serde::{Deserialize, Serialize};

/// A snapshot of what protects a node's ports.
#[derive(Clone, Debug, Default)]
pub struct SecurityStatus {
    /// The services that offer TLS.
    pub services: Vec<(Service, Arc<Counters>)>,
    /// The certificates in use.
    pub certificates: Vec<Certificate>,
    /// The certificate, key and CA files, if TLS is used.
    pub certificate_files: Option<ReloadStatus>,
    /// The files of the cluster secrets, if they are reloaded.
    pub secret_files: Option<ReloadStatus>,
    /// How many configured cluster secrets are accepted.
    pub secrets: u8,
}

/// The outcome of reloading a set of files.
#[derive(Clone, Debug, Default)]
pub struct ReloadStatus {
    /// Changes that took effect.
    pub reloads: u64,
    /// Changes that were refused.
    pub failures: u64,
    /// Why the files on disk are not in use.
    pub error: Option<String>,
}

/// The outcome of new handshakes with members that a node is connected to.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct HandshakeReport {
    /// Why a new connection would fail, by member.
    pub failures: BTreeMap<NodeNumber, String>,
    /// Set if its files of secrets or certificates differ from those in use, unless only other nodes are to stop: what would
    /// go wrong after a restart.
    pub restart_problems: Option<Vec<String>>,
}

impl SecurityStatus {
    /// Returns the fields of `INFO tls`.
    pub(super) fn info_fields(&self) -> Vec<(String, String)> {
        let mut fields = Vec::new();
        let mut add = |name: &str, value: &dyn ToString| fields.push((name.to_owned(), value.to_string()));
        add("tls_enabled", &u8::from(!self.services.is_empty()));
        for (service, counters) in &self.services {
            let failures: u64 = FailureKind::ALL.iter().map(|kind| counters.failures(*kind)).sum();
            add(&format!("tls_{}_encrypted", service.name()), &counters.open(true));
            add(&format!("tls_{}_plain", service.name()), &counters.open(false));
            add(&format!("tls_{}_handshakes", service.name()), &counters.handshakes());
            add(&format!("tls_{}_handshake_failures", service.name()), &failures);
        }
        for role in ["server", "client", "ca"] {
            let of_role = self.certificates.iter().filter(|certificate| certificate.role == role);
            if let Some(first) = of_role.map(|certificate| certificate.not_after).min() {
                add(&format!("tls_{role}_cert_expires_at"), &first);
            }
        }
        add("cluster_secrets_accepted", &self.secrets);
        for (prefix, files) in [("tls", &self.certificate_files), ("cluster_secret", &self.secret_files)] {
            let Some(ReloadStatus { reloads, failures, error }) = files else { continue };
            add(&format!("{prefix}_reloads"), reloads);
            add(&format!("{prefix}_reload_failures"), failures);
            add(&format!("{prefix}_reload_error"), &plain(error.as_deref().unwrap_or_default()));
        }
        fields
    }

    pub(super) fn export(&self, board: &mut MetricsSnapshot) {
        for (service, counters) in &self.services {
            board.gauge(&metrics::TLS_CONNECTIONS, &[service.name(), "tls"], counters.open(true) as f64);
            board.gauge(&metrics::TLS_CONNECTIONS, &[service.name(), "plain"], counters.open(false) as f64);
            board.count(&metrics::TLS_HANDSHAKES, &[service.name()], counters.handshakes());
            for kind in FailureKind::ALL {
                board.count(&metrics::TLS_HANDSHAKE_FAILURES, &[service.name(), kind.name()], counters.failures(kind));
            }
        }
        for Certificate { role, subject, not_before, not_after, .. } in &self.certificates {
            board.gauge(&metrics::TLS_CERTIFICATE_START, &[role, subject], *not_before as f64);
            board.gauge(&metrics::TLS_CERTIFICATE_EXPIRY, &[role, subject], *not_after as f64);
        }
        board.gauge(&metrics::CLUSTER_SECRETS, &[], f64::from(self.secrets));
        for (label, files) in [("certificates", &self.certificate_files), ("cluster-secrets", &self.secret_files)] {
            let Some(ReloadStatus { reloads, failures, error }) = files else { continue };
            board.count(&metrics::CREDENTIAL_RELOADS, &[label], *reloads);
            board.count(&metrics::CREDENTIAL_RELOAD_FAILURES, &[label], *failures);
            board.gauge(&metrics::CREDENTIAL_RELOAD_FAILING, &[label], f64::from(u8::from(error.is_some())));
        }
    }
}
