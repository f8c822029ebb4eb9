//! RING SCALE: the load of the nodes, the desired number of nodes and recent autoscaling decisions.

use std::net::SocketAddr;

use annulus_kv::gossip::DiskUsage;

use crate::command::cluster::endpoint;
use crate::command::cluster::ring::{number_field, text_field};
use crate::command::context::{FinishContext, FinishResult};

pub(super) fn finish_scale(finishing: &mut FinishContext<'_>) -> FinishResult {
    let topology = finishing.services.topology.topology();
    let status = finishing.services.admin.status();
    let clients: Vec<SocketAddr> = topology.members().iter().map(|member| endpoint(finishing, member)).collect();
    let (scaling, reply) = (&status.scaling, &mut finishing.reply);
    reply.map(5);
    text_field(reply, "autoscale", scaling.mode.map_or("", |mode| mode.name()));
    let controller = scaling.controller.and_then(|controller| topology.member(controller));
    text_field(reply, "decided-by", controller.map_or("", |controller| &controller.name));
    reply.bulk(b"data-centres");
    let dcs = scaling.dcs(&topology);
    reply.array(dcs.len());
    for (dc, nodes, wanted, explanation) in dcs {
        reply.map(4);
        text_field(reply, "dc", dc);
        number_field(reply, "nodes", u64::from(nodes));
        number_field(reply, "wanted", u64::from(wanted));
        text_field(reply, "says", explanation);
    }
    reply.bulk(b"nodes");
    reply.array(topology.members().len());
    for (member, clients) in topology.members().iter().zip(clients) {
        let load = scaling.loads.get(&member.number).copied().unwrap_or_default();
        let disk = status.cluster.view.node(member.id).and_then(|known| known.measurements.disk.as_ref());
        reply.map(8);
        text_field(reply, "name", &member.name);
        text_field(reply, "dc", &member.dc);
        text_field(reply, "clients", &clients.to_string());
        number_field(reply, "load-percent", u64::from(load.load()));
        number_field(reply, "processor-percent", u64::from(load.processor));
        number_field(reply, "reactor-percent", u64::from(load.reactor));
        number_field(reply, "write-waits-percent", u64::from(load.waits));
        number_field(reply, "disk-percent", u64::from(disk.map_or(0, DiskUsage::percent)));
    }
    reply.bulk(b"decisions");
    reply.array(scaling.decisions.len());
    for (at_ms, explanation) in &scaling.decisions {
        reply.map(2);
        number_field(reply, "at-ms", *at_ms);
        text_field(reply, "says", explanation);
    }
    FinishResult::Done
}
