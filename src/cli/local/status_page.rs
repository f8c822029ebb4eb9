//! Asks a node for the address of its status page, which may come from a flag, a variable, a file or the kernel.

use std::net::SocketAddr;

use redis_protocol::resp2::types::OwnedFrame;

use crate::client::{Access, pairs, text};
use crate::target::Target;

/// Returns `None` if HTTP is off, or the node that serves `clients` does not say.
pub(super) async fn fetch_url(clients: SocketAddr, access: &Access) -> Option<String> {
    let mut client = Target::any_node(access).connect(&clients.to_string()).await.ok()?;
    let settings = pairs(client.call(&["CONFIG", "GET", "http-listen", "tls-http"]).await.ok()?);
    let OwnedFrame::BulkString(info) = client.call(&["INFO", "server"]).await.ok()? else { return None };
    let port = str::from_utf8(&info).ok()?.lines().find_map(|line| line.strip_prefix("http_port:"))?;
    (port != "0").then(|| url(&text(&settings["tls-http"]), &text(&settings["http-listen"]), port))
}

fn url(tls_http: &str, http_listen: &str, port: &str) -> String {
    let scheme = if tls_http == "no" { "http" } else { "https" };
    let host = match http_listen.split([',', ' ']).next().and_then(|first| first.rsplit_once(':')) {
        None | Some(("0.0.0.0" | "[::]", _)) => "localhost",
        Some((host, _)) => host,
    };
    format!("{scheme}://{host}:{port}/")
}

#[cfg(test)]
mod tests {
    use super::url;

    #[test]
    fn url_has_the_first_host_and_the_bound_port() {
        assert_eq!(url("no", "auto", "8379"), "http://localhost:8379/");
        assert_eq!(url("yes", "0.0.0.0:0", "41000"), "https://localhost:41000/");
        assert_eq!(url("no", "[::1]:80,127.0.0.1:81", "80"), "http://[::1]:80/");
    }
}
