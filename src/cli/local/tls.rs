//! The TLS port, Sentinel port and Unix socket of each node in a local cluster, and the TLS flags with which users connect.

use std::path::Path;

use annulus_config::{Origin, Settings};
use annulus_env::tls::{ConnectorOptions, KeyPairFiles, Mode};

use crate::client::Access;
use crate::local::{LocalCluster, SHARE_FLAG};

const PORT_FLAG: &str = "--tls-port";
const SENTINEL_PORT_FLAG: &str = "--sentinel-port";
const SOCKET_FLAG: &str = "--unixsocket";

impl LocalCluster {
    /// Adapts this cluster and `access` to the `settings` that the nodes will have. What `access` leaves open follows from them.
    pub fn adopt_settings(&mut self, settings: &Settings, access: &mut Access) {
        self.password = settings.text("requirepass").to_owned();
        if access.user.is_none() && !self.password.is_empty() {
            access.password.clone_from(&self.password);
        }
        if !matches!(settings.place("nodes-per-machine"), Origin::Default | Origin::Flag(_)) {
            self.flags.push(format!("{SHARE_FLAG}={}", settings.count("nodes-per-machine")));
        }
        if !matches!(settings.place("sentinel-port"), Origin::Flag(_)) {
            self.flags.extend(settings.sentinel_port().map(|port| format!("{SENTINEL_PORT_FLAG}={port}")));
        }
        if !matches!(settings.place("unixsocket"), Origin::Flag(_)) {
            self.flags.extend(settings.unix_socket().map(|path| format!("{SOCKET_FLAG}={path}")));
        }
        let (Some(port), Some(options)) = (settings.tls_port(), settings.tls_options()) else {
            // Variables meant for other clusters must not keep it from reaching its own plain nodes.
            access.tls = None;
            return;
        };
        if !matches!(settings.place("tls-port"), Origin::Flag(_)) {
            self.flags.push(format!("{PORT_FLAG}={port}"));
        }
        let needs_tls = match settings.text("plain-clients") {
            "auto" => port == self.port,
            chosen => chosen == "no",
        };
        if needs_tls && access.tls.is_none() {
            // The nodes are children of this process, on loopback, and their certificate need not name that address.
            let certificate = (options.client_auth == Mode::Yes).then(|| options.client.unwrap_or(options.server));
            access.tls = Some(ConnectorOptions { certificate, is_insecure: true, ..ConnectorOptions::default() });
        }
    }
}

/// Returns `flags` for the node `number`. Like `--port`, each port is that of the first node, and the others follow it.
/// The others also append their number to the path of the socket.
pub(super) fn node_flags(flags: &[String], number: u16) -> Vec<String> {
    // The node reports a value that is not a port.
    let shifted = |text: &str| match text.parse::<u16>() {
        Ok(first) if first > 0 => (u32::from(first) + u32::from(number) - 1).to_string(),
        _ => text.to_owned(),
    };
    let numbered =
        |path: &str| if number == 1 || path.is_empty() { path.to_owned() } else { format!("{path}.{number}") };
    let words = flags.iter().enumerate().map(|(index, word)| match word.split_once('=') {
        Some((flag @ (PORT_FLAG | SENTINEL_PORT_FLAG), port)) => format!("{flag}={}", shifted(port)),
        _ if index > 0 && matches!(flags[index - 1].as_str(), PORT_FLAG | SENTINEL_PORT_FLAG) => shifted(word),
        Some((SOCKET_FLAG, path)) => format!("{SOCKET_FLAG}={}", numbered(path)),
        _ if index > 0 && flags[index - 1] == SOCKET_FLAG => numbered(word),
        _ => word.clone(),
    });
    words.collect()
}

/// Returns the TLS flags for redis-cli and the tools, each after a space.
pub(super) fn client_flags(access: &Access) -> String {
    let Some(options) = &access.tls else { return String::new() };
    let file = |flag: &str, path: &Path| {
        let path = path.display().to_string();
        if path.contains([' ', '\'']) { format!(" {flag} {path:?}") } else { format!(" {flag} {path}") }
    };
    let mut flags = " --tls".to_owned();
    flags.extend(options.is_insecure.then_some(" --insecure"));
    flags.extend(options.ca.as_ref().map(|path| file("--cacert", path)));
    flags.extend(options.server_name.as_ref().map(|name| format!(" --sni {name}")));
    if let Some(KeyPairFiles { certificate, key }) = &options.certificate {
        flags.extend([file("--cert", certificate), file("--key", key)]);
    }
    flags
}

#[cfg(test)]
mod tests {
    use super::node_flags;

    #[test]
    fn each_node_gets_its_own_ports() {
        let third = |flags: &str| node_flags(&flags.split(' ').map(str::to_owned).collect::<Vec<_>>(), 3).join(" ");
        assert_eq!(third("--timeout 7 --tls-port 7000"), "--timeout 7 --tls-port 7002");
        assert_eq!(third("--tls-port=7000"), "--tls-port=7002");
        assert_eq!(third("--sentinel-port 26379"), "--sentinel-port 26381");
        assert_eq!(third("--sentinel-port=26379"), "--sentinel-port=26381");
        assert_eq!(third("--tls-port 0"), "--tls-port 0");
        assert_eq!(third("--unixsocket a.sock --unixsocketperm 770"), "--unixsocket a.sock.3 --unixsocketperm 770");
        assert_eq!(third("--unixsocket=a.sock"), "--unixsocket=a.sock.3");
        assert_eq!(third("--unixsocket="), "--unixsocket=");
        assert_eq!(node_flags(&["--unixsocket=a.sock".to_owned()], 1), ["--unixsocket=a.sock"]);
    }
}
