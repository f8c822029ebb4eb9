//! TLS in a local cluster: a TLS port for each node, and the flags with which users connect.

use std::path::Path;

use annulus_env::tls::KeyPairFiles;

use crate::cli::client::Access;

const PORT_FLAG: &str = "--tls-port";

/// Returns `flags` for the node `number`. Like `--port`, `--tls-port` is that of the first node, and the others follow it.
pub(super) fn node_flags(flags: &[String], number: u16) -> Vec<String> {
    // The node reports a value that is not a port.
    let shifted = |text: &str| match text.parse::<u16>() {
        Ok(first) if first > 0 => (u32::from(first) + u32::from(number) - 1).to_string(),
        _ => text.to_owned(),
    };
    let words = flags.iter().enumerate().map(|(index, word)| match word.split_once('=') {
        Some((PORT_FLAG, port)) => format!("{PORT_FLAG}={}", shifted(port)),
        _ if index > 0 && flags[index - 1] == PORT_FLAG => shifted(word),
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
    fn each_node_gets_its_own_tls_port() {
        let third = |flags: &str| node_flags(&flags.split(' ').map(str::to_owned).collect::<Vec<_>>(), 3).join(" ");
        assert_eq!(third("--timeout 7 --tls-port 7000"), "--timeout 7 --tls-port 7002");
        assert_eq!(third("--tls-port=7000"), "--tls-port=7002");
        assert_eq!(third("--tls-port 0"), "--tls-port 0");
    }
}
