//! The types of setting values, with their parsing and formatting.
//!
//! Invariant: a formatted value parses back to the same value.
//!
//! Size units are powers of 1024 in either spelling (`64MB`, `64MiB`), like Redis's `mb`.

use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use annulus_model::quorum::ConsistencyLevel;

use crate::OutputLimits;

/// The most addresses in one setting.
const MAX_ADDRESSES: usize = 64;
const MAX_HOST_BYTES: usize = 253;

/// The type and allowed range of a setting's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A comma-separated list of `IP:PORT`. `localhost:PORT` stands for both loopback addresses.
    Addresses,
    /// `IP:PORT`, or empty to derive it from `listen`.
    DerivedAddress,
    /// Like [`Kind::Addresses`], or `off`, or empty to derive them from `listen`.
    OptionalAddresses,
    /// A comma-separated list of `HOST:PORT`, possibly empty.
    Places,
    /// A consistency level.
    Level,
    /// Any text.
    Text,
    /// A word of letters, digits, `-`, `_` and `.`, or empty.
    Word,
    /// An integer within inclusive bounds.
    Number(i64, i64),
    /// A size with a unit, within inclusive bounds in bytes.
    Bytes(u64, u64),
    /// A duration with a unit, within inclusive bounds in milliseconds.
    Duration(u64, u64),
    /// One of these words.
    Choice(&'static [&'static str]),
    /// `true` or `false`.
    Switch,
    /// Output buffer limits for each client class.
    OutputLimits,
}

/// A parsed setting value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// One socket address.
    Address(SocketAddr),
    /// One or more addresses to listen on.
    Listen(Vec<Listen>),
    /// A list of host names or addresses, each with a port.
    Places(Vec<String>),
    /// A consistency level.
    Level(ConsistencyLevel),
    /// An address that is derived from another setting.
    Derived,
    /// A disabled address.
    Off,
    /// A text or a word.
    Text(String),
    /// An integer.
    Number(i64),
    /// A size in bytes.
    Bytes(u64),
    /// A duration.
    Duration(Duration),
    /// One of the allowed words.
    Choice(&'static str),
    /// A boolean.
    Switch(bool),
    /// Client output buffer limits.
    OutputLimits(OutputLimits),
}

/// Where to listen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Listen {
    /// At this address.
    At(SocketAddr),
    /// At this port on both the IPv4 and the IPv6 loopback address, because clients resolve `localhost` differently.
    Localhost(u16),
}

impl Listen {
    /// Returns the port.
    #[must_use]
    pub fn port(self) -> u16 {
        match self {
            Listen::At(address) => address.port(),
            Listen::Localhost(port) => port,
        }
    }
}

impl fmt::Display for Listen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Listen::At(address) => address.fmt(f),
            Listen::Localhost(port) => write!(f, "localhost:{port}"),
        }
    }
}

/// The reason why a text is not a valid value. The cases match those that Redis distinguishes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ValueError {
    /// An integer was expected.
    NotANumber,
    /// The integer is outside these bounds.
    OutOfRange(i64, i64),
    /// None of these words.
    NotAChoice(&'static [&'static str]),
    /// Any other error. The kind describes the allowed values.
    Malformed(Kind),
}

impl Kind {
    /// Parses a value of this kind.
    ///
    /// # Errors
    /// Returns why `text` is invalid.
    pub fn parse(self, text: &str) -> Result<Value, ValueError> {
        let malformed = ValueError::Malformed(self);
        match self {
            Kind::Text => Ok(Value::Text(text.to_owned())),
            Kind::Word if is_word(text) => Ok(Value::Text(text.to_owned())),
            Kind::DerivedAddress | Kind::OptionalAddresses if text.is_empty() => Ok(Value::Derived),
            Kind::OptionalAddresses if text == "off" => Ok(Value::Off),
            Kind::DerivedAddress => parse_address(text).map(Value::Address).ok_or(malformed),
            Kind::Addresses | Kind::OptionalAddresses => parse_listen(text).map(Value::Listen).ok_or(malformed),
            Kind::Places => {
                let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
                let addresses: Vec<String> = parts.map(str::to_owned).collect();
                let are_valid =
                    addresses.len() <= MAX_ADDRESSES && addresses.iter().all(|address| is_host_port(address));
                if are_valid { Ok(Value::Places(addresses)) } else { Err(malformed) }
            }
            Kind::Level => text.parse().map(Value::Level).map_err(|_| malformed),
            Kind::Number(min, max) => {
                let number = text.parse().map_err(|_| ValueError::NotANumber)?;
                let within = (min..=max).contains(&number);
                if within { Ok(Value::Number(number)) } else { Err(ValueError::OutOfRange(min, max)) }
            }
            Kind::Bytes(min, max) => {
                let bytes = parse_with_unit(text, SIZES).filter(|bytes| (min..=max).contains(bytes));
                bytes.map(Value::Bytes).ok_or(malformed)
            }
            Kind::Duration(min, max) => {
                let ms = parse_with_unit(text, TIMES).filter(|ms| (min..=max).contains(ms));
                ms.map(|ms| Value::Duration(Duration::from_millis(ms))).ok_or(malformed)
            }
            Kind::Choice(words) => {
                let word = words.iter().find(|word| word.eq_ignore_ascii_case(text));
                word.map(|word| Value::Choice(word)).ok_or(ValueError::NotAChoice(words))
            }
            Kind::Switch => match text.to_ascii_lowercase().as_str() {
                "true" | "yes" => Ok(Value::Switch(true)),
                "false" | "no" => Ok(Value::Switch(false)),
                _ => Err(malformed),
            },
            Kind::OutputLimits => OutputLimits::parse(text).map(Value::OutputLimits).ok_or(malformed),
            Kind::Word => Err(malformed),
        }
    }

    /// Returns the placeholder for such a value in `--help`.
    #[must_use]
    pub fn placeholder(self) -> &'static str {
        match self {
            Kind::Addresses | Kind::DerivedAddress | Kind::OptionalAddresses | Kind::Places => "ADDR",
            Kind::Level => "LEVEL",
            Kind::Text | Kind::Word | Kind::OutputLimits => "TEXT",
            Kind::Number(..) => "NUMBER",
            Kind::Bytes(..) => "SIZE",
            Kind::Duration(..) => "TIME",
            Kind::Choice(_) => "CHOICE",
            Kind::Switch => "BOOL",
        }
    }
}

/// Describes the allowed values.
impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Kind::Addresses => f.write_str("IP:PORT or localhost:PORT, or several separated by commas"),
            Kind::DerivedAddress => f.write_str("IP:PORT, or empty to derive it from listen"),
            Kind::OptionalAddresses => {
                f.write_str("IP:PORT, or several separated by commas, off, or empty to derive it from listen")
            }
            Kind::Places => f.write_str("HOST:PORT, or several separated by commas"),
            Kind::Level => {
                write!(
                    f,
                    "a level: {}, or a number of replicas",
                    ConsistencyLevel::NAMED.map(|level| level.to_string()).join(", ")
                )
            }
            Kind::Text => f.write_str("any text"),
            Kind::Word => f.write_str("at most 64 characters: letters, digits, '-', '_' and '.'"),
            Kind::Number(min, i64::MAX) => write!(f, "a whole number from {min}"),
            Kind::Number(min, max) => write!(f, "a whole number from {min} to {max}"),
            Kind::Bytes(min, max) => {
                write!(
                    f,
                    "a size such as 64MB or a number of bytes, from {} to {}",
                    format_size(*min),
                    format_size(*max)
                )
            }
            Kind::Duration(min, max) => {
                write!(f, "a duration such as 2s or 500ms, from {} to {}", format_duration(*min), format_duration(*max))
            }
            Kind::Choice(words) => write!(f, "one of {}", words.join(", ")),
            Kind::Switch => f.write_str("true or false"),
            Kind::OutputLimits => {
                f.write_str("CLASS HARD SOFT SECONDS for each of the classes normal, replica and pubsub")
            }
        }
    }
}

impl fmt::Display for ValueError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ValueError::NotANumber => f.write_str("a whole number"),
            ValueError::OutOfRange(min, max) => Kind::Number(*min, *max).fmt(f),
            ValueError::NotAChoice(words) => Kind::Choice(words).fmt(f),
            ValueError::Malformed(kind) => kind.fmt(f),
        }
    }
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Value::Address(address) => address.fmt(f),
            Value::Listen(all) => {
                let all: Vec<String> = all.iter().map(ToString::to_string).collect();
                f.write_str(&all.join(","))
            }
            Value::Places(addresses) => f.write_str(&addresses.join(",")),
            Value::Level(level) => level.fmt(f),
            Value::Derived => Ok(()),
            Value::Off => f.write_str("off"),
            Value::Text(text) => f.write_str(text),
            Value::Number(number) => number.fmt(f),
            Value::Bytes(bytes) => f.write_str(&format_size(*bytes)),
            Value::Duration(duration) => f.write_str(&format_duration(duration.as_millis() as u64)),
            Value::Choice(word) => f.write_str(word),
            Value::Switch(on) => on.fmt(f),
            Value::OutputLimits(limits) => limits.fmt(f),
        }
    }
}

/// A unit's lower-case spellings and its multiplier. The first spelling is used for output.
type Unit = (&'static [&'static str], u64);

const SIZES: &[Unit] =
    &[(&["gb", "gib"], 1 << 30), (&["mb", "mib"], 1 << 20), (&["kb", "kib"], 1 << 10), (&["", "b"], 1)];
const TIMES: &[Unit] = &[(&["h"], 3_600_000), (&["m", "min"], 60_000), (&["s"], 1_000), (&["ms"], 1)];

fn parse_with_unit(text: &str, units: &[Unit]) -> Option<u64> {
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    let (number, unit) = text.split_at(digits);
    let unit = unit.trim_start().to_ascii_lowercase();
    let (_, factor) = units.iter().find(|(spellings, _)| spellings.contains(&unit.as_str()))?;
    number.parse::<u64>().ok()?.checked_mul(*factor)
}

/// Parses a number of bytes with an optional unit.
pub fn parse_size(text: &str) -> Option<u64> {
    parse_with_unit(text, SIZES)
}

fn format_size(bytes: u64) -> String {
    format_with_unit(bytes, SIZES).to_ascii_uppercase()
}

fn format_duration(ms: u64) -> String {
    format_with_unit(ms, TIMES)
}

/// Formats the number in the largest unit that divides it exactly.
fn format_with_unit(number: u64, units: &[Unit]) -> String {
    let fits = |factor: u64| number != 0 && number.is_multiple_of(factor);
    let (spellings, factor) = units.iter().find(|(_, factor)| fits(*factor)).unwrap_or(&units[units.len() - 1]);
    format!("{}{}", number / factor, spellings[0])
}

fn parse_listen(text: &str) -> Option<Vec<Listen>> {
    let parse = |part: &str| match part.strip_prefix("localhost:") {
        Some(port) => port.parse().ok().map(Listen::Localhost),
        None => part.parse().ok().map(Listen::At),
    };
    let all: Option<Vec<Listen>> = text.split(',').map(|part| parse(part.trim())).collect();
    all.filter(|all| all.len() <= MAX_ADDRESSES)
}

fn parse_address(text: &str) -> Option<SocketAddr> {
    if let Some(port) = text.strip_prefix("localhost:") {
        return Some(SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port.parse().ok()?));
    }
    text.parse().ok()
}

/// Returns whether `text` is `HOST:PORT`, where the host is a name or an address (IPv6 in brackets).
fn is_host_port(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    let is_name = !host.is_empty()
        && host.len() <= MAX_HOST_BYTES
        && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    parse_address(text).is_some() || (is_name && port.parse::<u16>().is_ok_and(|port| port > 0))
}

fn is_word(text: &str) -> bool {
    text.len() <= 64 && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::Kind;

    fn check(kind: Kind, text: &str, expected: Result<&str, &str>) {
        let parsed = kind.parse(text);
        let shown = parsed.as_ref().map(ToString::to_string).map_err(ToString::to_string);
        assert_eq!(shown, expected.map(str::to_owned).map_err(str::to_owned), "{text:?}");
        if let Ok(value) = parsed {
            assert_eq!(kind.parse(&value.to_string()), Ok(value), "{text:?} reads back");
        }
    }

    #[test]
    fn values_parse_and_round_trip() {
        let bytes = Kind::Bytes(1024, 8 << 30);
        for (text, shown) in [("64MB", "64MB"), ("64 mib", "64MB"), ("65536", "64KB"), ("1025", "1025"), ("8gb", "8GB")]
        {
            check(bytes, text, Ok(shown));
        }
        let allowed = "a size such as 64MB or a number of bytes, from 1KB to 8GB";
        for text in ["", "MB", "64X", "-1", "1023", "9GB", "99999999999999999999GB", "1.5GB"] {
            check(bytes, text, Err(allowed));
        }
        for (text, shown) in [("2s", "2s"), ("1500ms", "1500ms"), ("120s", "2m"), ("0ms", "0ms")] {
            check(Kind::Duration(0, 3_600_000), text, Ok(shown));
        }
        check(Kind::Duration(0, 1000), "2", Err("a duration such as 2s or 500ms, from 0ms to 1s"));
        check(Kind::DerivedAddress, "localhost:7000", Ok("127.0.0.1:7000"));
        check(Kind::Addresses, "localhost:7000", Ok("localhost:7000"));
        check(Kind::Addresses, "10.0.0.1:7000, [::1]:7000", Ok("10.0.0.1:7000,[::1]:7000"));
        for text in ["", "7000", "10.0.0.1", "10.0.0.1:7000,", "example.org:7000"] {
            let allowed = "IP:PORT or localhost:PORT, or several separated by commas";
            check(Kind::Addresses, text, Err(allowed));
        }
        check(Kind::OptionalAddresses, "off", Ok("off"));
        check(Kind::OptionalAddresses, "", Ok(""));
        check(Kind::OptionalAddresses, "localhost:1,[::]:2", Ok("localhost:1,[::]:2"));
        let addresses = "localhost:7, 10.0.0.1:8,,node-2.db.example:9,[::1]:7";
        check(Kind::Places, addresses, Ok("localhost:7,10.0.0.1:8,node-2.db.example:9,[::1]:7"));
        check(Kind::Places, "", Ok(""));
        for text in ["host", "host:", ":7", "host:0", "host:70000", "ho st:7", "::1:7", "a:1,b"] {
            check(Kind::Places, text, Err("HOST:PORT, or several separated by commas"));
        }
        check(Kind::Level, "local_quorum", Ok("LOCAL_QUORUM"));
        check(Kind::Level, "2", Ok("2"));
        let levels = "ONE, LOCAL_ONE, TWO, THREE, LOCAL_QUORUM, QUORUM, EACH_QUORUM, ALL, or a number of replicas";
        check(Kind::Level, "ANY", Err(&format!("a level: {levels}")));
        check(Kind::DerivedAddress, "", Ok(""));
        check(Kind::Choice(&["sync", "none"]), "SYNC", Ok("sync"));
        check(Kind::Choice(&["sync", "none"]), "fast", Err("one of sync, none"));
        check(Kind::Number(1, 5), "6", Err("a whole number from 1 to 5"));
        check(Kind::Number(1, 5), "x", Err("a whole number"));
        check(Kind::Switch, "yes", Ok("true"));
        check(Kind::Word, "a b", Err("at most 64 characters: letters, digits, '-', '_' and '.'"));
    }
}
