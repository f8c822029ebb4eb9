//! Rotation of the cluster secret: derives the handshake keys, and follows the secret files.
//!
//! Only the peer handshake depends on `cluster-secret`. Version tokens are signed with the secret that the founder generated, so they
//! stay valid.

use annulus_config::Settings;
use annulus_env::Disk;
use annulus_kv::ledger::Secret;
use annulus_kv::peer::{ClusterSecrets, PeerSecurity};
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};

use crate::security::reload::Reloader;

/// Returns the handshake key of a cluster secret.
pub(crate) fn derive_key(secret: &str) -> Secret {
    Secret(Sha256::new().chain_update(b"annulus cluster-secret").chain_update(secret.as_bytes()).finalize().into())
}

/// Returns the handshake keys, if a secret is set.
pub(super) fn configured(settings: &Settings) -> Option<ClusterSecrets> {
    let key = |name| Some(settings.text(name)).filter(|text| !text.is_empty()).map(derive_key);
    let current = key("cluster-secret")?;
    Some(ClusterSecrets { current, previous: key("cluster-secret-previous").filter(|previous| *previous != current) })
}

/// The secret files of a node that reloads them.
pub(super) struct SecretFiles {
    settings: Settings,
    pub(super) reloader: Mutex<Reloader<ClusterSecrets>>,
}

impl SecretFiles {
    /// Returns `None` unless there is a file for the previous secret. Without one, a new secret would cut this node off.
    pub(super) fn new(settings: &Settings) -> Option<SecretFiles> {
        let secrets = configured(settings).filter(|_| !settings.text("cluster-secret-previous-file").is_empty())?;
        Some(SecretFiles {
            settings: settings.clone(),
            reloader: Mutex::new(Reloader::new("cluster secrets", secrets)),
        })
    }

    pub(super) fn poll(&self, disk: &dyn Disk, peers: &PeerSecurity) {
        let Some(in_use) = peers.secrets() else { return };
        let mut warnings = Vec::new();
        let read =
            self.settings.with_reread_cluster_secrets(disk).map_err(|error| error.to_string()).and_then(|settings| {
                let secrets = configured(&settings).unwrap_or(in_use);
                if secrets.current != in_use.current && settings.has_weak_secret() {
                    return Err(
                        "the new secret is short enough to be guessed; generate one with: openssl rand -hex 32"
                            .to_owned(),
                    );
                }
                warnings = settings.whitespace_warnings();
                Ok(secrets)
            });
        self.reloader.lock().observe(read, |secrets| {
            if !has_overlap(in_use, *secrets) {
                return Err(
                    "the secret has changed, but cluster-secret-previous-file does not hold the old one".to_owned()
                );
            }
            peers.set_secrets(*secrets);
            warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
            Ok(())
        });
    }
}

/// Whether a node with the `new` secrets can connect to one that still has the `old` ones.
fn has_overlap(old: ClusterSecrets, new: ClusterSecrets) -> bool {
    let is_old = |secret| secret == old.current || Some(secret) == old.previous;
    is_old(new.current) || new.previous.is_some_and(is_old)
}
