//! Where a client has connected from.

use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// A client's address, displayed as Redis does. Nodes exchange it as the TCP address that earlier releases expect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "SocketAddr", into = "SocketAddr")]
pub enum ClientAddress {
    Tcp(SocketAddr),
    /// The path of the node's Unix socket.
    Unix(Arc<str>),
}

impl ClientAddress {
    pub(crate) fn is_unix(&self) -> bool {
        matches!(self, ClientAddress::Unix(_))
    }
}

impl fmt::Display for ClientAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ClientAddress::Tcp(address) => write!(f, "{address}"),
            ClientAddress::Unix(path) => write!(f, "{path}:0"),
        }
    }
}

impl From<SocketAddr> for ClientAddress {
    fn from(address: SocketAddr) -> Self {
        ClientAddress::Tcp(address)
    }
}

impl From<ClientAddress> for SocketAddr {
    fn from(address: ClientAddress) -> Self {
        match address {
            ClientAddress::Tcp(address) => address,
            ClientAddress::Unix(_) => SocketAddr::new(Ipv4Addr::LOCALHOST.into(), 0),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::ClientAddress;

    #[test]
    fn client_address_is_encoded_as_a_socket_address() {
        let tcp = SocketAddr::from(([10, 0, 0, 1], 7));
        let local = SocketAddr::from(([127, 0, 0, 1], 0));
        for (address, sent) in [(ClientAddress::Tcp(tcp), tcp), (ClientAddress::Unix("/run/a.sock".into()), local)] {
            let encoded = postcard::to_vec(&address).unwrap();
            assert_eq!(encoded, postcard::to_vec(&sent).unwrap());
            assert_eq!(postcard::from_bytes::<ClientAddress>(&encoded).unwrap(), ClientAddress::Tcp(sent));
        }
    }
}
