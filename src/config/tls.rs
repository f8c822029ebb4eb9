//! Checks the TLS settings, and turns them into options.

use std::path::PathBuf;

use annulus_env::tls::{ContextOptions, KeyPairFiles, Mode, Versions};

use crate::error::Error;
use crate::settings::Settings;

impl Settings {
    /// Returns the port for TLS clients, if they are served.
    #[must_use]
    pub fn tls_port(&self) -> Option<u16> {
        Some(self.count("tls-port") as u16).filter(|port| *port > 0)
    }

    /// Returns whether the addresses of `listen` serve clients without TLS.
    #[must_use]
    pub fn allows_plain_clients(&self) -> bool {
        match self.text("plain-clients") {
            "auto" => self.tls_port().is_none_or(|port| self.listens().iter().all(|listen| listen.port() != port)),
            chosen => chosen == "yes",
        }
    }

    /// Returns the value of a setting that is `no`, `optional` or `yes`.
    #[must_use]
    pub fn tls_mode(&self, name: &str) -> Mode {
        match self.text(name) {
            "yes" => Mode::Yes,
            "optional" => Mode::Optional,
            _ => Mode::No,
        }
    }

    /// Returns the TLS options, or `None` if no port uses TLS.
    #[must_use]
    pub fn tls_options(&self) -> Option<ContextOptions> {
        self.tls_switch()?;
        let given = |name| Some(self.text(name)).filter(|text| !text.is_empty());
        let pair =
            |certificate, key| Some(KeyPairFiles { certificate: given(certificate)?.into(), key: given(key)?.into() });
        Some(ContextOptions {
            server: pair("tls-cert-file", "tls-key-file")?,
            client: pair("tls-client-cert-file", "tls-client-key-file"),
            ca: given("tls-ca-cert-file").map(PathBuf::from),
            client_auth: self.tls_port().map_or(Mode::No, |_| self.tls_mode("tls-auth-clients")),
            versions: parse_versions(self.text("tls-protocols"))?,
            has_peers: self.tls_mode("tls-cluster") != Mode::No,
            peer_name: given("tls-cluster-name").map(str::to_owned),
        })
    }

    /// Returns a setting that turns TLS on.
    fn tls_switch(&self) -> Option<&'static str> {
        let port = self.tls_port().map(|_| "tls-port");
        port.or_else(|| ["tls-cluster", "tls-http"].into_iter().find(|name| self.tls_mode(name) != Mode::No))
    }

    pub(super) fn check_tls(&self) -> Result<(), Error> {
        let is_set = |name| !self.text(name).is_empty();
        if parse_versions(self.text("tls-protocols")).is_none() {
            return Err(self.conflict("tls-protocols", "allowed: TLSv1.2, TLSv1.3, or both separated by a space"));
        }
        if self.tls_port().is_none() && !self.allows_plain_clients() {
            return Err(self.conflict("plain-clients", "no client could connect: set tls-port too"));
        }
        let Some(switch) = self.tls_switch() else { return Ok(()) };
        if let Some(missing) = ["tls-cert-file", "tls-key-file"].into_iter().find(|name| !is_set(name)) {
            return Err(self.conflict(switch, format!("TLS needs a certificate and its key: set {missing}")));
        }
        if is_set("tls-client-cert-file") != is_set("tls-client-key-file") {
            return Err(self.conflict("tls-client-cert-file", "set both this and tls-client-key-file, or neither"));
        }
        if !is_set("tls-ca-cert-file") && self.tls_mode("tls-cluster") != Mode::No {
            return Err(self.conflict("tls-cluster", "nodes verify each other's certificates: set tls-ca-cert-file"));
        }
        if !is_set("tls-ca-cert-file") && self.tls_port().is_some() && self.tls_mode("tls-auth-clients") != Mode::No {
            let what = "client certificates are verified: set tls-ca-cert-file, or set tls-auth-clients to no";
            return Err(self.conflict("tls-auth-clients", what));
        }
        Ok(())
    }

    /// Returns a warning if certificates are configured but unused, because the operator may believe that traffic is encrypted.
    pub(super) fn unused_tls_warning(&self) -> Option<&'static str> {
        let is_unused = self.tls_switch().is_none() && !self.text("tls-cert-file").is_empty();
        is_unused.then_some("tls-cert-file is set, but nothing uses TLS: set tls-port, tls-cluster or tls-http")
    }
}

fn parse_versions(text: &str) -> Option<Versions> {
    let mut allowed = [false; 2];
    for word in text.split_whitespace() {
        allowed[["TLSv1.2", "TLSv1.3"].iter().position(|known| known.eq_ignore_ascii_case(word))?] = true;
    }
    Some(match allowed {
        [true, false] => Versions::Tls12,
        [false, true] => Versions::Tls13,
        _ => Versions::Both,
    })
}

#[cfg(test)]
mod tests {
    use crate::{Origin, Settings};

    fn settings(flags: &str) -> Settings {
        let mut settings = Settings::new();
        for (name, value) in flags.split(',').filter_map(|flag| flag.split_once('=')) {
            settings.set(name, value, Origin::Flag(name.to_owned())).unwrap();
        }
        settings
    }

    #[test]
    fn incomplete_settings_name_what_is_missing() {
        let pair = "tls-cert-file=a,tls-key-file=b";
        for (flags, expected) in [
            (
                "tls-port=7".to_owned(),
                "flag --tls-port: `tls-port`: TLS needs a certificate and its key: set tls-cert-file",
            ),
            ("tls-http=yes,tls-cert-file=a".to_owned(), "set tls-key-file"),
            ("plain-clients=no".to_owned(), "set tls-port too"),
            ("tls-protocols=TLSv1.1 TLSv1.2".to_owned(), "allowed: TLSv1.2"),
            (format!("{pair},tls-port=7"), "set tls-ca-cert-file, or set tls-auth-clients to no"),
            (format!("{pair},tls-cluster=optional"), "set tls-ca-cert-file"),
            (format!("{pair},tls-http=yes,tls-client-key-file=c"), "set both"),
        ] {
            let error = settings(&flags).check().unwrap_err().to_string();
            assert!(error.contains(expected), "{flags}: {error}");
        }
        assert!(settings(&format!("{pair},tls-port=7,tls-auth-clients=no,tls-protocols=tlsv1.3")).check().is_ok());
        assert!(settings(pair).tls_options().is_none() && settings(pair).unused_tls_warning().is_some());
    }

    #[test]
    fn a_shared_port_is_tls_only_by_default() {
        let flags =
            ["", "tls-port=6380", "tls-port=6379", "tls-port=6379,plain-clients=yes", "tls-port=6380,plain-clients=no"];
        assert_eq!(flags.map(|flags| settings(flags).allows_plain_clients()), [true, true, false, true, false]);
    }
}
