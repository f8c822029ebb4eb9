//! Binds a node's ports. This happens first, so that a start that finds a port in use has changed nothing.
//!
//! Clients and HTTP may have several addresses. Peers have exactly one, because every node must know where the others
//! are.
//!
//! With `tls-port`, the addresses of `listen` accept TLS too. The client address in the topology is therefore right for every client.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

use annulus_config::{Listen, Settings};
use annulus_env::{Env, Listener, Net, SocketFile, UnixSocket};

use crate::error::Error;
use crate::identity::BoundAddresses;
use crate::peer_listener::PeerListener;
use crate::security::Security;

/// The bound listeners.
pub(super) struct Ports {
    pub(super) socket_file: Option<Box<dyn SocketFile>>,
    /// The client listeners. The first has the first address of `listen`.
    pub(super) clients: Vec<Box<dyn Listener>>,
    pub(super) http: Vec<Box<dyn Listener>>,
    pub(super) peers: PeerListener,
}

impl Ports {
    /// Loads the certificates and binds all configured addresses. Must be called on the runtime that will accept the connections.
    pub(super) async fn bind(env: &Env, settings: &Settings) -> Result<Ports, Error> {
        let (net, security) = (&*env.net, Security::start(env, settings)?);
        let refused = |setting| move |source| Error::Listen { setting, source };
        let mut clients = listen(net, settings.listens()).await.map_err(refused("listen"))?;
        let sentinel = addresses_at(settings, settings.sentinel_port());
        clients.extend(listen(net, &sentinel).await.map_err(refused("sentinel-port"))?);
        if let Some(tls) = &security.clients {
            let separate =
                listen(net, &addresses_at(settings, settings.tls_port())).await.map_err(refused("tls-port"))?;
            clients = clients.into_iter().map(|listener| tls.wrap(listener, false)).collect();
            clients.extend(separate.into_iter().map(|listener| tls.wrap(listener, true)));
        }
        let mut socket_file = None;
        if let Some(path) = settings.unix_socket() {
            let bound = net.listen_unix(Path::new(path), settings.unix_socket_mode()?);
            let UnixSocket { file, listener } = bound.map_err(refused("unixsocket"))?;
            socket_file = Some(file);
            clients.push(listener);
        }
        let mut http = listen(net, &settings.http_listens(2_000)?).await.map_err(refused("http-listen"))?;
        if let Some(tls) = &security.http {
            http = http.into_iter().map(|listener| tls.wrap(listener, false)).collect();
        }
        let peers = settings.derived("peer-listen", 10_000)?;
        let peers = peers.ok_or_else(|| refused("peer-listen")(ErrorKind::AddrNotAvailable.into()))?;
        let peers = PeerListener::new(net.listen(peers).await.map_err(refused("peer-listen"))?, security);
        Ok(Ports { socket_file, clients, http, peers })
    }

    /// Returns the addresses to advertise unless others are announced.
    pub(super) fn addresses(&self) -> BoundAddresses {
        let http = self.http.first().map(|listener| listener.local_address());
        let clients = self.clients.first().expect("a node listens for clients").local_address();
        BoundAddresses { clients, peers: self.peers.local_address(), http, announced_ip: None }
    }
}

/// Returns the hosts of `listen` with `port`, except for addresses that are in `listen` already.
fn addresses_at(settings: &Settings, port: Option<u16>) -> Vec<Listen> {
    let mut addresses = Vec::new();
    let Some(port) = port else { return addresses };
    for listen in settings.listens() {
        let address = match listen {
            Listen::At(address) => Listen::At(SocketAddr::new(address.ip(), port)),
            Listen::Localhost(_) => Listen::Localhost(port),
        };
        if !settings.listens().contains(&address) && !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    addresses
}

/// Returns `port` for advertising, if it is a separate one. Behind port mapping only the client port is known to be reachable.
pub(super) fn advertised_port(settings: &Settings, port: Option<u16>) -> Option<u16> {
    let is_mapped = !settings.text("announce-host").is_empty() && settings.count("announce-port") > 0;
    port.filter(|port| !is_mapped && *port != settings.listen().port())
}

/// Binds all the addresses and returns their listeners in the same order.
async fn listen(net: &dyn Net, addresses: &[Listen]) -> io::Result<Vec<Box<dyn Listener>>> {
    // An IPv6 wildcard listener may accept IPv4 connections too. Bind it first, so that the overlap can be detected.
    let mut order: Vec<usize> = (0..addresses.len()).collect();
    order.sort_by_key(|index| !matches!(addresses[*index], Listen::At(address) if is_ipv6_wildcard(address)));
    let mut bound: Vec<(usize, Box<dyn Listener>)> = Vec::new();
    for index in order {
        match addresses[index] {
            Listen::At(address) => match net.listen(address).await {
                Ok(listener) => bound.push((index, listener)),
                Err(error) if error.kind() == ErrorKind::AddrInUse && is_covered(address, &bound) => {}
                Err(error) => return Err(error),
            },
            Listen::Localhost(port) => {
                let first = net.listen(SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port)).await?;
                let second = SocketAddr::new(Ipv6Addr::LOCALHOST.into(), first.local_address().port());
                bound.push((index, first));
                match net.listen(second).await {
                    Ok(listener) => bound.push((index, listener)),
                    Err(error) if error.kind() == ErrorKind::AddrInUse => return Err(error),
                    // Many containers have no IPv6, and the user did not ask for it explicitly.
                    Err(error) => tracing::debug!(%error, "only IPv4 on loopback"),
                }
            }
        }
    }
    bound.sort_by_key(|(index, _)| *index);
    Ok(bound.into_iter().map(|(_, listener)| listener).collect())
}

fn is_ipv6_wildcard(address: SocketAddr) -> bool {
    address.ip() == IpAddr::V6(Ipv6Addr::UNSPECIFIED)
}

/// Returns whether a listener in `bound` already accepts connections to `address`.
fn is_covered(address: SocketAddr, bound: &[(usize, Box<dyn Listener>)]) -> bool {
    let all = |listener: &dyn Listener| {
        let other = listener.local_address();
        is_ipv6_wildcard(other) && other.port() == address.port()
    };
    address.is_ipv4() && bound.iter().any(|(_, listener)| all(&**listener))
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use annulus_config::{Origin, Settings};
    use annulus_env::Net;
    use annulus_env::os::OsNet;
    use annulus_env::sim::SimNet;

    use super::listen;

    async fn bound(net: &dyn Net, addresses: &str) -> Result<Vec<SocketAddr>, String> {
        let mut settings = Settings::new();
        settings.set("listen", addresses, Origin::Default).expect("the test sets what is allowed");
        let listeners = listen(net, settings.listens()).await.map_err(|error| error.to_string())?;
        Ok(listeners.iter().map(|listener| listener.local_address()).collect())
    }

    #[tokio::test]
    async fn localhost_binds_both_families_and_order_is_kept() {
        let net = SimNet::default();
        let addresses = |all: &[&str]| all.iter().map(|text| text.parse().expect("an address")).collect::<Vec<_>>();
        assert_eq!(bound(&net, "localhost:7").await, Ok(addresses(&["127.0.0.1:7", "[::1]:7"])));
        assert_eq!(bound(&net, "10.0.0.1:7,[::]:8").await, Ok(addresses(&["10.0.0.1:7", "[::]:8"])));
        let taken = net.listen("[::1]:9".parse().expect("an address")).await.expect("a free port");
        let refused = bound(&net, "localhost:9").await.expect_err("one of them is taken");
        assert!(refused.contains("[::1]:9"), "{refused}");
        drop(taken);
    }

    #[tokio::test]
    async fn ipv4_and_ipv6_wildcards_can_be_combined() {
        let port = OsNet.listen(SocketAddr::from(([0, 0, 0, 0], 0))).await.expect("a free port").local_address().port();
        let both = bound(&OsNet, &format!("0.0.0.0:{port},[::]:{port}")).await;
        // A machine without IPv6 reports an error for that address.
        let has_no_ipv6 = both.as_ref().is_err_and(|error| error.contains("[::]"));
        assert!(has_no_ipv6 || both.as_ref().is_ok_and(|all| !all.is_empty()), "{both:?}");
    }
}
