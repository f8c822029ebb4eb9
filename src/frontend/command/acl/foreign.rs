//! The commands and categories that Redis 6.0 to 8.8, Valkey up to 9.1 or their modules have, and Annulus lacks.
//!
//! Saved ACL files name them, often without their author knowing. They are listed so that a typo is still an error.

use crate::command::acl::categories::{ENTRIES, find_entry};

const COMMANDS: &str = "\
    arcount ardel ardelrange arget argetrange argrep arinfo arinsert arlastitems arlen armget armset arnext arop \
    arring arscan arseek arset client|capa client|import-source clusterscan cluster|addslots \
    cluster|addslotsrange cluster|bumpepoch cluster|cancelslotmigrations cluster|count-failure-reports \
    cluster|delslots cluster|delslotsrange cluster|failover cluster|flushslot cluster|flushslots cluster|forget \
    cluster|getslotmigrations cluster|links cluster|meet cluster|migrateslots cluster|migration cluster|myshardid \
    cluster|replicate cluster|reset cluster|set-config-epoch cluster|setslot cluster|syncslots \
    commandlog debug digest failover host: hotkeys migrate module|load module|loadex module|unload \
    pfdebug pfselftest post replicaof restore-asking script|show slaveof stralgo trimslots \
    vadd vcard vdim vemb vgetattr vinfo vismember vlinks vrandmember vrange vrem vsetattr vsim xcfgset \
    xidmprecord xnack";
const CATEGORIES: &str = "@array @cms @cuckoo @search @tdigest @timeseries @topk @vectorset";

/// Whether the lower-case target of a rule, which is not in the command table, is a command of another server.
pub(super) fn is_foreign_command(target: &[u8]) -> bool {
    let command = target.split(|byte| *byte == b'|').next().unwrap_or_default();
    // Without subcommands of its own, a command here might do what the rule forbids.
    let has_subcommands = |index: usize| ENTRIES.get(index + 1).is_some_and(|next| next.name.contains('|'));
    let is_of_module = command.contains(&b'.') && !command.starts_with(b"@") && !command.ends_with(b".");
    find_entry(command).is_none_or(has_subcommands)
        && (is_of_module || is_listed(COMMANDS, command) || is_listed(COMMANDS, target))
}

/// Whether the lower-case target of a rule is a category of another server.
pub(super) fn is_foreign_category(target: &[u8]) -> bool {
    is_listed(CATEGORIES, target)
}

fn is_listed(names: &str, wanted: &[u8]) -> bool {
    names.split(' ').any(|name| name.as_bytes() == wanted)
}
