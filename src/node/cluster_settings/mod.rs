//! Applies the cluster-wide settings to this node, and reports those that it does not follow.
//!
//! A cluster-wide value overrides flags, variables and the file. A later `CONFIG SET` overrides it in turn, until the
//! node restarts or the setting is set or reset for the cluster again.
//!
//! Invariant: a value that this node cannot apply never stops it. It keeps its previous value, warns, and tries again.
//! Lock order: the state's mutex is held while the settings of [`NodeAdmin`] are read or changed.

mod store;

use std::collections::BTreeMap;
use std::sync::Arc;

use annulus_base::types::plain;
use annulus_config::Settings;
use annulus_frontend::command::{Admin, CACHE_MODE_SETTINGS, ClusterSettingChange, SettingDrift, SettingRefused};
use annulus_frontend::status::{Remedy, Warning};
use annulus_kv::replica::Failure;
use annulus_kv::topology::MetadataUpdate;
use annulus_model::membership::Key;
use annulus_model::ring::Metadata;
use parking_lot::Mutex;

use crate::admin::NodeAdmin;
use crate::cache_mode::CacheMode;
use crate::cluster_settings::store::{StoredSettings, apply_valid, value_of};

/// The cluster-wide settings as this node has applied them.
pub(super) struct ClusterSettings {
    /// The settings that the node was started with.
    configured: Arc<Settings>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    stored: StoredSettings,
    unapplied: BTreeMap<String, Unapplied>,
    /// The drift that was last gossiped.
    published: Vec<SettingDrift>,
    cache_mode: CacheMode,
}

/// A value that this node has yet to apply.
struct Unapplied {
    wanted: String,
    /// The node's value when the wanted one arrived. Any other value comes from a later `CONFIG SET`, which wins.
    previous: Option<String>,
    reason: String,
}

impl ClusterSettings {
    pub(super) fn new(configured: &Settings) -> Self {
        ClusterSettings { configured: Arc::new(configured.clone()), state: Mutex::default() }
    }

    /// Returns the cluster-wide value of the setting `name` in `metadata`.
    pub(super) fn stored_value(metadata: &Metadata, name: &str) -> Option<String> {
        store::read(metadata).remove(name).map(|value| value.text)
    }

    /// Applies the stored settings now, and whenever they change.
    pub(super) fn follow(admin: &Arc<NodeAdmin>) {
        let node = Arc::downgrade(admin);
        admin.watch_metadata(Box::new(move |metadata| {
            if let Some(admin) = node.upgrade() {
                admin.cluster_settings.adopt(&admin, metadata);
            }
        }));
    }

    fn adopt(&self, admin: &NodeAdmin, metadata: &Metadata) {
        let (mut state, stored, current) = (self.state.lock(), store::read(metadata), admin.current_settings());
        let before = std::mem::replace(&mut state.stored, stored.clone());
        let names = stored.keys().chain(before.keys().filter(|name| !stored.contains_key(*name)));
        for name in names.filter(|name| before.get(*name) != stored.get(*name)) {
            state.unapplied.remove(name);
            let own = || store::check_name(name).ok().and_then(|()| value_of(&self.configured, name));
            if let Some(wanted) = stored.get(name).map(|value| value.text.clone()).or_else(own) {
                let unapplied = Unapplied { wanted, previous: value_of(&current, name), reason: String::new() };
                state.unapplied.insert(name.clone(), unapplied);
            }
        }
        state.apply(admin);
    }

    /// Tries the unapplied values again, and gossips the drift if it has changed.
    pub(super) fn refresh(&self, admin: &NodeAdmin) {
        self.state.lock().apply(admin);
    }

    /// Returns the update of the metadata that makes `changes`.
    pub(super) fn update(&self, changes: Vec<ClusterSettingChange>) -> MetadataUpdate {
        let configured = Arc::clone(&self.configured);
        Box::new(move |metadata| {
            store::write(metadata, &changes, &configured).map_err(|SettingRefused { name, reason }| {
                let text = format!("RING CONFIG failed (possibly related to argument '{}') - {reason}", plain(&name));
                Failure::Refused(text.into())
            })
        })
    }

    /// Returns the name and value of each cluster-wide setting.
    pub(super) fn values(&self) -> Vec<(String, String)> {
        self.state.lock().stored.iter().map(|(name, value)| (name.clone(), value.text.clone())).collect()
    }

    /// Returns one warning for each value that this node cannot apply.
    pub(super) fn warnings(&self) -> Vec<Warning> {
        let warning = |(name, Unapplied { wanted, reason, .. }): (&String, &Unapplied)| {
            format!("this node cannot apply {} {} from RING CONFIG: {reason}", plain(name), plain(wanted))
        };
        Remedy::ResolveDrift.warnings(self.state.lock().unapplied.iter().map(warning))
    }

    /// Returns why the data may exceed the limit of cache mode, if it may.
    pub(super) fn cache_warning(&self, admin: &NodeAdmin) -> Option<Warning> {
        self.state.lock().cache_mode.warning(admin)
    }

    /// Returns the drift of every member, with the member's name. That of other members is a few seconds old.
    pub(super) fn drift(&self, admin: &NodeAdmin) -> Vec<(String, SettingDrift)> {
        self.refresh(admin);
        let mut all = Vec::new();
        for member in admin.agreement.current().topology().members() {
            let gossiped = admin.gossip.value(member.id, Key::SETTINGS).unwrap_or_default();
            let drift = postcard::take_from_bytes::<Vec<SettingDrift>>(&gossiped).map(|(drift, _)| drift);
            all.extend(drift.into_iter().flatten().map(|drift| (member.name.clone(), drift)));
        }
        all
    }
}

impl State {
    fn apply(&mut self, admin: &NodeAdmin) {
        if !self.unapplied.is_empty() {
            let current = admin.current_settings();
            self.unapplied.retain(|name, unapplied| value_of(&current, name) == unapplied.previous);
            let changes = self.unapplied.iter().map(|(name, unapplied)| (name.as_str(), unapplied.wanted.as_str()));
            let mut refused = apply_valid(changes.collect(), |changes| admin.set_settings(changes));
            self.unapplied.retain(|name, unapplied| {
                let Some(reason) = refused.remove(name) else {
                    tracing::info!(setting = name, value = unapplied.wanted, "applied a value from RING CONFIG");
                    return false;
                };
                unapplied.reason = reason;
                true
            });
        }
        let is_stored = |name: &&str| self.stored.contains_key(*name) && !self.unapplied.contains_key(*name);
        let is_stored = CACHE_MODE_SETTINGS.iter().all(is_stored);
        self.cache_mode.apply(admin, &admin.current_settings(), is_stored);
        self.publish_drift(admin);
    }

    fn publish_drift(&mut self, admin: &NodeAdmin) {
        let current = admin.current_settings();
        let drift = |name: &String, reason: &str| {
            // A newer release may store a setting that is a secret in this one.
            let value = store::check_name(name).ok().and_then(|()| value_of(&current, name));
            SettingDrift { name: name.clone(), value: value.unwrap_or_default(), reason: reason.to_owned() }
        };
        let overridden = self.stored.iter().filter(|(name, value)| {
            !self.unapplied.contains_key(*name) && value_of(&current, name).as_ref() != Some(&value.text)
        });
        let overridden = overridden.map(|(name, _)| drift(name, "overridden by CONFIG SET"));
        let unapplied = self.unapplied.iter().map(|(name, unapplied)| drift(name, &unapplied.reason));
        let all: Vec<SettingDrift> = unapplied.chain(overridden).collect();
        if all != self.published {
            let encoded = postcard::to_vec(&all).expect("encoding to memory cannot fail");
            if let Err(error) = admin.gossip.set_value(Key::SETTINGS, &encoded) {
                tracing::warn!(%error, "cannot gossip which cluster-wide settings this node does not follow");
            }
            self.published = all;
        }
    }
}
