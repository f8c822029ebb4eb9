//! The flags of `annulus import` for a running source.

use std::path::PathBuf;

use annulus_config::parse_size;
use annulus_env::tls::ConnectorOptions;
use annulus_node::Error;
use clap::{Arg, ArgAction, ArgMatches, value_parser};

use crate::Access;
use crate::access::{check_tls_files, flag_text, invalid_flag, password, tls_options};
use crate::address::ServerUrl;
use crate::client::host_of;
use crate::import::live::{Job, LiveImport};
use crate::import::source::Source;

/// Returns the flags that [`LiveImport::from_flags`] reads, apart from `--at` and the node's access flags.
#[must_use]
pub fn live_import_flags() -> Vec<Arg> {
    let named =
        |name: &'static str, help: &'static str| Arg::new(name).long(name).help(help).help_heading("Live import");
    let switch = |name, help| named(name, help).action(ArgAction::SetTrue);
    let source = |name, value: &'static str, help| named(name, help).value_name(value).help_heading("Source");
    vec![
        named(
            "from",
            "Server to follow, or any node of a Redis Cluster: redis://[USER:PASSWORD@]HOST:PORT; rediss:// for TLS",
        )
        .value_name("URL"),
        switch("verify", "Write nothing, but compare the source with Annulus and list the keys that differ")
            .requires("from")
            .conflicts_with_all(["allow-flush", "skip-refused"]),
        switch(
            "finish",
            "End the import and restore the TTLs. With --from, apply the last writes first, as Ctrl-C does",
        )
        .conflicts_with("verify"),
        switch(
            "scan",
            "Copy with SCAN and DUMP, as when the source refuses PSYNC. Writes to the source must stop first",
        )
        .requires("from")
        .conflicts_with("verify"),
        switch("allow-flush", "Delete all keys and functions in Annulus whenever the import needs a new snapshot"),
        switch("skip-refused", "List the keys and commands that Annulus refuses and continue, instead of stopping"),
        named(
            "spool-dir",
            "Directory for the snapshot and the writes that wait to be applied [default: $TMPDIR or /tmp]",
        )
        .value_name("DIR")
        .value_parser(value_parser!(PathBuf)),
        named("spool-max", "Limit for the writes that wait to be applied")
            .value_name("SIZE")
            .default_value("4GB")
            .value_parser(|text: &str| parse_size(text).ok_or("expected a size, such as 500MB")),
        source("from-user", "NAME", "User to log in as at the source"),
        source("from-pass", "TEXT", "Password of the source").env("ANNULUS_CLI_FROM_PASS").hide_env_values(true),
        source("from-pass-file", "FILE", "File that contains the password of the source"),
        source("from-cacert", "FILE", "PEM file with the CAs of the source [default: the system's]"),
        source("from-cert", "FILE", "PEM file with the client certificate for the source"),
        source("from-key", "FILE", "PEM file with its private key [default: the file of --from-cert]"),
        source("from-sni", "NAME", "Name that the source's certificate must contain [default: the host of --from]"),
        switch("from-insecure", "Do not verify the source's certificate").help_heading("Source"),
    ]
}

impl LiveImport {
    /// Reads the flags of [`live_import_flags`], `--at` and the node's access flags.
    ///
    /// # Errors
    /// Fails if the URL is invalid, or a password, certificate or key file cannot be used.
    pub fn from_flags(flags: &ArgMatches) -> Result<LiveImport, Error> {
        let job = match flags.get_one::<String>("from").map(|url| source(url, flags)).transpose()? {
            None => Job::Finish,
            Some(source) if flags.get_flag("verify") => Job::Verify(source),
            Some(source) => Job::Follow(source),
        };
        Ok(LiveImport {
            job,
            place: flags.get_one::<String>("at").expect("the flag has a default").clone(),
            access: Access::from_flags(flags)?,
            finishes: flags.get_flag("finish"),
            scans: flags.get_flag("scan"),
            may_flush: flags.get_flag("allow-flush"),
            skips_refused: flags.get_flag("skip-refused"),
            spool_dir: flags.get_one::<PathBuf>("spool-dir").cloned().unwrap_or_else(std::env::temp_dir),
            spool_bytes: *flags.get_one::<u64>("spool-max").expect("the flag has a default"),
        })
    }
}

fn source(url: &str, flags: &ArgMatches) -> Result<Source, Error> {
    let url = ServerUrl::parse(url).map_err(|what| invalid_flag("from", what.to_owned()))?;
    let mut tls = tls_options(flags, ["from-cacert", "from-cert", "from-key", "from-sni", "from-insecure"])?;
    if url.uses_tls {
        // A cluster names its primaries by IP address.
        tls.other_names = vec![host_of(&url.address).to_owned()];
        check_tls_files(&tls)?;
    } else if tls != ConnectorOptions::default() {
        return Err(invalid_flag("from", "the TLS flags of the source need a rediss:// URL".to_owned()));
    }
    let given = password(flags, &[("from-pass", false), ("from-pass-file", true)])?;
    let (user, password) = url.login(given);
    let user = user.or_else(|| flag_text(flags, "from-user"));
    Ok(Source { address: url.address, access: Access { user, password, tls: url.uses_tls.then_some(tls) } })
}
