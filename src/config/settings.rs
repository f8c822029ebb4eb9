//! The values of all settings, and where each came from.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use annulus_model::quorum::ConsistencyLevel;

use crate::error::{Error, Origin};
use crate::output_limits::OutputLimits;
use crate::pair_limit::VALUE_BUFFERS;
use crate::secrets;
use crate::table::{self, SPECS, Spec};
use crate::value::{Listen, Value, ValueError};

/// A value for every setting of the table.
#[derive(Clone, Debug)]
pub struct Settings {
    values: Vec<(Value, Origin)>,
    /// The values of Redis's settings that only `CONFIG GET` and `OBJECT ENCODING` use, in the order last set.
    kept: Vec<(&'static str, String)>,
    /// Warnings about values that are valid but probably unintended.
    warnings: Vec<String>,
}

impl Settings {
    /// Returns the default settings.
    #[must_use]
    pub fn new() -> Self {
        let default = |spec: &Spec| spec.kind.parse(spec.default).expect("a test checks that every default is valid");
        let values = SPECS.iter().map(|spec| (default(spec), Origin::Default)).collect();
        Settings { values, kept: Vec::new(), warnings: Vec::new() }
    }

    /// Iterates over all settings and their values, in table order.
    pub fn iter(&self) -> impl Iterator<Item = (&'static Spec, &Value)> {
        SPECS.iter().zip(self.values.iter().map(|(value, _)| value))
    }

    /// Parses `text` and assigns it to a setting, which may have one of Redis's names.
    ///
    /// # Errors
    /// [`Error::Unknown`], [`Error::Value`] or [`Error::Unfit`], with the given origin.
    pub fn set(&mut self, name: &str, text: &str, place: Origin) -> Result<(), Error> {
        let Some((index, spec)) = table::find(name) else { return self.set_redis_name(name, text, place) };
        let value = spec.kind.parse(text).map_err(|error| invalid_value(spec, text, &place, &error))?;
        if text.is_empty() && secrets::is_secret(name) && !self.text(name).is_empty() {
            self.add_warning(format!("{place}: `{name}` is empty and overrides the value from {}", self.place(name)));
        }
        self.values[index] = (value, place);
        if self.has_default_pair_limit() && VALUE_BUFFERS.iter().any(|(buffer, _)| *buffer == name) {
            self.values[index_of("max-pair-bytes")].0 = Value::Bytes(self.default_pair_bytes());
        }
        if !self.has_default_pair_limit() && *self.place("max-string-bytes") == Origin::Default {
            self.values[index_of("max-string-bytes")].0 = Value::Bytes(self.bytes("max-pair-bytes"));
        }
        Ok(())
    }

    pub(super) fn keep(&mut self, name: &'static str, value: String) {
        self.kept.retain(|(other, _)| *other != name);
        self.kept.push((name, value));
    }

    /// Returns the values that were given for Redis's settings without a counterpart.
    #[doc(hidden)]
    pub fn kept(&self) -> &[(&'static str, String)] {
        &self.kept
    }

    /// Records a warning to log at startup.
    pub(super) fn add_warning(&mut self, warning: String) {
        self.warnings.push(warning);
    }

    /// Returns warnings about values that are valid but probably unintended.
    #[must_use]
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Replaces the value of the setting at `index` of the table.
    pub(super) fn replace(&mut self, index: usize, value: Value) {
        self.values[index] = (value, Origin::Command);
    }

    /// Returns where a setting's value came from.
    #[must_use]
    pub fn place(&self, name: &str) -> &Origin {
        &self.values[index_of(name)].1
    }

    /// Builds the error for a conflicting value of the setting `name`.
    pub(super) fn conflict(&self, name: &'static str, what: impl Into<String>) -> Error {
        Error::Unfit { place: self.place(name).clone(), name, what: what.into() }
    }

    /// Returns the value of a setting.
    ///
    /// # Panics
    /// If the table has no such setting.
    #[must_use]
    pub fn value(&self, name: &str) -> &Value {
        &self.values[index_of(name)].0
    }

    /// Returns the value of a text, word or choice setting.
    #[must_use]
    pub fn text(&self, name: &str) -> &str {
        match self.value(name) {
            Value::Text(text) => text,
            Value::Choice(word) => word,
            other => unreachable!("{name} is not a string: {other}"),
        }
    }

    /// Returns the value of a numeric setting.
    #[must_use]
    pub fn number(&self, name: &str) -> i64 {
        match self.value(name) {
            Value::Number(number) => *number,
            other => unreachable!("{name} is not a number: {other}"),
        }
    }

    /// Returns the value of a non-negative numeric setting.
    #[must_use]
    pub fn count(&self, name: &str) -> u64 {
        u64::try_from(self.number(name)).unwrap_or(0)
    }

    /// Returns the value of a size setting, in bytes.
    #[must_use]
    pub fn bytes(&self, name: &str) -> u64 {
        match self.value(name) {
            Value::Bytes(bytes) => *bytes,
            other => unreachable!("{name} is not a size: {other}"),
        }
    }

    /// Returns the value of a duration setting.
    #[must_use]
    pub fn duration(&self, name: &str) -> Duration {
        match self.value(name) {
            Value::Duration(duration) => *duration,
            other => unreachable!("{name} is not a duration: {other}"),
        }
    }

    /// Returns the client output buffer limits.
    #[must_use]
    pub fn output_limits(&self, name: &str) -> OutputLimits {
        match self.value(name) {
            Value::OutputLimits(limits) => *limits,
            other => unreachable!("{name} is not an output buffer limit: {other}"),
        }
    }

    /// Returns the value of a boolean setting.
    #[must_use]
    pub fn is_on(&self, name: &str) -> bool {
        *self.value(name) == Value::Switch(true)
    }

    /// Returns the first client address.
    #[must_use]
    pub fn listen(&self) -> SocketAddr {
        first_address(self.listens()[0])
    }

    /// Returns all client addresses; there is at least one.
    #[must_use]
    pub fn listens(&self) -> &[Listen] {
        match self.value("listen") {
            Value::Listen(all) => all,
            other => unreachable!("listen is not an address: {other}"),
        }
    }

    /// Returns the port at which the node is only a Sentinel.
    #[doc(hidden)]
    pub fn sentinel_port(&self) -> Option<u16> {
        Some(self.count("sentinel-port") as u16).filter(|port| *port > 0)
    }

    /// Returns the path of the Unix socket for clients.
    #[doc(hidden)]
    pub fn unix_socket(&self) -> Option<&str> {
        Some(self.text("unixsocket")).filter(|path| !path.is_empty())
    }

    /// Returns the permissions of that socket, or `None` if the umask decides.
    #[doc(hidden)]
    pub fn unix_socket_mode(&self) -> Result<Option<u16>, Error> {
        let mode = u16::from_str_radix(&self.count("unixsocketperm").to_string(), 8);
        let mode = mode.map_err(|_| self.conflict("unixsocketperm", "it must be an octal number, such as 770"))?;
        // YAML turns 0660 into 432, with which all users could connect. No such number lets the owner write.
        if mode & 0o600 == 0o400 {
            return Err(self.conflict("unixsocketperm", "the owner could not connect; in YAML, omit the leading zero"));
        }
        Ok(Some(mode).filter(|mode| *mode > 0))
    }

    /// Returns the HTTP addresses, which are empty if HTTP is off. By default they are the `listen` addresses with
    /// `offset` added to their ports.
    ///
    /// # Errors
    /// [`Error::Unfit`] if a resulting port is out of range.
    pub fn http_listens(&self, offset: u16) -> Result<Vec<Listen>, Error> {
        match self.value("http-listen") {
            Value::Listen(all) => Ok(all.clone()),
            Value::Off => Ok(Vec::new()),
            _ => self.listens().iter().map(|listen| self.with_port_offset(*listen, "http-listen", offset)).collect(),
        }
    }

    /// Returns the `--join` seeds (`HOST:PORT`). Empty if the node is not meant to join a cluster.
    #[must_use]
    pub fn join(&self) -> &[String] {
        match self.value("join") {
            Value::Places(places) => places,
            other => unreachable!("join is not a list of addresses: {other}"),
        }
    }

    /// Returns the value of a consistency level setting.
    #[must_use]
    pub fn level(&self, name: &str) -> ConsistencyLevel {
        match self.value(name) {
            Value::Level(level) => *level,
            other => unreachable!("{name} is not a consistency level: {other}"),
        }
    }

    /// Returns the address of the setting `name`, or `None` if it is off. By default it is the first `listen` address
    /// with `offset` added to its port.
    ///
    /// # Errors
    /// [`Error::Unfit`] if the resulting port is out of range.
    pub fn derived(&self, name: &'static str, offset: u16) -> Result<Option<SocketAddr>, Error> {
        match self.value(name) {
            Value::Address(address) => Ok(Some(*address)),
            Value::Listen(all) => Ok(all.first().copied().map(first_address)),
            Value::Off => Ok(None),
            _ => self.with_port_offset(self.listens()[0], name, offset).map(first_address).map(Some),
        }
    }

    /// Returns `listen` with `offset` added to its port, as the default of the setting `name`.
    fn with_port_offset(&self, listen: Listen, name: &str, offset: u16) -> Result<Listen, Error> {
        let port = first_address(listen).port();
        let moved = match port {
            // Port 0 asks for any free port, so the derived port can be any free one too.
            0 => 0,
            _ => port.checked_add(offset).ok_or_else(|| {
                let port = u32::from(port) + u32::from(offset);
                let what = format!("the port derived for {name}, {port}, is too high; set {name} or use a lower port");
                self.conflict("listen", what)
            })?,
        };
        Ok(match listen {
            Listen::At(address) => Listen::At(SocketAddr::new(address.ip(), moved)),
            Listen::Localhost(_) => Listen::Localhost(moved),
        })
    }

    /// Returns whether clients can reach the node from other machines.
    #[must_use]
    pub fn is_exposed(&self) -> bool {
        self.exposed_address().is_some()
    }

    /// Returns a client address that other machines can reach.
    pub(super) fn exposed_address(&self) -> Option<SocketAddr> {
        self.listens().iter().copied().map(first_address).find(|address| !is_loopback(address.ip()))
    }
}

impl Default for Settings {
    fn default() -> Self {
        Settings::new()
    }
}

/// Returns the socket address of `listen`. For `localhost` this is the IPv4 address, which every machine has.
fn first_address(listen: Listen) -> SocketAddr {
    match listen {
        Listen::At(address) => address,
        Listen::Localhost(port) => SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port),
    }
}

fn index_of(name: &str) -> usize {
    table::find(name).unwrap_or_else(|| unreachable!("the table has no setting {name}")).0
}

pub(super) fn is_loopback(address: IpAddr) -> bool {
    address.to_canonical().is_loopback()
}

fn invalid_value(spec: &'static Spec, text: &str, place: &Origin, error: &ValueError) -> Error {
    let allowed = match error {
        ValueError::NotANumber => spec.kind.to_string(),
        error => error.to_string(),
    };
    Error::Value { place: place.clone(), name: spec.name, value: text.to_owned(), allowed }
}
