//! CONFIG: reads and changes the node's settings, and emulates the Redis parameters that clients ask for.
//!
//! A Redis parameter ([`PARAMETERS`]) shows its equivalent here. Most are immutable, but setting one to its current
//! value succeeds, because test suites and tools do that as a precaution. Aliases, settings without effect and the
//! reasons for refusals are in `redis_settings.rs`.
//!
//! Invariant: names are checked first, in the order given, then values; either all settings change or none does.
//!
//! Source: Redis 7.0.15 `config.c`, for the order of the checks and the error texts.

use std::borrow::Cow;
use std::collections::BTreeMap;

use annulus_base::types::{Args, glob_match};

use crate::command::admin::{Admin, RefusedReason, Setting, SettingRefused};
use crate::command::context::{FinishContext, FinishResult, finish_ok, plan_nothing};
use crate::command::error::CommandError;
use crate::command::events::finish_config_set;
use crate::command::help::reply_help;
use crate::command::keys::encoding::EncodingLimits;
use crate::command::server::redis_settings::{
    ALIASES, CACHE_MODE_SETTINGS, LOG_LEVELS, RedisSetting, START_CACHE_MODE,
};
use crate::command::table::{Command, CommandFlags, CommandGroup, FinishFn};

const COLD: CommandFlags = CommandFlags::UNBATCHED
    .with(CommandFlags::ADMIN)
    .with(CommandFlags::NOSCRIPT)
    .with(CommandFlags::LOADING)
    .with(CommandFlags::STALE);

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] =
    &[Command::new("config", -2, CommandFlags::NONE, (plan_nothing, finish_ok))
        .docs(CommandGroup::Server, "2.0.0", "Shows and changes settings.")
        .subcommands(SUBCOMMANDS)];

static SUBCOMMANDS: &[Command] = &[
    sub("get parameter ...", -3, (COLD, finish_get), "Shows the settings whose names match the patterns."),
    sub(
        "set (parameter value) ...",
        -4,
        (COLD.with(CommandFlags::SECRET).with(CommandFlags::AUDITED), finish_set),
        "Changes settings atomically.",
    ),
    sub("resetstat", 2, (COLD, finish_resetstat), "Resets the statistics reported by INFO."),
    sub("rewrite", 2, (COLD, finish_rewrite), "Not supported: the server does not write its configuration file."),
    sub("help", 2, (COLD, finish_help), "Lists the subcommands."),
];

const fn sub(usage: &'static str, arity: i16, run: (CommandFlags, FinishFn), summary: &'static str) -> Command {
    Command::new(usage, arity, run.0, (plan_nothing, run.1)).docs(CommandGroup::Server, "2.0.0", summary)
}

/// Where the value of a Redis parameter comes from.
#[derive(Clone, Copy)]
enum ParameterSource {
    /// A constant.
    Fixed(&'static str),
    /// The Annulus setting with this name.
    Setting(&'static str),
    /// A value computed from the settings and the node's identity.
    Computed(fn(&dyn Admin, &Settings) -> String),
    /// `log-level`, translated to Redis's level names.
    LogLevel,
}

/// The node's settings by name.
type Settings = BTreeMap<&'static str, Setting>;

/// Redis parameters that have no setting of the same name.
const PARAMETERS: &[(&str, ParameterSource)] = &[
    ("appendfsync", ParameterSource::Computed(appendfsync)),
    ("appendonly", ParameterSource::Fixed("yes")),
    ("bind", ParameterSource::Computed(|admin, _| admin.identity().client_address.ip().to_string())),
    ("cluster-require-full-coverage", ParameterSource::Fixed("yes")),
    ("databases", ParameterSource::Fixed("32")),
    ("loglevel", ParameterSource::LogLevel),
    ("maxmemory", ParameterSource::Fixed("0")),
    ("port", ParameterSource::Computed(|admin, _| admin.identity().client_address.port().to_string())),
    ("proto-max-bulk-len", ParameterSource::Fixed("536870912")),
    ("protected-mode", ParameterSource::Computed(protected_mode)),
    ("replica-read-only", ParameterSource::Fixed("yes")),
    ("save", ParameterSource::Fixed("")),
    ("slave-read-only", ParameterSource::Fixed("yes")),
];

fn appendfsync(_: &dyn Admin, settings: &Settings) -> String {
    let word = match settings["durability"].value.as_str() {
        "sync" => "always",
        "everysec" => "everysec",
        _ => "no",
    };
    word.to_owned()
}

fn protected_mode(_: &dyn Admin, settings: &Settings) -> String {
    if settings["allow-open"].value == "true" { "no".to_owned() } else { "yes".to_owned() }
}

impl ParameterSource {
    fn show(self, admin: &dyn Admin, settings: &Settings) -> String {
        match self {
            ParameterSource::Fixed(value) => value.to_owned(),
            ParameterSource::Setting(name) => settings[name].value.clone(),
            ParameterSource::Computed(make) => make(admin, settings),
            ParameterSource::LogLevel => {
                let ours = &settings["log-level"].value;
                let found = LOG_LEVELS.iter().find(|(name, _)| name == ours);
                found.map_or_else(String::new, |(_, theirs)| (*theirs).to_owned())
            }
        }
    }
}

fn settings_of(admin: &dyn Admin) -> Settings {
    admin.settings().into_iter().map(|setting| (setting.name, setting)).collect()
}

fn parameters() -> impl Iterator<Item = (&'static str, ParameterSource)> {
    let source = |name: &'static str| match name {
        "cluster-mode" => ParameterSource::Computed(cluster_enabled),
        _ => ParameterSource::Setting(name),
    };
    ALIASES.iter().map(move |&(alias, name)| (alias, source(name))).chain(PARAMETERS.iter().copied())
}

fn cluster_enabled(admin: &dyn Admin, _: &Settings) -> String {
    String::from(if admin.tunables().shows_cluster() { "yes" } else { "no" })
}

fn parameter(name: &str) -> Option<ParameterSource> {
    parameters().find(|(known, _)| *known == name).map(|(_, source)| source)
}

fn finish_get(finishing: &mut FinishContext<'_>) -> FinishResult {
    let admin = &*finishing.services.admin;
    let settings = settings_of(admin);
    let ours = settings.values().filter(|setting| !setting.is_secret);
    let ours = ours.map(|setting| (setting.name, setting.value.clone()));
    let theirs = parameters().map(|(name, source)| (name, source.show(admin, &settings)));
    let patterns: Vec<Vec<u8>> = finishing.args.iter().skip(2).map(<[u8]>::to_ascii_lowercase).collect();
    let is_asked = |name: &str| patterns.iter().any(|pattern| glob_match(pattern, name.as_bytes()));
    let limits = admin.tunables().encoding_limits.all().map(|(name, value)| (name, value.to_string()));
    let asked: Vec<(&str, String)> = ours.chain(theirs).chain(limits).filter(|(name, _)| is_asked(name)).collect();
    finishing.reply.map(asked.len());
    for (name, value) in asked {
        finishing.reply.bulk(name.as_bytes());
        finishing.reply.bulk(value.as_bytes());
    }
    FinishResult::Done
}

fn finish_set(finishing: &mut FinishContext<'_>) -> FinishResult {
    let (services, args) = (finishing.services, finishing.args);
    finish_config_set(finishing, || set(&*services.admin, args))
}

/// One name-value pair of `CONFIG SET`.
struct ConfigChange<'a> {
    /// The name as the client wrote it.
    name: Cow<'a, str>,
    /// The setting to change, or `None` if no setting is affected.
    setting: Option<&'static str>,
    /// One of the [`EncodingLimits`], with its new value.
    encoding_limit: Option<(usize, i64)>,
    value: Cow<'a, str>,
}

fn set(admin: &dyn Admin, args: Args<'_>) -> Result<(), CommandError> {
    if !args.count().is_multiple_of(2) {
        return Err(CommandError::SYNTAX);
    }
    let settings = settings_of(admin);
    let mut requested: Vec<ConfigChange<'_>> = Vec::new();
    for index in (2..args.count()).step_by(2) {
        let (name, value) = (args.get(index), args.get(index + 1));
        let change = parse_change(admin, &settings, (name, value))
            .map_err(|reason| to_error(&String::from_utf8_lossy(name), &reason))?;
        let is_same = |other: &ConfigChange<'_>| {
            other.name.eq_ignore_ascii_case(&change.name)
                || (change.setting.is_some() && other.setting == change.setting)
        };
        if requested.iter().any(is_same) {
            return Err(refused(&change.name, "duplicate parameter"));
        }
        if let Some(name) = change.setting.filter(|name| CACHE_MODE_SETTINGS.contains(name))
            && !settings[name].value.eq_ignore_ascii_case(&change.value)
        {
            let reason = format!("eviction deletes data, so it is set for the whole cluster: {START_CACHE_MODE}");
            return Err(refused(&change.name, &reason));
        }
        requested.push(change);
    }
    let changes: Vec<(&str, &str)> =
        requested.iter().filter_map(|change| Some((change.setting?, &*change.value))).collect();
    let changed = admin.set_settings(&changes).map_err(|SettingRefused { name, reason }| {
        let asked = requested.iter().find(|change| change.setting == Some(name.as_str()));
        let asked = asked.map_or(name.as_str(), |change| &change.name);
        to_error(asked, &reason)
    });
    changed.inspect(|()| {
        requested
            .iter()
            .filter_map(|change| change.encoding_limit)
            .for_each(|limit| admin.tunables().encoding_limits.set(limit));
    })
}

/// Resolves a name and a value, in any form that `CONFIG SET` accepts, to a setting of the node and its value.
///
/// # Errors
/// The reason why they change no setting.
pub(in crate::command) fn resolve_setting(
    admin: &dyn Admin,
    pair: (&[u8], &[u8]),
) -> Result<(&'static str, String), String> {
    match parse_change(admin, &settings_of(admin), pair).map_err(|reason| reason.to_string())? {
        ConfigChange { setting: Some(setting), .. } if RedisSetting::ignored().any(|(name, ..)| name == setting) => {
            Err("it has no effect; use CONFIG SET".into())
        }
        ConfigChange { setting: Some(setting), value, .. } => Ok((setting, value.into_owned())),
        ConfigChange { encoding_limit: Some(_), .. } => Err("it affects only OBJECT ENCODING; use CONFIG SET".into()),
        ConfigChange { .. } => Err(RefusedReason::Immutable.to_string()),
    }
}

/// Returns `name` in lower case, or the setting that it stands for if it is a Redis parameter.
pub(in crate::command) fn setting_name(name: &[u8]) -> String {
    let lower = String::from_utf8_lossy(name).to_ascii_lowercase();
    match parameter(&lower) {
        Some(ParameterSource::Setting(name)) => name.to_owned(),
        Some(ParameterSource::LogLevel) => "log-level".to_owned(),
        Some(ParameterSource::Fixed(_) | ParameterSource::Computed(_)) | None => lower,
    }
}

/// Resolves a name and a value to the change that they request.
fn parse_change<'a>(
    admin: &dyn Admin,
    settings: &Settings,
    (name, value): (&'a [u8], &'a [u8]),
) -> Result<ConfigChange<'a>, RefusedReason> {
    let asked = String::from_utf8_lossy(name);
    // A lossy conversion would silently set a different password.
    let value = std::str::from_utf8(value).map_err(|_| RefusedReason::InvalidValue("argument must be UTF-8".into()))?;
    let value = Cow::Borrowed(value);
    let lower = asked.to_ascii_lowercase();
    if let Some(limit) = EncodingLimits::parse(&lower, &value) {
        let limit = Some(limit.map_err(RefusedReason::InvalidValue)?);
        return Ok(ConfigChange { name: asked, setting: None, encoding_limit: limit, value });
    }
    let is_unchanged = parameter(&lower).is_some_and(|source| source.show(admin, settings) == value);
    let (setting, value) = match (RedisSetting::parse(&lower, &value), settings.get(lower.as_str())) {
        (None, Some(setting)) if setting.is_mutable => (Some(setting.name), value),
        // `cluster-enabled` is immutable in Redis, and setting it to `yes` as a precaution must not end `sharded`.
        (Some(RedisSetting::Alias("cluster-mode", _)), _) if is_unchanged => (None, value),
        (Some(RedisSetting::Alias("cluster-mode", _)), _) => {
            let reason = format!("{}; use RING CONFIG SET cluster-mode", RefusedReason::Immutable);
            return Err(RefusedReason::Failed(reason));
        }
        (Some(RedisSetting::Alias(name, value) | RedisSetting::Kept(name, value)), _) if settings[name].is_mutable => {
            (Some(name), Cow::Owned(value))
        }
        (Some(RedisSetting::Invalid(what)), _) => return Err(RefusedReason::InvalidValue(what)),
        (Some(RedisSetting::MaxMemory(false)), _) => (None, value),
        _ if is_unchanged => (None, value),
        (Some(RedisSetting::MaxMemory(true)), _) => {
            let reason = format!("data is on disk, not in memory; to evict keys, use {START_CACHE_MODE}");
            return Err(RefusedReason::Failed(reason));
        }
        (Some(RedisSetting::Refused(reason)), _) => {
            return Err(RefusedReason::Failed(format!("{}; {reason}", RefusedReason::Immutable)));
        }
        (None, None) if parameter(&lower).is_none() => return Err(RefusedReason::Unknown),
        _ => return Err(RefusedReason::Immutable),
    };
    Ok(ConfigChange { name: asked, setting, encoding_limit: None, value })
}

fn to_error(name: &str, reason: &RefusedReason) -> CommandError {
    match reason {
        RefusedReason::Unknown => {
            CommandError::line(format!("ERR Unknown option or number of arguments for CONFIG SET - '{name}'"))
        }
        reason => refused(name, &reason.to_string()),
    }
}

fn refused(name: &str, what: &str) -> CommandError {
    CommandError::line(format!("ERR CONFIG SET failed (possibly related to argument '{name}') - {what}"))
}

fn finish_resetstat(finishing: &mut FinishContext<'_>) -> FinishResult {
    let services = finishing.services;
    services.stats.reset(services.admin.status().totals());
    finishing.ok()
}

fn finish_rewrite(finishing: &mut FinishContext<'_>) -> FinishResult {
    let line = match &finishing.services.admin.identity().config_file {
        None => "ERR The server is running without a config file",
        Some(_) => {
            "ERR The server does not write its config file; edit it manually (`annulus config --print` prints one)"
        }
    };
    finishing.fail(&CommandError::text(line))
}

fn finish_help(finishing: &mut FinishContext<'_>) -> FinishResult {
    reply_help(finishing, "CONFIG", SUBCOMMANDS)
}
