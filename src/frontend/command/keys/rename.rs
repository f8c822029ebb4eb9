//! RENAME, RENAMENX, MOVE and COPY, and the error for the unsupported SWAPDB.
//!
//! They always run under the locks of both keys.

use annulus_base::types::{Args, Database, ValueKind};
use annulus_kv::replica::{Action, Current, Draft, Effect, Found, Inputs, Operand, Outcome, Params, Reach, Recipe};
use annulus_kv::wire::ErrorKind;

use crate::command::arguments::is_word;
use crate::command::build::Build;
use crate::command::connection::parse_database;
use crate::command::context::{FinishContext, FinishResult, PlanContext, finish_ok};
use crate::command::error::{CommandError, Result};
use crate::command::role::CommandRole;
use crate::command::table::{Command, CommandFlags, CommandGroup, KeyRange};

const ATOMIC_WRITE: CommandFlags = CommandFlags::WRITE.with(CommandFlags::UNBATCHED).with(CommandFlags::ATOMIC);
/// The keys are the first two arguments.
const PAIR: KeyRange = KeyRange { first: 1, last: 2, step: 1 };
const COPY_FLAGS: CommandFlags = ATOMIC_WRITE.with(CommandFlags::DENYOOM).with(CommandFlags::ANY_DATABASE);
const MOVE_FLAGS: CommandFlags = ATOMIC_WRITE.with(CommandFlags::FAST).with(CommandFlags::CHANGES_DATABASE);

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] = &[
    Command::new("rename key newkey", 3, ATOMIC_WRITE, (plan_rename, finish_rename))
        .keys(PAIR)
        .key_flags(&["RW access delete", "OW update"])
        .docs(CommandGroup::Generic, "1.0.0", "Renames a key, overwriting the destination."),
    Command::new("renamenx key newkey", 3, ATOMIC_WRITE.with(CommandFlags::FAST), (plan_renamenx, finish_renamenx))
        .keys(PAIR)
        .key_flags(&["RW access delete", "OW insert"])
        .docs(CommandGroup::Generic, "1.0.0", "Renames a key only if the destination does not exist."),
    Command::new("copy source destination [DB destination-db] [REPLACE]", -3, COPY_FLAGS, (plan_copy, finish_copy))
        .keys(PAIR)
        .key_flags(&["RO access", "OW update"])
        .docs(CommandGroup::Generic, "6.2.0", "Copies a key's value and expiry to another key or database."),
    Command::new("move key db", 3, MOVE_FLAGS, (plan_move, finish_move)).keys(KeyRange::ONE).docs(
        CommandGroup::Generic,
        "1.0.0",
        "Moves a key to another database, unless it exists there.",
    ),
    Command::new("swapdb index1 index2", 3, CommandFlags::WRITE.with(CommandFlags::FAST), (plan_swapdb, finish_ok))
        .role(CommandRole::SwapDb)
        .docs(CommandGroup::Server, "4.0.0", "Not supported: it would have to rewrite every key of both databases."),
];

const NO_SUCH_KEY: CommandError = CommandError::text("ERR no such key");
const SAME_OBJECT: CommandError = CommandError::text("ERR source and destination objects are the same");

/// Indexes of the operations that read the source and the destination.
const SOURCE: usize = 0;
const TARGET: usize = 1;

/// What to do if the destination exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Existing {
    Replace,
    Keep,
}

/// The new place of a key.
#[derive(Clone, Copy)]
struct Destination {
    database: Database,
    /// The index of the argument with its name.
    key: usize,
}

fn plan_rename(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_reads(planning, args, Destination { database: planning.session.database, key: 2 }, Existing::Replace);
    Ok(())
}

fn plan_renamenx(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_reads(planning, args, Destination { database: planning.session.database, key: 2 }, Existing::Keep);
    Ok(())
}

fn plan_move(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let database = parse_database(args.get(2))?;
    if database == planning.session.database {
        return Err(SAME_OBJECT);
    }
    plan_reads(planning, args, Destination { database, key: 1 }, Existing::Keep);
    Ok(())
}

fn plan_reads(planning: &mut PlanContext<'_>, args: Args<'_>, to: Destination, existing: Existing) {
    // Where a large value can be built, it is copied only once the destination is known to take it.
    let read = if planning.batch.may_build() { Action::Stat } else { Action::ReadAny };
    planning.push_op(args, 1, read);
    // A write that has read its key is ordered before the SETs that it has not seen.
    if existing == Existing::Keep {
        planning.batch.push(to.database, Operand::Input(args.span(to.key)), Action::Stat);
    }
}

/// The progress of a rename.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RenameState {
    InProgress,
    Done,
    Skipped,
    NoSource,
}

fn finish_rename(finishing: &mut FinishContext<'_>) -> FinishResult {
    let to = Destination { database: finishing.session.database, key: 2 };
    match rename_step(finishing, to, Existing::Replace) {
        RenameState::InProgress => FinishResult::More,
        RenameState::NoSource => finishing.fail(&NO_SUCH_KEY),
        RenameState::Done | RenameState::Skipped => finishing.ok(),
    }
}

fn finish_renamenx(finishing: &mut FinishContext<'_>) -> FinishResult {
    let to = Destination { database: finishing.session.database, key: 2 };
    match rename_step(finishing, to, Existing::Keep) {
        RenameState::NoSource => finishing.fail(&NO_SUCH_KEY),
        state => reply_is_done(finishing, state),
    }
}

fn finish_move(finishing: &mut FinishContext<'_>) -> FinishResult {
    match parse_database(finishing.args.get(2)) {
        Ok(database) => {
            let state = rename_step(finishing, Destination { database, key: 1 }, Existing::Keep);
            reply_is_done(finishing, state)
        }
        Err(error) => finishing.fail(&error),
    }
}

fn reply_is_done(finishing: &mut FinishContext<'_>, state: RenameState) -> FinishResult {
    if state == RenameState::InProgress {
        return FinishResult::More;
    }
    finishing.reply.integer(i64::from(state == RenameState::Done));
    FinishResult::Done
}

fn rename_step(finishing: &mut FinishContext<'_>, to: Destination, existing: Existing) -> RenameState {
    let (args, database) = (finishing.args, finishing.session.database);
    debug_assert!(finishing.is_isolated, "a key is moved without locks");
    if finishing.phase == 0 {
        if finishing.batch.found(finishing.first + SOURCE).is_none() {
            return RenameState::NoSource;
        }
        // Redis answers OK to RENAME and 0 to RENAMENX.
        let is_same = (database, args.get(1)) == (to.database, args.get(to.key));
        if is_same || existing == Existing::Keep && finishing.batch.found(finishing.first + TARGET).is_some() {
            return RenameState::Skipped;
        }
    }
    if matches!(finishing.batch.outcome(finishing.end - 1), Outcome::Changed(_)) {
        return RenameState::Done;
    }
    if copy_step(finishing, to) {
        let removal = Action::Change(remove, Params { kind: None, reach: Reach::Nothing, ..Params::default() });
        finishing.batch.push(database, Operand::Input(args.span(1)), removal);
    }
    RenameState::InProgress
}

/// Returns whether the source, which exists, has been copied. Otherwise plans the next step of that.
fn copy_step(finishing: &mut FinishContext<'_>, to: Destination) -> bool {
    let (args, database, batch) = (finishing.args, finishing.session.database, &mut *finishing.batch);
    let last = if finishing.phase == 0 { finishing.first + SOURCE } else { finishing.end - 1 };
    let target = (to.database, Operand::Input(args.span(to.key)));
    match (batch.cell(last).map(|operation| operation.action), batch.outcome(last)) {
        (Some(Action::Stat), _) => {
            let sources = (database, std::iter::once(args.get(1)));
            Build { target, recipe: Recipe::Copy, argument: &[], params: Params::default(), sources }.plan(batch);
        }
        (_, Outcome::Found(value)) => _ = batch.push(target.0, target.1, write_action(value)),
        (Some(Action::Build(..)), _) => _ = batch.push(database, Operand::Input(args.span(1)), Action::ReadAny),
        _ => return true,
    }
    false
}

/// Returns the action that writes the destination.
fn write_action(source: Found) -> Action {
    let Found { kind, value, expiry, .. } = source;
    let value = Operand::Arena(value);
    if kind == ValueKind::String { Action::Write { value, expiry } } else { Action::Store { kind, value, expiry } }
}

/// Deletes the source.
fn remove(current: Option<Current<'_>>, _: &Inputs<'_>, _: &mut Draft<'_>) -> Effect {
    if current.is_some() { Effect::Remove } else { Effect::Keep }
}

/// The destination database of COPY, and whether it may replace a value.
struct CopyArguments {
    database: Database,
    existing: Existing,
}

impl CopyArguments {
    fn parse(args: Args<'_>, selected: Database) -> Result<CopyArguments> {
        let mut parsed = CopyArguments { database: selected, existing: Existing::Keep };
        let mut index = 3;
        while index < args.count() {
            let option = args.get(index);
            if is_word(option, "REPLACE") {
                parsed.existing = Existing::Replace;
                index += 1;
            } else if is_word(option, "DB") && index + 1 < args.count() {
                parsed.database = parse_database(args.get(index + 1))?;
                index += 2;
            } else {
                return Err(CommandError::SYNTAX);
            }
        }
        if parsed.database == selected && args.get(1) == args.get(2) {
            return Err(SAME_OBJECT);
        }
        Ok(parsed)
    }
}

fn plan_copy(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let CopyArguments { database, existing } = CopyArguments::parse(args, planning.session.database)?;
    plan_reads(planning, args, Destination { database, key: 2 }, existing);
    Ok(())
}

fn finish_copy(finishing: &mut FinishContext<'_>) -> FinishResult {
    let parsed = match CopyArguments::parse(finishing.args, finishing.session.database) {
        Ok(parsed) => parsed,
        Err(error) => return finishing.fail(&error),
    };
    let exists = |index| finishing.batch.found(finishing.first + index).is_some();
    let copies = finishing.phase > 0 || exists(SOURCE) && (parsed.existing == Existing::Replace || !exists(TARGET));
    if copies && !copy_step(finishing, Destination { database: parsed.database, key: 2 }) {
        return FinishResult::More;
    }
    finishing.reply.integer(i64::from(copies));
    FinishResult::Done
}

fn plan_swapdb(_: &mut PlanContext<'_>, _: Args<'_>) -> Result<()> {
    Err(CommandError::new(
        ErrorKind::Limit,
        "ERR SWAPDB is not supported: the database number is stored with every key, so a swap would rewrite both \
         databases on all replicas; switch the clients with SELECT, or use MOVE",
    ))
}
