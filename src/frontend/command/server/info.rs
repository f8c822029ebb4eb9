//! INFO: selects the sections that a client requested. Their content is rendered in [`crate::status`].

use annulus_base::types::{Args, DATABASES, Database};
use annulus_kv::coordinator::BatchResults;
use annulus_kv::replica::Replica;

use crate::command::context::{FinishContext, FinishResult, plan_nothing};
use crate::command::table::{Command, CommandFlags, CommandGroup};
use crate::status::{INFO_SECTIONS, InfoSection, KeyspaceStatus, NodeStatus};

/// INFO counts keys and visits every shard, so it is a global command.
const FLAGS: CommandFlags =
    CommandFlags::UNBATCHED.with(CommandFlags::GLOBAL).with(CommandFlags::LOADING).with(CommandFlags::STALE);

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] =
    &[Command::new("info [section ...]", -1, FLAGS, (plan_nothing, finish_info)).also(CommandFlags::ALLOW_BUSY).docs(
        CommandGroup::Server,
        "1.0.0",
        "Returns information and statistics about the server.",
    )];

fn finish_info(finishing: &mut FinishContext<'_>) -> FinishResult {
    let mut report = finishing.services.report(finishing.batch.now_ms());
    report.shows_sentinel = finishing.session.client.is_on_sentinel_port();
    report.shows_cluster &= !report.shows_sentinel;
    if finishing.batch.is_exclusive() {
        apply_staged_counts(&mut report.status, finishing.batch, finishing.services.coordinator.replica());
    }
    let sections = INFO_SECTIONS.iter().filter(|section| is_requested(section, finishing.args));
    let texts: Vec<String> = sections.map(|section| section.text(&report)).collect();
    finishing.reply.verbatim(&texts.join("\r\n"));
    FinishResult::Done
}

/// Adjusts the key counts to include the writes of the running transaction.
fn apply_staged_counts(status: &mut NodeStatus, batch: &BatchResults, replica: &Replica) {
    let expires =
        |database| status.keyspace.iter().find(|known| known.database == database).map_or(0, |known| known.expires);
    let counted = (0..DATABASES).map(Database).map(|database| (database, batch.exclusive_key_count(replica, database)));
    let counted = counted.filter(|(_, keys)| *keys > 0);
    status.keyspace = counted
        .map(|(database, keys)| KeyspaceStatus { database, keys, expires: expires(database).min(keys) })
        .collect();
}

/// Whether the arguments of `INFO` name a section or a group that contains it. No argument means the default group.
fn is_requested(section: &InfoSection, args: Args<'_>) -> bool {
    let names = |word: &[u8]| {
        let is = |name: &str| word.eq_ignore_ascii_case(name.as_bytes());
        is(section.name) || is("all") || is("everything") || (section.is_default && is("default"))
    };
    if args.count() == 1 { section.is_default } else { args.iter().skip(1).any(names) }
}
