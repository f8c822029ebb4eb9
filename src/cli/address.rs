//! The ways to name a server on the command line.

use std::convert::Infallible;
use std::net::{Ipv6Addr, SocketAddr};

use clap::Arg;

const DEFAULT_PORT: u16 = 6379;

/// The parts of `redis://USER:PASSWORD@HOST:PORT`.
#[derive(Default)]
pub(crate) struct ServerUrl {
    pub(crate) address: String,
    pub(crate) user: Option<String>,
    pub(crate) password: Option<String>,
    /// Whether only one word precedes the `@`. It is returned as the password, as redis-cli reads it.
    is_login_one_word: bool,
    pub(crate) uses_tls: bool,
}

impl ServerUrl {
    /// Parses a URL. The error does not quote it, because it may contain a password.
    pub(crate) fn parse(url: &str) -> Result<ServerUrl, &'static str> {
        let (uses_tls, rest) = match url.trim().split_once("://") {
            Some(("redis" | "valkey", rest)) => (false, rest),
            Some(("rediss" | "valkeys", rest)) => (true, rest),
            _ => return Err("expected redis://HOST:PORT, or rediss://HOST:PORT for TLS"),
        };
        let (login, place) = rest.rsplit_once('@').unwrap_or(("", rest));
        let (user, password) = login.split_once(':').unwrap_or(("", login));
        let (place, path) = place.split_once('/').unwrap_or((place, ""));
        if !matches!(path, "" | "0") || place.contains('?') {
            return Err("the URL cannot name a database or options: the command covers all databases");
        }
        let (host, port) = match place.rsplit_once(':').filter(|_| !place.ends_with(']')) {
            Some((host, port)) => (host, port.parse().map_err(|_| "the port is not a number up to 65535")?),
            None => (place, DEFAULT_PORT),
        };
        if host.is_empty() {
            return Err("the URL has no host");
        }
        Ok(ServerUrl {
            address: format!("{host}:{port}"),
            user: unescape(user)?,
            password: unescape(password)?,
            is_login_one_word: !login.contains(':'),
            uses_tls,
        })
    }

    /// Returns the user and the password, if a flag has `given` that password.
    pub(crate) fn login(&self, given: String) -> (Option<String>, String) {
        match self.password.clone() {
            Some(word) if self.is_login_one_word && !given.is_empty() => (Some(word), given),
            password => (self.user.clone(), password.unwrap_or(given)),
        }
    }

    /// Parses the value of `--at`: a URL, a host with or without a port, or the path of a socket.
    pub(crate) fn parse_any(text: &str) -> Result<ServerUrl, &'static str> {
        let address = match text {
            _ if text.contains("://") => return ServerUrl::parse(text),
            _ if is_socket_path(text) || text.parse::<SocketAddr>().is_ok() => text.to_owned(),
            _ if text.parse::<Ipv6Addr>().is_ok() => format!("[{text}]:{DEFAULT_PORT}"),
            "" => return Err("expected HOST, HOST:PORT, redis://HOST:PORT or the path of a socket"),
            _ => return ServerUrl::parse(&format!("redis://{text}")),
        };
        Ok(ServerUrl { address, ..ServerUrl::default() })
    }
}

/// Decodes `%XX`. Returns `None` for an empty text.
fn unescape(text: &str) -> Result<Option<String>, &'static str> {
    const INVALID: &str = "the user or password has an invalid escape; write a percent sign as %25";
    let mut parts = text.split('%');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(2).filter(|(digits, _)| !digits.starts_with('+')).ok_or(INVALID)?;
        bytes.push(u8::from_str_radix(digits, 16).map_err(|_| INVALID)?);
        bytes.extend_from_slice(rest.as_bytes());
    }
    String::from_utf8(bytes).map(|text| Some(text).filter(|text| !text.is_empty())).map_err(|_| INVALID)
}

pub(crate) fn is_socket_path(address: &str) -> bool {
    // `HOST:PORT/0` and `USER:PASS/WORD@HOST` are URLs without a scheme.
    address.split_once('/').is_some_and(|(first, _)| !first.contains(':'))
}

/// Returns the flag `--at`. Its value is `HOST:PORT` or a path, and [`Access::from_flags`](crate::Access::from_flags) reads the
/// rest of a URL. That also reports an invalid value, because clap would quote it with its password.
#[must_use]
pub fn address_flag(help: &str) -> Arg {
    let address = |text: &str| Ok::<_, Infallible>(ServerUrl::parse_any(text).unwrap_or_default().address);
    let help = format!("{help}: HOST[:PORT], redis[s]://[USER:PASSWORD@]HOST[:PORT], or the path of a socket");
    Arg::new("at").long("at").value_name("ADDR").value_parser(address).help(help)
}

#[cfg(test)]
mod tests {
    use super::ServerUrl;

    #[test]
    fn every_form_has_an_address() {
        for (text, expected) in [
            ("db", "db:6379"),
            ("db:7000", "db:7000"),
            ("10.0.0.1", "10.0.0.1:6379"),
            ("::1", "[::1]:6379"),
            ("[::1]", "[::1]:6379"),
            ("[::1]:7000", "[::1]:7000"),
            ("rediss://user:a%2Fb@db/0", "db:6379"),
            ("/run/annulus.sock", "/run/annulus.sock"),
            ("./a:1", "./a:1"),
            ("db:7000/0", "db:7000"),
            ("user:a/b@db", "db:6379"),
        ] {
            assert_eq!(ServerUrl::parse_any(text).map(|url| url.address).as_deref(), Ok(expected));
        }
        for text in ["", ":7000", "db:x", "db:70000", "http://db", "redis://db/3"] {
            assert!(ServerUrl::parse_any(text).is_err(), "{text}");
        }
    }
}
