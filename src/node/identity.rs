//! Derives a node's identity from its settings: its name, its advertised addresses, and the secrets it authenticates
//! with.

use std::net::{IpAddr, SocketAddr};

use annulus_base::types::{ClusterId, NodeId};
use annulus_config::{Origin, Settings};
use annulus_env::Net;
use annulus_kv::ledger::Secret;
use annulus_kv::peer;
use annulus_model::ring::{Candidate, Member, Topology};

use crate::error::Error;
use crate::security::derive_key;

/// The addresses that the node has bound.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BoundAddresses {
    pub(super) clients: SocketAddr,
    pub(super) peers: SocketAddr,
    pub(super) http: Option<SocketAddr>,
    /// The address under which others reach the machine, if `announce-host` is set.
    pub(super) announced_ip: Option<IpAddr>,
}

/// Resolves `announce-host`, if it is set.
pub(super) async fn announced_ip(net: &dyn Net, settings: &Settings) -> Result<Option<IpAddr>, Error> {
    let host = settings.text("announce-host");
    if host.is_empty() {
        return Ok(None);
    }
    if let Ok(address) = host.parse() {
        return Ok(Some(address));
    }
    let refused = |source| Error::Listen { setting: "announce-host", source };
    let found = net.resolve(&format!("{host}:0")).await.map_err(refused)?;
    // A name may resolve to both address families. Prefer the family that this node listens on.
    let fits = |address: &&SocketAddr| address.is_ipv4() == settings.listen().is_ipv4();
    Ok(found.iter().find(fits).or(found.first()).map(SocketAddr::ip))
}

/// Builds the description that the node `id` advertises to the cluster.
pub(super) fn candidate(settings: &Settings, addresses: &BoundAddresses, id: NodeId) -> Candidate {
    let given = Some(settings.text("name")).filter(|name| !name.is_empty());
    // A wildcard address is advertised with the IP of the peer address.
    let reachable = |address: SocketAddr| {
        let ip: IpAddr = if address.ip().is_unspecified() { addresses.peers.ip() } else { address.ip() };
        SocketAddr::new(addresses.announced_ip.unwrap_or(ip), address.port())
    };
    let at_port = |address: SocketAddr, setting| {
        let port = settings.count(setting) as u16;
        if port == 0 || addresses.announced_ip.is_none() { address } else { SocketAddr::new(address.ip(), port) }
    };
    // A loopback listener is unreachable from other machines under any address.
    let http = |address: SocketAddr| if address.ip().is_loopback() { address } else { reachable(address) };
    Candidate {
        id,
        name: given.map_or_else(|| Candidate::default_name(id), str::to_owned),
        dc: settings.text("dc").to_owned(),
        zone: settings.text("zone").to_owned(),
        weight: settings.count("weight") as u32,
        peer: at_port(reachable(addresses.peers), "announce-peer-port"),
        clients: at_port(reachable(addresses.clients), "announce-port"),
        http: addresses.http.map(http),
    }
}

/// Returns the effective settings of the starting member `id`. Name, zone, data centre and weight default to their
/// values in `topology`. These flags therefore need not be repeated on restart, and `CONFIG GET` and INFO report the
/// true values.
///
/// # Errors
/// Fails if a given value conflicts with the topology.
pub(super) fn member_settings(settings: &Settings, topology: &Topology, id: NodeId) -> Result<Settings, Error> {
    let mut effective = settings.clone();
    // A removed node learns of its removal from the other members.
    let Some(member) = topology.member_by_id(id) else { return Ok(effective) };
    let given = |name| Some(settings.text(name)).filter(|text| !text.is_empty() && is_given(settings, name));
    if given("dc").is_some_and(|dc| dc != member.dc) {
        let dc = &member.dc;
        let what =
            format!("this node is in data centre {dc} and cannot move to another: set it to {dc}, or leave it unset");
        return Err(invalid_setting(settings, "dc", what));
    }
    // Another node may have taken over the name of a leaving member.
    let name = given("name").filter(|_| !member.is_leaving).unwrap_or(&member.name);
    if name != member.name && topology.members().iter().any(|other| other.name == name) {
        let what = format!("another node is already named {name}; this one was {}: names must be unique", member.name);
        return Err(invalid_setting(settings, "name", what));
    }
    let zone = given("zone").unwrap_or(&member.zone);
    warn_about_mismatches(settings, topology, member);
    let (weight, replicas) = (member.weight.to_string(), topology.replicas_in(&member.dc).to_string());
    let facts = [("dc", &*member.dc), ("name", name), ("zone", zone), ("weight", &*weight), ("replicas", &*replicas)];
    let partitions = topology.layout().partitions().to_string();
    for (setting, value) in
        facts.into_iter().chain([("partitions", &*partitions), ("placement", topology.placement_name())])
    {
        effective.set(setting, value, settings.place(setting).clone())?;
    }
    Ok(effective)
}

/// Refuses a default consistency level that needs more replicas than any key of `topology` can have, even with all
/// nodes up. Every command that uses the default would fail.
///
/// # Errors
/// The error names the setting.
pub(super) fn check_levels(settings: &Settings, topology: &Topology) -> Result<(), Error> {
    let (replicas, dcs) = (topology.total_replicas(), topology.dcs().len());
    for name in ["read-consistency", "write-consistency"] {
        let level = settings.level(name);
        if level.number().is_some_and(|number| number > replicas) {
            let each = if dcs > 1 { format!(" in all {dcs} data centres together") } else { String::new() };
            let what = format!("level {level} can never be met: the replication factor is {replicas}{each}");
            return Err(invalid_setting(settings, name, what));
        }
    }
    Ok(())
}

/// Refuses to bootstrap a cluster on a node that stores no keys.
pub(super) fn check_founder_weight(settings: &Settings) -> Result<(), Error> {
    if settings.count("weight") > 0 {
        return Ok(());
    }
    let what = "a node of weight 0 stores no keys, so it can only join a cluster: set join, or a higher weight";
    Err(invalid_setting(settings, "weight", what.to_owned()))
}

/// Logs settings that differ from this member's entry in the topology.
fn warn_about_mismatches(settings: &Settings, topology: &Topology, member: &Member) {
    let (zone, weight) = (settings.text("zone"), settings.count("weight"));
    if is_given(settings, "zone") && zone != member.zone && topology.is_multi_node() {
        let old = &member.zone;
        tracing::warn!(
            old,
            zone,
            "this node's zone has changed; replicas will move if that spreads them over more zones"
        );
    }
    if is_given(settings, "weight") && weight != u64::from(member.weight) {
        let stays = member.weight;
        tracing::warn!(
            asked = weight,
            stays,
            "this node keeps its weight: the setting applies only when a node joins; change it with RING WEIGHT"
        );
    }
    let stays = topology.replicas_in(&member.dc);
    if is_given(settings, "replicas") && settings.count("replicas") != u64::from(stays) {
        tracing::warn!(
            asked = settings.count("replicas"),
            stays,
            "the replicas setting is ignored: it applies only to a new cluster; change it with RING REPLICAS"
        );
    }
    let (asked, stays) = (settings.count("partitions"), topology.layout().partitions());
    if is_given(settings, "partitions") && asked != u64::from(stays) {
        tracing::warn!(asked, stays, "the partitions setting is ignored: it applies only to a new cluster");
    }
    let (asked, stays) = (settings.text("placement"), topology.placement_name());
    if is_given(settings, "placement") && asked != stays {
        tracing::warn!(
            asked,
            stays,
            "the placement setting is ignored: it applies only to a new cluster; see RING REGROUP"
        );
    }
}

pub(super) fn is_given(settings: &Settings, name: &str) -> bool {
    *settings.place(name) != Origin::Default
}

fn invalid_setting(settings: &Settings, name: &'static str, what: String) -> Error {
    annulus_config::Error::Unfit { place: settings.place(name).clone(), name, what }.into()
}

/// Builds the identity for peer handshakes. `member` is the node's cluster and that cluster's secret, if it has joined
/// one.
///
/// If `cluster-secret` is set, both ends prove that they know it, also when a node asks to join. Otherwise members
/// prove the secret that the founder generated. On loopback, any local process may then ask to join. On other
/// addresses, joining requires the generated secret, which no outsider knows, so the node stays standalone.
pub(super) fn peer_identity(
    settings: &Settings,
    peers: SocketAddr,
    id: NodeId,
    member: Option<(ClusterId, Secret)>,
) -> peer::PeerIdentity {
    let cluster = member.map(|(cluster, _)| cluster);
    let given = settings.text("cluster-secret");
    let founded = member.map_or(Secret([0; 32]), |(_, secret)| secret);
    let (secret, listener) = if !given.is_empty() {
        (derive_key(given), derive_key(given))
    } else if peers.ip().to_canonical().is_loopback() {
        (founded, Secret([0; 32]))
    } else {
        (founded, founded)
    };
    peer::PeerIdentity { node: id, cluster, secret, join_secret: listener }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::{ClusterId, NodeId};
    use annulus_config::{Origin, Settings};
    use annulus_env::sim::SimNet;
    use annulus_kv::ledger::Secret;
    use annulus_model::ring::Topology;
    use futures_util::FutureExt as _;

    use super::{BoundAddresses, announced_ip, candidate, check_levels, member_settings, peer_identity};

    const MEMBER: Option<(ClusterId, Secret)> = Some((ClusterId([1; 20]), Secret([2; 32])));

    #[test]
    fn wildcard_listener_advertises_peer_ip() {
        let address = |text: &str| text.parse().unwrap();
        let (clients, http) = (address("0.0.0.0:6379"), Some(address("127.0.0.1:8379")));
        let addresses = BoundAddresses { clients, peers: address("10.0.0.1:16379"), http, announced_ip: None };
        let advertised = candidate(&Settings::new(), &addresses, NodeId([0xab; 20]));
        assert_eq!((advertised.clients, advertised.http), (address("10.0.0.1:6379"), http));
        assert_eq!(advertised.name, "node-abababab");
    }

    #[test]
    fn announce_settings_override_addresses() {
        let address = |text: &str| text.parse().unwrap();
        let (clients, peers) = (address("0.0.0.0:6379"), address("0.0.0.0:16379"));
        let advertised = |changes: &[(&str, &str)], http: &str| {
            let mut settings = Settings::new();
            changes.iter().for_each(|(name, value)| settings.set(name, value, Origin::Default).unwrap());
            let found = announced_ip(&SimNet::default(), &settings).now_or_never().expect("nobody is asked");
            let addresses = BoundAddresses { clients, peers, http: Some(address(http)), announced_ip: found.unwrap() };
            let advertised = candidate(&settings, &addresses, NodeId([1; 20]));
            [advertised.peer, advertised.clients, advertised.http.unwrap()].map(|address| address.to_string())
        };
        let host = ("announce-host", "203.0.113.7");
        let result = advertised(&[host], "0.0.0.0:8379");
        assert_eq!(result, ["203.0.113.7:16379", "203.0.113.7:6379", "203.0.113.7:8379"]);
        let ports = [("announce-port", "7001"), ("announce-peer-port", "7002")];
        let result = advertised(&[host, ports[0], ports[1]], "127.0.0.1:8379");
        assert_eq!(result, ["203.0.113.7:7002", "203.0.113.7:7001", "127.0.0.1:8379"]);
        assert_eq!(advertised(&ports, "127.0.0.1:8379")[0], "0.0.0.0:16379", "ports belong to a host");
        let mut settings = Settings::new();
        settings.set("announce-host", "no.such.host", Origin::Default).unwrap();
        assert!(announced_ip(&SimNet::default(), &settings).now_or_never().unwrap().is_err());
    }

    #[test]
    fn member_settings_default_to_topology() {
        let (topology, me) = (Topology::uniform(3, 3), NodeId([2; 20]));
        let result = |given: &[(&str, &str)]| {
            let mut settings = Settings::new();
            given.iter().for_each(|(name, value)| settings.set(name, value, Origin::Flag((*name).into())).unwrap());
            let effective = member_settings(&settings, &topology, me).map_err(|error| error.to_string())?;
            Ok(["name", "dc", "zone", "weight"].map(|name| effective.value(name).to_string()).join(" "))
        };
        let cases = [
            (&[][..], Ok("node-2 dc zone-2 100")),
            (&[("name", "node-2"), ("dc", "dc")], Ok("node-2 dc zone-2 100")),
            (&[("name", "other"), ("zone", "zone-3")], Ok("other dc zone-3 100")),
            (&[("weight", "300")], Ok("node-2 dc zone-2 100")),
            (
                &[("dc", "paris")],
                Err("flag --dc: `dc`: this node is in data centre dc and cannot move to another: \
                     set it to dc, or leave it unset"),
            ),
            (
                &[("name", "node-1")],
                Err("flag --name: `name`: another node is already named node-1; this one was node-2: \
                     names must be unique"),
            ),
        ];
        for (given, expected) in cases {
            assert_eq!(result(given), expected.map(str::to_owned).map_err(str::to_owned), "{given:?}");
        }
    }

    #[test]
    fn unsatisfiable_consistency_level_prevents_start() {
        let result = |name: &str, level: &str, replicas| {
            let mut settings = Settings::new();
            settings.set(name, level, Origin::Flag(name.into())).unwrap();
            check_levels(&settings, &Topology::uniform(1, replicas)).map_err(|error| error.to_string())
        };
        for (name, level, replicas) in [
            ("write-consistency", "3", 3),
            ("write-consistency", "two", 2),
            ("read-consistency", "ALL", 1),
            ("read-consistency", "EACH_QUORUM", 1),
        ] {
            assert_eq!(result(name, level, replicas), Ok(()), "{level} of {replicas}: nodes may be away, or come yet");
        }
        for (name, level, replicas) in [("write-consistency", "7", 3), ("read-consistency", "TWO", 1)] {
            let expected = format!(
                "flag --{name}: `{name}`: level {level} can never be met: the replication factor is {replicas}"
            );
            assert_eq!(result(name, level, replicas), Err(expected));
        }
    }

    #[test]
    fn join_is_open_only_on_loopback_without_secret() {
        let mut settings = Settings::new();
        let proofs = |settings: &Settings, peers: &str, member| {
            let identity = peer_identity(settings, peers.parse().unwrap(), NodeId([3; 20]), member);
            (identity.secret, identity.join_secret)
        };
        let (made, open) = (Secret([2; 32]), Secret([0; 32]));
        assert!(proofs(&settings, "127.0.0.1:1", MEMBER) == (made, open));
        assert!(proofs(&settings, "127.0.0.1:1", None).1 == open);
        assert!(proofs(&settings, "10.0.0.1:1", MEMBER) == (made, made));
        settings.set("cluster-secret", "x", Origin::Default).unwrap();
        let (secret, listener) = proofs(&settings, "127.0.0.1:1", MEMBER);
        assert!(secret == listener && secret != open && secret != made);
        assert!(proofs(&settings, "10.0.0.1:1", None) == (secret, listener), "the same on every node");
    }
}
