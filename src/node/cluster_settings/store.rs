//! How cluster-wide settings are stored in the topology's metadata, and which changes are allowed.
//!
//! ```text
//! key     "setting/" | name
//! value   revision, in decimal | " " | the value in canonical form
//! ```
//!
//! The revision increases whenever a setting is set, so that even its current value replaces a node's `CONFIG SET`.

use std::collections::BTreeMap;

use annulus_base::types::plain;
use annulus_config::{Change, SPECS, Settings};
use annulus_frontend::command::{ClusterSettingChange, RefusedReason, SettingRefused};
use annulus_model::ring::Metadata;

use crate::admin::refusal_reason;

const PREFIX: &str = "setting/";

/// The stored value of one setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct StoredValue {
    revision: u64,
    pub(super) text: String,
}

/// The stored settings, by name. They may include settings that only a newer release knows.
pub(super) type StoredSettings = BTreeMap<String, StoredValue>;

pub(super) fn read(metadata: &Metadata) -> StoredSettings {
    let decode = |(key, value): (&Vec<u8>, &Vec<u8>)| {
        let name = str::from_utf8(key).ok()?.strip_prefix(PREFIX)?;
        let (revision, text) = str::from_utf8(value).ok()?.split_once(' ')?;
        Some((name.to_owned(), StoredValue { revision: revision.parse().ok()?, text: text.to_owned() }))
    };
    metadata.iter().filter_map(decode).collect()
}

/// Returns the value of the setting `name`, if this release has it.
pub(super) fn value_of(settings: &Settings, name: &str) -> Option<String> {
    settings.iter().find(|(spec, _)| spec.name == name).map(|(_, value)| value.to_string())
}

/// Checks that the setting `name` can have a cluster-wide value.
pub(super) fn check_name(name: &str) -> Result<(), RefusedReason> {
    let spec = SPECS.iter().find(|spec| spec.name == name).ok_or(RefusedReason::Unknown)?;
    let reason = if name == "requirepass" {
        "it would be stored in clear; set a password for all nodes with ACL SETUSER default"
    } else if spec.change == Change::AtStart {
        return Err(RefusedReason::Immutable);
    } else if spec.is_secret {
        "it would be stored in clear; use CONFIG SET on each node"
    } else if name.starts_with("tls-") || name.ends_with("file") {
        // A node needs these before it can learn the topology, and a wrong value could cut all nodes off from each other.
        "files and TLS settings belong to one node; use CONFIG SET on each node"
    } else {
        return Ok(());
    };
    Err(RefusedReason::Failed(reason.to_owned()))
}

/// Makes `changes` in `metadata`, if the result is valid for a node that was started with `configured`.
pub(super) fn write(
    metadata: &mut Metadata,
    changes: &[ClusterSettingChange],
    configured: &Settings,
) -> Result<(), SettingRefused> {
    let stored = read(metadata);
    let mut wanted = Vec::new();
    for (name, value) in changes {
        let checked = check_name(name).map_err(|reason| SettingRefused { name: name.clone(), reason });
        // A value that a newer release has stored can still be removed.
        if checked.is_err() && value.is_none() && stored.contains_key(name) {
            continue;
        }
        checked?;
        wanted.extend(value.clone().or_else(|| value_of(configured, name)).map(|value| (name.as_str(), value)));
    }
    let wanted: Vec<(&str, &str)> = wanted.iter().map(|(name, value)| (*name, value.as_str())).collect();
    let after = overlay(configured, &stored).changed(&wanted);
    let after = after.map_err(|(name, error)| SettingRefused { name, reason: refusal_reason(error) })?;
    for (name, value) in changes {
        let key = format!("{PREFIX}{name}").into_bytes();
        let revision = stored.get(name).map_or(1, |stored| stored.revision.wrapping_add(1));
        match value.as_ref().and_then(|_| value_of(&after, name)) {
            Some(text) => metadata.insert(key, format!("{revision} {text}").into_bytes()),
            None => metadata.remove(&key),
        };
    }
    Ok(())
}

/// Returns `configured` with those of the stored values that are valid with it.
fn overlay(configured: &Settings, stored: &StoredSettings) -> Settings {
    let mut settings = configured.clone();
    let values = stored.iter().map(|(name, value)| (name.as_str(), value.text.as_str()));
    apply_valid(values.collect(), |changes| {
        let changed = settings.changed(changes);
        settings = changed.map_err(|(name, error)| SettingRefused { name, reason: refusal_reason(error) })?;
        Ok(())
    });
    settings
}

/// Passes as many of `changes` to `apply` as it accepts, and returns the reason for each of the others.
pub(super) fn apply_valid(
    changes: Vec<(&str, &str)>,
    mut apply: impl FnMut(&[(&str, &str)]) -> Result<(), SettingRefused>,
) -> BTreeMap<String, String> {
    let mut refused = BTreeMap::new();
    let mut rest = Vec::new();
    for (name, value) in changes {
        match check_name(name) {
            Ok(()) => rest.push((name, value)),
            Err(reason) => drop(refused.insert(name.to_owned(), reason.to_string())),
        }
    }
    // Some values are valid only together, or in one order.
    while !rest.is_empty() && apply(&rest).is_err() {
        let (count, mut reasons) = (rest.len(), Vec::new());
        rest.retain(|change| {
            let refusal = apply(&[*change]).err();
            reasons.extend(refusal.iter().map(|refusal| (change.0.to_owned(), describe(change.0, refusal))));
            refusal.is_some()
        });
        if rest.len() == count {
            refused.extend(reasons);
            break;
        }
    }
    refused
}

/// Describes why a value of `name` was refused. The refusal may name another setting that conflicts with it.
fn describe(name: &str, refusal: &SettingRefused) -> String {
    if refusal.name == name {
        refusal.reason.to_string()
    } else {
        format!("{}: {}", plain(&refusal.name), refusal.reason)
    }
}

#[cfg(test)]
mod tests {
    use annulus_config::{Origin, Settings};
    use annulus_model::ring::Metadata;

    use super::{overlay, read, value_of, write};

    fn change(metadata: &mut Metadata, changes: &[(&str, Option<&str>)]) -> Result<(), String> {
        let changes: Vec<_> =
            changes.iter().map(|(name, value)| ((*name).to_owned(), value.map(str::to_owned))).collect();
        write(metadata, &changes, &Settings::new()).map_err(|refusal| format!("{}: {}", refusal.name, refusal.reason))
    }

    #[test]
    fn values_are_stored_in_canonical_form_with_a_revision() {
        let mut metadata = Metadata::from([(b"user/app".to_vec(), b"1 other".to_vec())]);
        change(&mut metadata, &[("move-bandwidth", Some("20 mib"))]).unwrap();
        change(&mut metadata, &[("move-bandwidth", Some("20971520"))]).unwrap();
        assert_eq!(metadata[&b"setting/move-bandwidth"[..]], b"2 20MB");
        let limits = "client-output-buffer-limit";
        change(&mut metadata, &[(limits, Some("normal 5 0 0")), ("move-bandwidth", None)]).unwrap();
        change(&mut metadata, &[(limits, Some("pubsub 7 0 0"))]).unwrap();
        assert_eq!(read(&metadata)[limits].text, "normal 5 0 0 slave 268435456 67108864 60 pubsub 7 0 0");
        assert_eq!((read(&metadata).len(), metadata.len()), (1, 2));
    }

    #[test]
    fn change_must_be_valid_together_with_the_stored_values() {
        let mut metadata = Metadata::new();
        assert!(change(&mut metadata, &[("autoscale", Some("on"))]).unwrap_err().contains("set autoscale-max too"));
        change(&mut metadata, &[("autoscale-max", Some("4"))]).unwrap();
        change(&mut metadata, &[("autoscale", Some("on"))]).unwrap();
        assert!(change(&mut metadata, &[("autoscale-max", None)]).unwrap_err().contains("set autoscale-max too"));
        change(&mut metadata, &[("autoscale-max", None), ("autoscale", None)]).unwrap();
        assert!(metadata.is_empty());
    }

    #[test]
    fn unusable_values_do_not_block_others_and_can_be_removed() {
        let stored = [("future", "1 x"), ("autoscale", "1 on"), ("autoscale-max", "1 4"), ("timeout", "1 1.5")];
        let mut metadata: Metadata =
            stored.map(|(name, value)| (format!("setting/{name}").into_bytes(), value.into())).into();
        let values = |configured: &Settings, metadata: &Metadata| {
            let settings = overlay(configured, &read(metadata));
            ["autoscale", "autoscale-max", "timeout"].map(|name| value_of(&settings, name).unwrap()).join(" ")
        };
        assert_eq!(values(&Settings::new(), &metadata), "on 4 0");
        change(&mut metadata, &[("timeout", Some("7")), ("future", None)]).unwrap();
        let mut conflicting = Settings::new();
        conflicting.set("autoscale-min", "5", Origin::Default).unwrap();
        assert_eq!(values(&conflicting, &metadata), "advise 0 7");
        assert_eq!(change(&mut metadata, &[("future", None)]), Err("future: there is no such setting".into()));
    }
}
