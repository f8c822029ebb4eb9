//! The flags that say how a tool connects to a node. They have the names of redis-cli's.

use std::io::Write as _;
use std::path::PathBuf;

use annulus_config::{Origin, secret_in, whitespace_warning};
use annulus_env::os::OsDisk;
use annulus_env::tls::{Connector, ConnectorOptions, KeyPairFiles};
use annulus_node::Error;
use clap::builder::FalseyValueParser;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches};

use crate::address::ServerUrl;
use crate::client::{Access, host_of};

/// The flags that give the password, in order of precedence, each with whether it names a file.
const PASSWORD_FLAGS: [(&str, bool); 4] =
    [("pass", false), ("pass-file", true), ("requirepass", false), ("requirepass-file", true)];

/// Returns the flags that [`Access::from_flags`] reads.
#[must_use]
pub fn access_flags() -> Vec<Arg> {
    let named = |name: &'static str, help: &'static str| {
        // A node ignores the variables with this prefix, so one environment can serve both.
        let prefix = if name.starts_with("requirepass") { "ANNULUS_" } else { "ANNULUS_CLI_" };
        let variable = format!("{prefix}{}", name.to_ascii_uppercase().replace('-', "_"));
        Arg::new(name).long(name).env(variable).hide_env_values(true).help(help).help_heading("Connection")
    };
    let switch = |name, help| named(name, help).action(ArgAction::SetTrue).value_parser(FalseyValueParser::new());
    vec![
        named("user", "User to log in as [default: default]").value_name("NAME"),
        named("pass", "Password").value_name("TEXT"),
        named("pass-file", "File that contains the password").value_name("FILE"),
        named("requirepass", "Like --pass, under the name of the node's setting").value_name("TEXT"),
        named("requirepass-file", "Like --pass-file, under the name of the node's setting").value_name("FILE"),
        switch("tls", "Connect with TLS; each of the following flags implies it"),
        named("cacert", "PEM file with the trusted CAs [default: the system's]").value_name("FILE"),
        named("cert", "PEM file with the client certificate").value_name("FILE"),
        named("key", "PEM file with its private key [default: the file of --cert]").value_name("FILE"),
        named("sni", "Name that the node's certificate must contain [default: the host of --at]").value_name("NAME"),
        switch("insecure", "Do not verify the node's certificate"),
    ]
}

impl Access {
    /// Reads the flags of [`access_flags`], and checks the files that they name.
    ///
    /// If the command has a flag `at`, a node may also present a certificate for one of its hosts. Tools learn the other members as
    /// IP addresses, which certificates rarely contain.
    ///
    /// # Errors
    /// Fails if a password, certificate or key file cannot be used.
    pub fn from_flags(flags: &ArgMatches) -> Result<Access, Error> {
        let mut options = tls_options(flags, ["cacert", "cert", "key", "sni", "insecure"])?;
        let texts = flags.try_get_raw("at").ok().flatten().into_iter().flatten();
        let urls: Result<Vec<_>, _> = texts.map(|text| ServerUrl::parse_any(&text.to_string_lossy())).collect();
        let urls = urls.map_err(|what| invalid_flag("at", what.to_owned()))?;
        let uses_tls =
            flags.get_flag("tls") || options != ConnectorOptions::default() || urls.iter().any(|url| url.uses_tls);
        if uses_tls {
            options.other_names = urls.iter().map(|url| host_of(&url.address).to_owned()).collect();
            check_tls_files(&options)?;
        }
        let with_login = urls.into_iter().find(|url| url.user.is_some() || url.password.is_some());
        let (user, password) = with_login.unwrap_or_default().login(password(flags, &PASSWORD_FLAGS)?);
        Ok(Access { user: user.or_else(|| flag_text(flags, "user")), password, tls: uses_tls.then_some(options) })
    }
}

/// Returns the value of a flag, unless it is empty.
pub(super) fn flag_text(flags: &ArgMatches, name: &str) -> Option<String> {
    flags.get_one::<String>(name).filter(|text| !text.is_empty()).cloned()
}

pub(super) fn invalid_flag(name: &'static str, what: String) -> Error {
    annulus_config::Error::Unfit { place: Origin::Flag(name.into()), name, what }.into()
}

/// Reads the TLS flags that have these names.
pub(super) fn tls_options(
    flags: &ArgMatches,
    [cacert, cert, key, sni, insecure]: [&'static str; 5],
) -> Result<ConnectorOptions, Error> {
    let certificate = match (flag_text(flags, cert), flag_text(flags, key)) {
        (None, Some(_)) => return Err(invalid_flag(key, format!("pass --{cert} too"))),
        (cert, key) => {
            cert.map(|cert| KeyPairFiles { key: key.unwrap_or(cert.clone()).into(), certificate: cert.into() })
        }
    };
    Ok(ConnectorOptions {
        ca: flag_text(flags, cacert).map(PathBuf::from),
        certificate,
        server_name: flag_text(flags, sni),
        other_names: Vec::new(),
        is_insecure: flags.get_flag(insecure),
    })
}

pub(super) fn check_tls_files(options: &ConnectorOptions) -> Result<(), Error> {
    Connector::load(&OsDisk, options)
        .map_err(|error| annulus_config::Error::File { path: error.path, source: std::io::Error::other(error.what) })?;
    Ok(())
}

/// Returns the password of the first of these flags that is given. A flag overrides every variable.
pub(super) fn password(flags: &ArgMatches, names: &[(&str, bool)]) -> Result<String, Error> {
    let given = names.iter().filter_map(|&(name, is_file)| {
        let text = flags.get_one::<String>(name).filter(|text| !text.is_empty())?;
        Some((flags.value_source(name) != Some(ValueSource::CommandLine), text, is_file))
    });
    match given.min_by_key(|(is_variable, ..)| *is_variable) {
        Some((_, path, true)) => {
            let secret = secret_in(&OsDisk, path.as_ref())?;
            if let Some(warning) = whitespace_warning(path.as_ref(), &secret) {
                drop(writeln!(std::io::stderr(), "warning: {warning}"));
            }
            Ok(secret)
        }
        Some((_, text, false)) => Ok(text.clone()),
        None => Ok(String::new()),
    }
}

#[cfg(test)]
mod tests {
    use clap::{Arg, Command};

    use super::access_flags;
    use crate::Access;

    fn parse(words: &str) -> Result<Access, String> {
        let command = Command::new("tool").no_binary_name(true).arg(Arg::new("at").long("at")).args(access_flags());
        Access::from_flags(&command.get_matches_from(words.split_whitespace())).map_err(|error| error.to_string())
    }

    #[test]
    fn tls_flags_imply_tls_and_bad_files_are_named() {
        let plain = parse("--user app --requirepass old --pass hunter2").unwrap();
        assert_eq!((plain.user.as_deref(), plain.password.as_str(), &plain.tls), (Some("app"), "hunter2", &None));
        assert!(!format!("{plain:?}").contains("hunter2"));
        assert_eq!(parse("--insecure --at [::1]:7").unwrap().tls.unwrap().other_names, ["::1"]);
        assert!(parse("--cacert /none/ca.pem").unwrap_err().starts_with("/none/ca.pem: cannot read"));
        assert!(parse("--key a.key").unwrap_err().contains("pass --cert too"));
    }
}
