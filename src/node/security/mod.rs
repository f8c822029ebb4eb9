//! A node's certificates and cluster secrets: loads them at startup, gives them to its ports, and reloads them.
//!
//! The files are read every second and compared with what is in use. Unlike file notifications, this works however they are replaced:
//! in place, by a rename, by Kubernetes's swap of a symbolic link, or on a network filesystem.
//!
//! Lock order: a reloader, then the TLS configuration or the secrets that it replaces. No file is read under these locks.

mod certificates;
mod reload;
mod secrets;

use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use annulus_config::Settings;
use annulus_env::Env;
use annulus_env::tls::{Endpoint, Mode, Service};
use annulus_frontend::server::TlsService;
use annulus_frontend::status::{Remedy, SecurityStatus, Warning};
use annulus_kv::peer::{PeerSecurity, PeerTls};
use tokio::sync::oneshot;

use crate::security::certificates::{Certificates, Loaded, expiry_warning};
use crate::security::secrets::SecretFiles;

pub(super) use secrets::derive_key;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// What protects a node's ports.
pub(crate) struct Security {
    env: Env,
    /// As at the start.
    settings: Settings,
    certificates: Option<Certificates>,
    secret_files: Option<SecretFiles>,
    /// TLS for clients, if they are offered it.
    pub(super) clients: Option<Arc<TlsService>>,
    /// TLS for the HTTP port, if it is offered there.
    pub(super) http: Option<Arc<TlsService>>,
    pub(super) peers: Arc<PeerSecurity>,
}

/// A checked change of the TLS settings.
pub(super) struct TlsChange {
    loaded: Option<Loaded>,
    allows_plain_clients: bool,
}

impl Security {
    /// Loads the certificates, and watches their files until the result is dropped. Must be called on a runtime.
    pub(super) fn start(env: &Env, settings: &Settings) -> Result<Arc<Security>, annulus_config::Error> {
        let loaded = settings.tls_options().map(|options| Loaded::read(&*env.disk, options)).transpose();
        let loaded = loaded
            .map_err(|error| annulus_config::Error::File { path: error.path, source: io::Error::other(error.what) })?;
        let certificates = loaded.map(Certificates::new);
        let endpoint = |is_used: bool| -> Option<Arc<Endpoint>> {
            certificates.as_ref().filter(|_| is_used).map(|certificates| Arc::clone(&certificates.endpoint))
        };
        let (cluster, http) = (settings.tls_mode("tls-cluster"), settings.tls_mode("tls-http"));
        let peers =
            endpoint(cluster != Mode::No).map(|endpoint| PeerTls { endpoint, is_required: cluster == Mode::Yes });
        let security = Arc::new(Security {
            env: env.clone(),
            settings: settings.clone(),
            clients: endpoint(settings.tls_port().is_some())
                .map(|endpoint| TlsService::new(endpoint, Service::Clients, settings.allows_plain_clients())),
            http: endpoint(http != Mode::No)
                .map(|endpoint| TlsService::new(endpoint, Service::Http, http != Mode::Yes)),
            peers: Arc::new(PeerSecurity::new(peers, secrets::configured(settings))),
            secret_files: SecretFiles::new(settings),
            certificates,
        });
        if security.reloads_credentials() {
            drop(tokio::spawn(watch(Arc::downgrade(&security))));
        }
        Ok(security)
    }

    /// Whether certificates or secrets can change while the node runs.
    pub(super) fn reloads_credentials(&self) -> bool {
        self.certificates.is_some() || self.secret_files.is_some()
    }

    /// Returns what would protect the peer connections after a restart, or `None` if the files hold what is in use. Fails if
    /// the node would not start with them.
    pub(super) async fn read_for_restart(self: &Arc<Self>) -> Result<Option<Arc<PeerSecurity>>, String> {
        let (sender, receiver) = oneshot::channel();
        let security = Arc::clone(self);
        // A full pool drops the job, and with it the sender.
        let _ = self.env.pool.run(Box::new(move || drop(sender.send(security.read_peer_security()))));
        let read =
            receiver.await.map_err(|_| "the node is too busy to read its secrets and certificates".to_owned())?;
        read.map_err(|error| format!("the node would not start: {error}"))
    }

    /// May block on the disk.
    fn read_peer_security(&self) -> Result<Option<Arc<PeerSecurity>>, String> {
        let settings = self.settings.with_reread_cluster_secrets(&*self.env.disk).map_err(|error| error.to_string())?;
        let secrets = secrets::configured(&settings);
        let mut has_changed = secrets != self.peers.secrets();
        let mut tls = None;
        if let Some(certificates) = &self.certificates {
            let loaded = certificates.reread(&*self.env.disk).map_err(|error| error.to_string())?;
            if self.peers.uses_tls() {
                has_changed |= !certificates.uses(&loaded);
                let is_required = settings.tls_mode("tls-cluster") == Mode::Yes;
                tls = Some(PeerTls { endpoint: Certificates::new(loaded).endpoint, is_required });
            }
        }
        Ok(has_changed.then(|| Arc::new(PeerSecurity::new(tls, secrets))))
    }

    /// Checks `settings`, which result from `changes`. Any TLS setting among them reloads the files, even if its value is the same, as in
    /// Redis.
    pub(super) fn prepare(&self, settings: &Settings, changes: &[(&str, &str)]) -> Result<TlsChange, String> {
        let options = settings.tls_options().filter(|_| changes.iter().any(|(name, _)| name.starts_with("tls-")));
        let loaded = options.map(|options| Loaded::read(&*self.env.disk, options)).transpose();
        let loaded = loaded.map_err(|error| error.to_string())?;
        Ok(TlsChange { loaded, allows_plain_clients: settings.allows_plain_clients() })
    }

    /// Applies a change to all later connections.
    pub(super) fn apply(&self, change: TlsChange) {
        if let Some((certificates, loaded)) = self.certificates.as_ref().zip(change.loaded) {
            certificates.replace(loaded);
        }
        if let Some(clients) = &self.clients {
            clients.set_allows_plain(change.allows_plain_clients);
        }
    }

    /// Returns the files that could not be reloaded, and the certificates that are about to expire.
    pub(super) fn warnings(&self) -> Vec<Warning> {
        let mut warnings =
            Remedy::CorrectFile.warnings(self.secret_files.as_ref().and_then(|files| files.reloader.lock().warning()));
        if let Some(Certificates { endpoint, reloader, .. }) = &self.certificates {
            warnings.extend(Remedy::CorrectFile.warnings(reloader.lock().warning()));
            let now = (self.env.clock.wall_ms() / 1000) as i64;
            let certificates = endpoint.certificates();
            let expiring = certificates.iter().filter_map(|certificate| expiry_warning(certificate, now));
            warnings.extend(Remedy::RenewCertificate.warnings(expiring));
        }
        warnings
    }

    pub(super) fn status(&self) -> SecurityStatus {
        let certificates = self.certificates.as_ref();
        let counters = |service| Some((service, Arc::clone(certificates?.endpoint.counters(service))));
        let is_used = [self.clients.is_some(), self.peers.uses_tls(), self.http.is_some()];
        let services = Service::ALL.into_iter().zip(is_used).filter(|(_, is_used)| *is_used);
        SecurityStatus {
            services: services.filter_map(|(service, _)| counters(service)).collect(),
            certificates: certificates.map(|certificates| certificates.endpoint.certificates()).unwrap_or_default(),
            certificate_files: certificates.map(|certificates| certificates.reloader.lock().status()),
            secret_files: self.secret_files.as_ref().map(|files| files.reloader.lock().status()),
            secrets: self.peers.secrets().map_or(0, |secrets| 1 + u8::from(secrets.previous.is_some())),
        }
    }

    /// Reads the files. May block on the disk.
    fn poll(&self) {
        if let Some(certificates) = &self.certificates {
            certificates.poll(&*self.env.disk);
        }
        if let Some(files) = &self.secret_files {
            files.poll(&*self.env.disk, &self.peers);
        }
    }
}

async fn watch(security: Weak<Security>) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(security) = security.upgrade() else { return };
        let (pool, (running, ended)) = (Arc::clone(&security.env.pool), oneshot::channel::<()>());
        // A full pool drops the job, and the next poll makes up for it.
        let _ = pool.run(Box::new(move || {
            security.poll();
            drop((security, running));
        }));
        drop(ended.await);
    }
}
