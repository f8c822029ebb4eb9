//! Connects the users to a node: their settings, the stored metadata, and the first import of the ACL file.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use annulus_config::{Origin, Settings};
use annulus_env::Env;
use annulus_frontend::command::{AclFileError, Services, UserSettings, Users};
use annulus_model::ring::Topology;
use tokio::time::sleep;

use crate::error::Error;

/// The pause between two attempts to store the users of the ACL file.
const IMPORT_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn user_settings(settings: &Settings) -> UserSettings {
    UserSettings {
        requirepass: settings.text("requirepass").to_owned(),
        may_be_open: !settings.is_exposed() || settings.is_on("allow-open"),
        is_recovering: settings.is_on("acl-recovery"),
        all_channels: settings.text("acl-pubsub-default") == "allchannels",
        log_max_len: settings.count("acllog-max-len") as usize,
        file: Some(settings.text("aclfile")).filter(|path| !path.is_empty()).map(PathBuf::from),
    }
}

/// Returns the users of the topology that this node last knew, so that they apply from the first connection on.
pub(super) fn open(env: &Env, settings: &Settings, known: Option<&Topology>) -> Result<Arc<Users>, Error> {
    let users = Users::new(user_settings(settings), Arc::clone(&env.disk), Arc::clone(&env.random));
    let users = users.map_err(|error| match error {
        AclFileError::Io { path, source } => annulus_config::Error::File { path, source },
        AclFileError::Line { path, line, what } => {
            annulus_config::Error::Syntax { place: Origin::File { path, line }, what }
        }
    })?;
    if let Some(topology) = known {
        users.adopt(topology.metadata());
    }
    if settings.is_on("acl-recovery") {
        tracing::warn!("acl-recovery is set: on this node the default user may do everything, with requirepass");
    }
    Ok(Arc::new(users))
}

/// Keeps the users up to date with the cluster's, and applies them to this node's connections.
pub(super) fn follow_cluster(services: &Services) {
    let users = Arc::clone(&services.users);
    users.govern(&services.registry, &services.channels);
    services.admin.watch_metadata(Box::new(move |metadata| users.adopt(metadata)));
    if services.users.ignores_requirepass() {
        tracing::warn!(
            "requirepass is ignored, because the default user's password rules are cluster-wide: see ACL GETUSER default, \
             or run ACL SETUSER default requirepass"
        );
    }
}

/// Checks a change of `requirepass`, which must not be ignored silently.
pub(super) fn check_requirepass(users: &Users) -> Result<(), String> {
    if users.uses_requirepass() {
        return Ok(());
    }
    Err("the default user has cluster-wide passwords: change them with ACL SETUSER default".to_owned())
}

/// Runs `task`, and meanwhile stores the users of the ACL file if the cluster has never had any.
pub(super) async fn import_file_during<T>(services: Arc<Services>, task: impl Future<Output = T>) -> T {
    let import = async {
        import_file(&services).await;
        std::future::pending().await
    };
    tokio::select! {
        biased;
        ended = task => ended,
        never = import => never,
    }
}

async fn import_file(services: &Services) {
    let (users, mut has_warned) = (&services.users, false);
    while users.has_unstored_file() {
        if let Err(error) = services.store_file_users().await {
            if !std::mem::replace(&mut has_warned, true) {
                tracing::warn!(%error, "the users of the ACL file apply only to this node so far; retrying");
            }
            sleep(IMPORT_INTERVAL).await;
        }
    }
    if users.differs_from_file() {
        tracing::warn!(
            "the ACL file differs from the cluster's users, and is not applied: ACL LOAD applies it, ACL SAVE updates it"
        );
    }
}
