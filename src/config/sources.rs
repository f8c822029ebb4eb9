//! Loads and validates a configuration. Flags override environment variables, which override the file, which overrides
//! the defaults.

use std::ffi::{OsStr, OsString};
use std::net::SocketAddr;
use std::path::PathBuf;

use annulus_base::types::PartitionLayout;
use annulus_env::Disk;
use annulus_env::os::others_can_read;
use annulus_frontend::command::EventClasses;

use crate::error::{Error, Origin};
use crate::pair_limit::VALUE_BUFFERS;
use crate::settings::{Settings, is_loopback};
use crate::table::SPECS;
use crate::{file, secrets};

/// The variable that names the configuration file.
const FILE_VARIABLE: &str = "ANNULUS_CONFIG";
/// The variable in which `annulus scaler` names the nodes that have left. It is not a setting, but a node started by
/// the scaler's command inherits it.
pub const LEFT_VARIABLE: &str = "ANNULUS_LEFT";
const PREFIX: &str = "ANNULUS_";
/// The prefix of the variables that the command-line tools read.
const TOOL_PREFIX: &str = "ANNULUS_CLI_";

/// The inputs from which a configuration is loaded.
#[derive(Clone, Debug, Default)]
pub struct Sources {
    /// The file, if a flag names one.
    pub file: Option<PathBuf>,
    /// All environment variables. Those that do not start with `ANNULUS_` are ignored.
    pub variables: Vec<(OsString, OsString)>,
    /// Names and values of the flags that were given.
    pub flags: Vec<(String, String)>,
}

/// A validated configuration.
#[derive(Clone, Debug)]
pub struct Config {
    /// The values of all settings.
    pub settings: Settings,
    /// The file that was read.
    pub file: Option<PathBuf>,
}

impl Config {
    /// Reads all sources and checks that the values are consistent.
    ///
    /// # Errors
    /// Returns the first error, with its origin.
    pub fn load(sources: &Sources, disk: &dyn Disk) -> Result<Config, Error> {
        let named = || sources.variables.iter().find(|(name, _)| name == FILE_VARIABLE);
        let file = sources.file.clone().or_else(|| named().map(|(_, path)| PathBuf::from(path)));
        let mut settings = Settings::new();
        if let Some(path) = &file {
            file::read(&mut settings, disk, path)?;
        }
        for (variable, text) in &sources.variables {
            set_variable(&mut settings, variable, text)?;
        }
        for (name, text) in &sources.flags {
            settings.set(name, text, Origin::Flag(name.clone()))?;
        }
        secrets::read(&mut settings, disk)?;
        settings.check()?;
        Ok(Config { settings, file })
    }

    /// Logs warnings about values that are valid but probably unintended.
    pub fn log_warnings(&self) {
        self.settings.warnings().iter().for_each(|warning| tracing::warn!("{warning}"));
        self.settings.whitespace_warnings().iter().for_each(|warning| tracing::warn!("{warning}"));
        self.settings.unused_tls_warning().iter().for_each(|warning| tracing::warn!("{warning}"));
        for path in self.settings.secret_files().into_iter().filter(|path| others_can_read(path)) {
            tracing::warn!(path = %path.display(), "other users of this machine can read the secret in this file: chmod 600");
        }
    }
}

fn set_variable(settings: &mut Settings, variable: &OsStr, value: &OsStr) -> Result<(), Error> {
    // A name that is not UTF-8 matches no setting, and is reported as unknown if it has the prefix.
    let variable = &*variable.to_string_lossy();
    if !variable.starts_with(PREFIX)
        || [FILE_VARIABLE, LEFT_VARIABLE].contains(&variable)
        || variable.starts_with(TOOL_PREFIX)
        || is_kubernetes_variable(variable)
    {
        return Ok(());
    }
    let origin = Origin::Variable(variable.to_owned());
    let Some(text) = value.to_str() else {
        let what = "the value is not valid UTF-8; encode random bytes as text (openssl rand -hex 32)";
        return Err(Error::Syntax { place: origin, what: what.to_owned() });
    };
    match SPECS.iter().find(|spec| spec.variable() == variable) {
        Some(spec) => settings.set(spec.name, text, origin),
        // Convert the name to a setting's spelling, so that the error suggests the nearest one.
        None => settings.set(&variable[PREFIX.len()..].to_ascii_lowercase().replace('_', "-"), text, origin),
    }
}

/// Returns whether Kubernetes sets this variable in every container for a service named `annulus`.
fn is_kubernetes_variable(variable: &str) -> bool {
    ["ANNULUS_SERVICE_", "ANNULUS_PORT_"].iter().any(|start| variable.starts_with(start)) || variable == "ANNULUS_PORT"
}

impl Settings {
    /// Checks that the values are consistent and supported by this version.
    ///
    /// # Errors
    /// [`Error::Unfit`].
    pub fn check(&self) -> Result<(), Error> {
        self.check_cluster()?;
        self.layout()?;
        let has_credentials = !self.text("requirepass").is_empty() || !self.text("aclfile").is_empty();
        if self.is_exposed() && !has_credentials && !self.is_on("allow-open") {
            let what = format!(
                "other machines can reach {}, and no password is set: set requirepass or aclfile, listen on 127.0.0.1, \
                 or allow it with allow-open",
                self.exposed_address().unwrap_or(self.listen())
            );
            // Either setting could be at fault. After CONFIG SET it is the password.
            let name = if *self.place("requirepass") == Origin::Command { "requirepass" } else { "listen" };
            return Err(self.conflict(name, what));
        }
        if EventClasses::parse(self.text("notify-keyspace-events")).is_none() {
            return Err(self.conflict("notify-keyspace-events", EventClasses::INVALID));
        }
        if parse_percentiles(self.text("latency-tracking-info-percentiles")).is_none() {
            return Err(self.conflict("latency-tracking-info-percentiles", "it must be up to 32 numbers from 0 to 100"));
        }
        if let Some(port) = self.sentinel_port()
            && (self.tls_port() == Some(port) || self.listens().iter().any(|listen| listen.port() == port))
        {
            return Err(self.conflict("sentinel-port", "it must differ from the ports of listen and tls-port"));
        }
        // The path appears in the lines of INFO, MONITOR and CLIENT LIST.
        if self.text("unixsocket").contains(char::is_control) {
            return Err(self.conflict("unixsocket", "the path must not contain control characters"));
        }
        self.unix_socket_mode()?;
        self.check_tls()?;
        self.check_scaling()?;
        self.check_sizes()
    }

    /// Returns the keyspace events that are enabled.
    #[doc(hidden)]
    pub fn event_classes(&self) -> EventClasses {
        EventClasses::parse(self.text("notify-keyspace-events")).unwrap_or_default()
    }

    /// Returns the percentiles of INFO latencystats, or `None` if it lists no commands.
    #[doc(hidden)]
    pub fn latency_percentiles(&self) -> Option<Vec<f64>> {
        let percentiles = parse_percentiles(self.text("latency-tracking-info-percentiles"));
        percentiles.filter(|_| self.text("latency-tracking") == "yes")
    }

    /// Returns the partitions of a new cluster.
    #[doc(hidden)]
    pub fn layout(&self) -> Result<PartitionLayout, Error> {
        PartitionLayout::new(self.count("partitions") as u16).map_err(|what| self.conflict("partitions", what))
    }

    /// Checks the autoscaling bounds. Enabling autoscaling requires a maximum node count.
    fn check_scaling(&self) -> Result<(), Error> {
        let (least, most) = (self.count("autoscale-min"), self.count("autoscale-max"));
        if most == 0 && self.text("autoscale") == "on" {
            return Err(
                self.conflict("autoscale", "set autoscale-max too: the maximum number of nodes per data centre")
            );
        }
        if (1..least).contains(&most) {
            let what = format!("must not be less than autoscale-min ({least})");
            return Err(self.conflict("autoscale-max", what));
        }
        Ok(())
    }

    /// Checks the settings of a node that joins or bootstraps a multi-node cluster at its first start.
    fn check_cluster(&self) -> Result<(), Error> {
        let is_joining = !self.join().is_empty();
        if is_joining && self.count("found") > 0 {
            return Err(self.conflict("join", "cannot both bootstrap and join a cluster: set either found or join"));
        }
        let Some(peers) = self.derived("peer-listen", 10_000)?.filter(|_| is_joining || self.count("found") > 1) else {
            return Ok(());
        };
        self.check_among_peers(peers)
    }

    /// Checks that a node with the peer address `peers` can be part of a multi-node cluster.
    ///
    /// # Errors
    /// [`Error::Unfit`].
    pub fn check_among_peers(&self, peers: SocketAddr) -> Result<(), Error> {
        if peers.ip().is_unspecified() && self.text("announce-host").is_empty() {
            let what = format!(
                "other nodes cannot connect to {peers}: set peer-listen to a specific local address, or announce-host \
                 to an address that reaches this node"
            );
            return Err(self.conflict("peer-listen", what));
        }
        if !is_loopback(peers.ip()) && self.text("cluster-secret").is_empty() {
            let what = format!(
                "other machines can reach {peers}, so a cluster secret is required: set the same one on every node"
            );
            return Err(self.conflict("cluster-secret", what));
        }
        Ok(())
    }

    fn check_sizes(&self) -> Result<(), Error> {
        for (buffer, count) in VALUE_BUFFERS {
            self.check_fit(count, ("max-pair-bytes", self.max_value_bytes()), buffer)?;
        }
        self.check_fit(2, ("query-buffer-max", self.bytes("query-buffer-max")), "connection-buffers-max")?;
        self.derived("peer-listen", 10_000)?;
        self.http_listens(2_000)?;
        Ok(())
    }

    /// Checks that `count` times the `bytes` of the setting `small` fit into the size `large`. The error names the
    /// setting that the user has changed.
    fn check_fit(&self, count: u64, (small, bytes): (&'static str, u64), large: &'static str) -> Result<(), Error> {
        if bytes.saturating_mul(count) <= self.bytes(large) {
            return Ok(());
        }
        let is_default = |name| *self.place(name) == Origin::Default;
        if is_default(small) && !is_default(large) {
            return Err(self.conflict(large, format!("must be at least {count} times {small} ({})", self.value(small))));
        }
        Err(self.conflict(small, format!("must be at most 1/{count} of {large}")))
    }
}

fn parse_percentiles(text: &str) -> Option<Vec<f64>> {
    let parse = |word: &str| word.parse().ok().filter(|number| (0.0..=100.0).contains(number));
    text.split_whitespace().map(parse).collect::<Option<Vec<f64>>>().filter(|numbers| numbers.len() <= 32)
}

#[cfg(test)]
mod tests {
    use std::path::{Path, PathBuf};

    use annulus_env::sim::SimMachine;
    use annulus_env::{Env, OpenMode};

    use super::{Config, Sources};

    fn pairs<T: From<String>>(pairs: &[(&str, &str)]) -> Vec<(T, T)> {
        pairs.iter().map(|(name, value)| ((*name).to_owned().into(), (*value).to_owned().into())).collect()
    }

    fn machine(text: &str) -> Env {
        let env = SimMachine::new(1).env();
        env.disk.make_dir(Path::new("/etc")).expect("a memory disk makes directories");
        let file = env.disk.open(Path::new("/etc/a.toml"), OpenMode::CreateNew).expect("a memory disk makes files");
        file.write_at(text.as_bytes(), 0).expect("a memory disk takes bytes");
        env
    }

    fn load(text: &str, variables: &[(&str, &str)], flags: &[(&str, &str)]) -> Result<Config, String> {
        let file = Some(PathBuf::from("/etc/a.toml"));
        let sources = Sources { file, variables: pairs(variables), flags: pairs(flags) };
        Config::load(&sources, &*machine(text).disk).map_err(|error| error.to_string())
    }

    #[test]
    fn precedence_is_flag_variable_file_default() {
        let text = "weight = 1\nmax-clients = 1\nreactors = 1";
        let variables = [("ANNULUS_WEIGHT", "2"), ("ANNULUS_MAX_CLIENTS", "2"), ("HOME", "/")];
        let config = load(text, &variables, &[("weight", "3")]).expect("all are allowed");
        let names = ["weight", "max-clients", "reactors", "read-threads"];
        assert_eq!(names.map(|name| config.settings.number(name)), [3, 2, 1, 6]);
        let origins = names.map(|name| config.settings.place(name).to_string());
        assert_eq!(origins, ["flag --weight", "variable ANNULUS_MAX_CLIENTS", "/etc/a.toml:3", "default"]);
    }

    #[test]
    fn errors_name_their_origin() {
        let check = |variables: &[(&str, &str)], flags: &[(&str, &str)], expected: &str| {
            let error = load("", variables, flags).expect_err("it is a mistake");
            assert!(error.starts_with(expected), "{error}");
        };
        check(
            &[("ANNULUS_LISTNE", "x")],
            &[],
            "variable ANNULUS_LISTNE: there is no setting `listne` (did you mean `listen`?)",
        );
        check(&[("ANNULUS_WEIGHT", "x")], &[], "variable ANNULUS_WEIGHT: `weight` cannot be \"x\"; allowed: a whole");
        check(&[], &[("join", "a")], "flag --join: `join` cannot be \"a\"; allowed: HOST:PORT, or several");
        let both = [("found", "3"), ("join", "127.0.0.1:1")];
        check(&[], &both, "flag --join: `join`: cannot both bootstrap and join a cluster");
        let anywhere = [("found", "3"), ("peer-listen", "0.0.0.0:1")];
        check(&[], &anywhere, "flag --peer-listen: `peer-listen`: other nodes cannot connect to 0.0.0.0:1");
        let announced = [("announce-host", "a.example"), ("cluster-secret", "x")];
        assert!(load("", &[], &[&anywhere[..], &announced].concat()).is_ok(), "they connect elsewhere");
        let open = [("found", "3"), ("peer-listen", "10.0.0.1:1")];
        check(&[], &open, "default: `cluster-secret`: other machines can reach 10.0.0.1:1");
        check(&[], &[("listen", "0.0.0.0:1")], "flag --listen: `listen`: other machines can reach 0.0.0.0:1");
        check(
            &[],
            &[("listen", "127.0.0.1:60000")],
            "flag --listen: `listen`: the port derived for peer-listen, 70000, is too high",
        );
        check(&[], &[("max-pair-bytes", "32MB")], "flag --max-pair-bytes: `max-pair-bytes`: must be at most 1/4");
        check(
            &[],
            &[("memtable-bytes", "1MB")],
            "flag --memtable-bytes: `memtable-bytes`: must be at least 4 times max-pair-bytes (1MB)",
        );
        check(&[], &[("query-buffer-max", "33MB")], "flag --query-buffer-max: `query-buffer-max`: must be at most 1/2");
        let missing = Sources { file: Some("/none.toml".into()), ..Sources::default() };
        let error = Config::load(&missing, &*machine("").disk).expect_err("there is no such file");
        assert!(error.to_string().starts_with("/none.toml: "), "{error}");
    }

    #[test]
    fn exposed_listener_needs_password_or_allow_open() {
        let open = ("listen", "0.0.0.0:7000");
        for other in [("requirepass", "secret"), ("allow-open", "true")] {
            assert!(load("", &[], &[open, other]).is_ok(), "{other:?}");
        }
        assert!(
            load("", &[("ANNULUS_PORT", "tcp://10.0.0.1:6379"), ("ANNULUS_SERVICE_HOST", "10.0.0.1")], &[]).is_ok()
        );
    }
}
