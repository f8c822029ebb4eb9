//! The modules of Redis whose commands are built in, as clients discover them.

use annulus_kv::wire::ErrorKind;
use annulus_model::membership::ProtocolLevel;
use annulus_resp::Reply;

use crate::command::context::Services;
use crate::command::error::{CommandError, Result};
use crate::command::table::CommandGroup;
use crate::status::{MODULES, modules_at};

const NEEDS_UPGRADE: CommandError = CommandError::new(
    ErrorKind::Limit,
    "ERR JSON documents and Bloom filters need protocol level 4; finish the upgrade of all nodes first",
);

/// Fails while the node may have to return to a release that lacks these types, or may have a member of such a release.
pub(super) fn check_protocol_level(services: &Services) -> Result<()> {
    if services.admin.protocol_level() >= ProtocolLevel::JSON_AND_BLOOM { Ok(()) } else { Err(NEEDS_UPGRADE) }
}

/// Returns the commands of the module with this name.
pub(super) fn group_of(name: &[u8]) -> Option<CommandGroup> {
    let mut groups = MODULES.iter().zip([CommandGroup::Json, CommandGroup::Bloom]);
    groups.find(|(module, _)| module.name.as_bytes().eq_ignore_ascii_case(name)).map(|(_, group)| group)
}

/// Writes the list of MODULE LIST and HELLO.
pub(crate) fn reply_modules(reply: &mut Reply<'_>, level: ProtocolLevel) {
    let modules = modules_at(level);
    reply.array(modules.len());
    for module in modules {
        reply.map(4);
        reply.bulk(b"name");
        reply.bulk(module.name.as_bytes());
        reply.bulk(b"ver");
        reply.integer(module.version);
        reply.bulk(b"path");
        reply.bulk(b"");
        reply.bulk(b"args");
        reply.array(0);
    }
}
