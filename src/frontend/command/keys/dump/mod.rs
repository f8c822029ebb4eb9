//! DUMP and RESTORE: serialises values in a format that Redis reads and writes too.

mod collections;
mod modules;
mod packed;
mod pages;
pub mod payload;
pub(crate) mod pieces;
mod stream_pieces;
mod streams;

use annulus_base::types::{Args, ValueKind};
use annulus_kv::replica::Action;
use annulus_kv::wire::ErrorKind;

use crate::command::arguments::{integer, is_word};
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::{CommandError, Result};
use crate::command::keys::dump::payload::PayloadError;
use crate::command::modules::check_protocol_level;
use crate::command::role::CommandRole;
use crate::command::table::{Command, CommandFlags, CommandGroup, KeyRange};

pub(in crate::command) use pages::DumpPages;

const RESTORE_FLAGS: CommandFlags =
    CommandFlags::WRITE.with(CommandFlags::DENYOOM).with(CommandFlags::UNBATCHED).with(CommandFlags::ATOMIC);

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] = &[
    Command::new("dump key", 2, CommandFlags::READONLY, (plan_dump, finish_dump)).keys(KeyRange::ONE).docs(
        CommandGroup::Generic,
        "2.6.0",
        "Returns a key's value, serialised for RESTORE.",
    ),
    Command::new(
        "restore key ttl serialized-value [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]",
        -4,
        RESTORE_FLAGS,
        (plan_restore, finish_restore),
    )
    .role(CommandRole::Restore)
    .keys(KeyRange::ONE)
    .key_flags(&["OW update"])
    .docs(CommandGroup::Generic, "2.6.0", "Creates a key from a DUMP payload."),
];

fn plan_dump(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    planning.push_op(args, 1, Action::ReadAny);
    Ok(())
}

fn finish_dump(finishing: &mut FinishContext<'_>) -> FinishResult {
    let Some(found) = finishing.batch.found(finishing.first) else {
        finishing.reply.null();
        return FinishResult::Done;
    };
    let value = finishing.batch.bytes(found.value);
    match payload::encode(found.kind, value, finishing.batch.now().slew) {
        Ok(payload) => finishing.reply.bulk(&payload),
        Err(error) => return finishing.fail(&error.into()),
    }
    FinishResult::Done
}

/// The options of RESTORE. IDLETIME and FREQ are validated and ignored.
#[derive(Debug, Default, PartialEq, Eq)]
struct RestoreOptions {
    target: OnExisting,
    origin: Origin,
}

/// What to do if the key already exists.
#[derive(Debug, Default, PartialEq, Eq)]
enum OnExisting {
    #[default]
    Fail,
    Replace,
}

/// The origin of the TTL argument.
#[derive(Debug, Default, PartialEq, Eq)]
enum Origin {
    #[default]
    Now,
    Epoch,
}

/// Which of IDLETIME and FREQ was given. They cannot be combined.
#[derive(PartialEq, Eq)]
enum UsageHint {
    None,
    Idle,
    Frequency,
}

impl RestoreOptions {
    fn parse(args: Args<'_>) -> Result<RestoreOptions> {
        let (mut parsed, mut hint) = (RestoreOptions::default(), UsageHint::None);
        let mut index = 4;
        while index < args.count() {
            let (option, has_value) = (args.get(index), index + 1 < args.count());
            index += 1;
            if is_word(option, "REPLACE") {
                parsed.target = OnExisting::Replace;
            } else if is_word(option, "ABSTTL") {
                parsed.origin = Origin::Epoch;
            } else if is_word(option, "IDLETIME") && has_value && hint != UsageHint::Frequency {
                hint = UsageHint::Idle;
                if integer(args.get(index))? < 0 {
                    return Err(CommandError::text("ERR Invalid IDLETIME value, must be >= 0"));
                }
                index += 1;
            } else if is_word(option, "FREQ") && has_value && hint != UsageHint::Idle {
                hint = UsageHint::Frequency;
                if u8::try_from(integer(args.get(index))?).is_err() {
                    return Err(CommandError::text("ERR Invalid FREQ value, must be >= 0 and <= 255"));
                }
                index += 1;
            } else {
                return Err(CommandError::SYNTAX);
            }
        }
        Ok(parsed)
    }
}

fn plan_restore(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    if RestoreOptions::parse(args)?.target == OnExisting::Fail {
        planning.push_op(args, 1, Action::Stat);
    }
    Ok(())
}

fn finish_restore(finishing: &mut FinishContext<'_>) -> FinishResult {
    if finishing.phase > 0 {
        return finishing.ok();
    }
    match restore_action(finishing) {
        Ok(Some(action)) => {
            let args = finishing.args;
            let key = annulus_kv::replica::Operand::Input(args.span(1));
            finishing.batch.push(finishing.session.database, key, action);
            FinishResult::More
        }
        Ok(None) => finishing.ok(),
        Err(error) => finishing.fail(&error),
    }
}

/// Returns the action to take after the key was looked up, or `None` if the value has already expired and there is
/// nothing to replace.
///
/// Redis checks the key before the TTL and the payload, so `BUSYKEY` takes precedence over their errors.
fn restore_action(finishing: &mut FinishContext<'_>) -> Result<Option<Action>> {
    let (args, now_ms) = (finishing.args, finishing.batch.now_ms());
    let options = RestoreOptions::parse(args)?;
    let replaces = options.target != OnExisting::Fail;
    if !replaces && finishing.batch.found(finishing.first).is_some() {
        return Err(CommandError::text("BUSYKEY Target key name already exists."));
    }
    let ttl = integer(args.get(2))?;
    if ttl < 0 {
        return Err(CommandError::text("ERR Invalid TTL value, must be >= 0"));
    }
    if payload::is_module_value(args.get(3)) {
        check_protocol_level(finishing.services)?;
    }
    let limit = finishing.services.coordinator.replica().max_value_bytes(payload::kind_of(args.get(3)));
    let slew = finishing.batch.now().slew;
    let (kind, value) = payload::decode(args.get(3), (limit, slew)).map_err(|error| error_line(&error, limit))?;
    let expiry = match (ttl, &options.origin) {
        (0, _) => None,
        (ttl, Origin::Epoch) => Some(ttl as u64),
        // An overflow is refused here. Redis lets the sum wrap into the past, replies OK and drops the key.
        (ttl, Origin::Now) => {
            let expiry = (ttl as u64).checked_add(now_ms).filter(|expiry| i64::try_from(*expiry).is_ok());
            Some(expiry.ok_or_else(|| CommandError::invalid_expire("restore"))?)
        }
    };
    if expiry.is_some_and(|expiry| expiry <= now_ms) {
        return Ok(replaces.then_some(Action::Delete));
    }
    if options.origin == Origin::Now && expiry.is_some() {
        finishing.batch.begin_ttl();
    }
    let value = finishing.batch.store(&value);
    Ok(Some(match kind {
        ValueKind::String => Action::Write { value, expiry },
        _ => Action::Store { kind, value, expiry },
    }))
}

fn error_line(error: &PayloadError, limit: usize) -> CommandError {
    match error {
        PayloadError::Footer => CommandError::text("ERR DUMP payload version or checksum are wrong"),
        PayloadError::Format => CommandError::text("ERR Bad data format"),
        PayloadError::Type(payload::ARRAY) => {
            CommandError::new(ErrorKind::Limit, "ERR the payload contains an array (type 28), which is not supported")
        }
        PayloadError::Type(payload::VALKEY_PATH_HASH) => CommandError::new(
            ErrorKind::Limit,
            "ERR the payload contains a path hash (type 23), which is not supported",
        ),
        PayloadError::UnknownType(kind) => {
            let line = format!("ERR the payload contains a value of unknown type {kind}, which is not supported");
            CommandError::built(ErrorKind::Limit, line)
        }
        PayloadError::Type(kind) => {
            let line = format!("ERR the payload contains a module value (type {kind}), which is not supported");
            CommandError::built(ErrorKind::Limit, line)
        }
        PayloadError::TooLarge { bytes } => {
            let line = format!("ERR value of {bytes} bytes {} ({limit})", payload::TOO_LARGE_AT_ONCE);
            CommandError::built(ErrorKind::Limit, line)
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::{Args, Span};

    use super::{OnExisting, Origin, RestoreOptions};
    use crate::command::CommandError;

    fn check(text: &str, expected: Result<RestoreOptions, &'static str>) {
        let text = format!("restore k 0 payload {text}");
        let mut start = 0;
        let span = |word: &str| {
            let span = Span { start, len: word.len() as u32 };
            start += span.len + 1;
            span
        };
        let spans: Vec<Span> = text.split_whitespace().map(span).collect();
        let parsed = RestoreOptions::parse(Args::new(text.as_bytes(), &spans));
        assert_eq!(parsed, expected.map_err(CommandError::text), "{text}");
    }

    #[test]
    fn options_are_checked_as_redis_does() {
        let replaced = || RestoreOptions { target: OnExisting::Replace, origin: Origin::Epoch };
        check("", Ok(RestoreOptions::default()));
        check("replace ABSTTL", Ok(replaced()));
        check("idletime 5 absttl idletime 6 replace", Ok(replaced()));
        check("replace freq 255 absttl", Ok(replaced()));
        for text in ["nosuch", "idletime", "freq", "freq 1 idletime 1", "idletime 1 freq 1"] {
            check(text, Err("ERR syntax error"));
        }
        check("idletime -1", Err("ERR Invalid IDLETIME value, must be >= 0"));
        check("freq 256", Err("ERR Invalid FREQ value, must be >= 0 and <= 255"));
        check("freq x", Err("ERR value is not an integer or out of range"));
    }
}
