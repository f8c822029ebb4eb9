//! Splits an `EXEC` in a cluster. Its commands on keys, PUBLISH and TIME run on the executor. The others (PING, CONFIG) concern the
//! client's connection and node, so they run there after the commit, and their replies are merged in.
//!
//! Some of those affect the commands that follow them. That effect is worked out beforehand:
//!
//! | command | the executor gets |
//! | --- | --- |
//! | SELECT, HELLO | the command too; HELLO without its options |
//! | CONSISTENCY | a level that satisfies those of all commands on keys |
//! | SCRIPT LOAD, SCRIPT FLUSH | the source for an EVALSHA, or a digest that no script has |
//! | FUNCTION LOAD and other changes | the resulting libraries, before the next FCALL |
//! | SUBSCRIBE and its variants | nothing: the connection listens before the transaction is sent |
//! | CLIENT REPLY | nothing: replies are dropped when they are merged |

use std::collections::BTreeSet;
use std::sync::Arc;

use annulus_base::types::Args;
use annulus_kv::coordinator::ConsistencyLevels;
use annulus_kv::wire::{ErrorClass, ErrorKind};
use annulus_model::quorum::ConsistencyLevel;
use annulus_resp::{Protocol, Reply, parse_i64, split_replies};
use annulus_script::{Script, ScriptOrigin, ScriptSha, check_syntax};

use crate::command::{
    CommandError, CommandFlags, CommandRole, LibraryDraft, OwnedArgs, ResolvedCommand, SCRIPT_CACHE_FULL, Services,
    protocol_after_hello, resolve_in_txn, subscription_kind,
};
use crate::server::pipeline::command::{ExecContext, NO_LIMIT, ParsedCommand};
use crate::server::txn::keys::{touches_keys, uses_databases};
use crate::server::txn::publish::is_publish;
use crate::server::txn::script::{for_forwarding, is_evalsha};
use crate::session::{Channels, Session, TxnSubscriptions};

/// Maximum bytes of all versions of the libraries that one transaction carries.
const MAX_LIBRARY_BYTES: usize = 16 << 20;
const TOO_MANY_VERSIONS: CommandError = CommandError::new(
    ErrorKind::Limit,
    "ERR the transaction calls more than 16 MB of changed function libraries; it was not executed",
);
const UNKNOWN_DIGEST: &[u8] = &[b'0'; 40];

enum Step<'a> {
    /// Runs on the executor, with other arguments if there are any.
    Executor(ParsedCommand<'a>, Option<OwnedArgs>),
    /// Runs on the executor, which counts this many receivers too many.
    Publish(ParsedCommand<'a>, usize),
    /// Prepares the executor for the following commands. The client does not see its reply.
    Setup(ResolvedCommand, OwnedArgs),
    /// Runs on the client's node.
    Origin(ParsedCommand<'a>),
    /// Has this reply.
    Answered(ParsedCommand<'a>, Vec<u8>),
}

impl Step<'_> {
    fn setup(args: OwnedArgs) -> Result<Self, CommandError> {
        Ok(Step::Setup(resolve_in_txn(args.args())?, args))
    }

    fn set_protocol(version: u8) -> Result<Self, CommandError> {
        Step::setup([&b"hello"[..], &[b'0' + version]].into_iter().collect())
    }
}

/// The commands of an `EXEC`, each with the place where it runs.
#[derive(Default)]
pub(super) struct SplitExec<'a> {
    steps: Vec<Step<'a>>,
    levels: Option<ConsistencyLevels>,
    /// Present if there is a SCRIPT LOAD, FLUSH or EXISTS.
    scripts: Option<KnownScripts>,
}

impl<'a> SplitExec<'a> {
    pub(super) async fn new(exec: &mut ExecContext<'_>, commands: &[ParsedCommand<'a>]) -> Result<Self, CommandError> {
        let scripts = commands.iter().any(uses_script_cache).then(KnownScripts::default);
        let mut split = SplitExec { scripts, ..SplitExec::default() };
        let settings = exec.session.settings();
        let added = split.add_all(exec, commands).await;
        exec.session.restore(settings);
        added.map(|()| split)
    }

    async fn add_all(
        &mut self,
        exec: &mut ExecContext<'_>,
        commands: &[ParsedCommand<'a>],
    ) -> Result<(), CommandError> {
        if commands.iter().any(|command| command.resolved.command.role == CommandRole::Hello) {
            // Every attempt has to start with this protocol, wherever it runs.
            self.steps.push(Step::set_protocol(exec.session.protocol)?);
        }
        let is_change =
            |command: &ParsedCommand<'_>| command.resolved.command.flags.has(CommandFlags::CHANGES_LIBRARIES);
        let mut draft =
            if commands.iter().any(is_change) { Some(LibraryDraft::new(exec.services).await?) } else { None };
        let mut library_bytes = 0;
        for command in commands {
            if let Some(draft) = draft.as_mut()
                && is_change(command)
            {
                draft.apply(command.args).await?;
            }
            if command.is_function()
                && let Some(libraries) = draft.as_mut().and_then(LibraryDraft::take_changed)
            {
                library_bytes += libraries.args().buffer().len();
                if library_bytes > MAX_LIBRARY_BYTES {
                    return Err(TOO_MANY_VERSIONS);
                }
                self.steps.push(Step::setup(libraries)?);
            }
            if touches_keys(command) || uses_databases(command) {
                self.add_keyed(exec, command);
            } else if is_publish(command) {
                self.steps.push(Step::Publish(*command, 0));
            } else if command.resolved.command.role == CommandRole::Time {
                self.steps.push(Step::Executor(*command, None));
            } else {
                self.add_keyless(exec, command)?;
            }
        }
        Ok(())
    }

    fn add_keyed(&mut self, exec: &mut ExecContext<'_>, command: &ParsedCommand<'a>) {
        let own = exec.session_levels();
        exec.session.levels.end_next();
        let ConsistencyLevels { read, write } = self.levels.unwrap_or(own);
        self.levels = Some(ConsistencyLevels { read: covering(read, own.read), write: covering(write, own.write) });
        let replaced = self.scripts.as_mut().and_then(|scripts| scripts.call(exec.services, command));
        self.steps.push(Step::Executor(*command, replaced));
    }

    fn add_keyless(&mut self, exec: &mut ExecContext<'_>, command: &ParsedCommand<'a>) -> Result<(), CommandError> {
        let ParsedCommand { resolved, args } = *command;
        match (resolved.command.role, &mut self.scripts) {
            (CommandRole::ScriptLoad, Some(scripts)) => match scripts.load(exec.services, args.get(2)) {
                // It would run only after the commit.
                Err(error) if !error.kind().is_redis() => return Err(error),
                _ => {}
            },
            (CommandRole::ScriptFlush, Some(scripts)) => scripts.flush(args.from(2)),
            (CommandRole::ScriptExists, Some(scripts)) => {
                self.steps.push(Step::Answered(*command, scripts.exists(exec.services, args.from(2))));
                return Ok(());
            }
            (CommandRole::Select, _) => self.steps.push(Step::Setup(resolved, OwnedArgs::copy_of(args))),
            (CommandRole::Hello, _) => {
                self.steps.extend(protocol_after_hello(exec.services, args).map(Step::set_protocol).transpose()?)
            }
            // These take effect when they are planned. An error is reported when they run.
            (CommandRole::SetLevels, _) => drop(exec.plan(resolved, args)),
            _ => {}
        }
        self.steps.push(Step::Origin(*command));
        Ok(())
    }

    /// Has the connection listen to what it subscribes to, even in the last command: another client may answer right after the
    /// commit. Returns `None` if its subscriptions do not change.
    pub(super) fn listen<'c>(&mut self, channels: &'c Channels, session: &Session) -> Option<TxnSubscriptions<'c>> {
        let steps = &mut self.steps;
        steps.iter().find(|step| matches!(step, Step::Origin(it) if is_subscribe(it) || is_unsubscribe(it)))?;
        let mut subscriptions = TxnSubscriptions::new(channels, session);
        let kind = |command: &ParsedCommand<'_>| subscription_kind(command.args.get(0));
        for step in &*steps {
            if let Step::Origin(command) = step
                && is_subscribe(command)
            {
                subscriptions.listen(kind(command), command.args.from(1));
            }
        }
        for step in steps {
            match step {
                Step::Origin(it) if is_subscribe(it) => subscriptions.follow_subscribe(kind(it), it.args.from(1)),
                Step::Origin(it) if is_unsubscribe(it) => subscriptions.follow_unsubscribe(kind(it), it.args.from(1)),
                Step::Publish(it, surplus) => {
                    *surplus = subscriptions.follow_publish(kind(it), it.args.get(1), it.args.get(2))
                }
                _ => {}
            }
        }
        Some(subscriptions)
    }

    /// The levels of the transaction.
    pub(super) fn levels(&self) -> ConsistencyLevels {
        self.levels.unwrap_or_default()
    }

    pub(super) fn for_executor(&self) -> Vec<ParsedCommand<'_>> {
        let commands = self.steps.iter().filter_map(|step| match step {
            Step::Executor(command, None) | Step::Publish(command, _) => Some(*command),
            Step::Executor(ParsedCommand { resolved, .. }, Some(args)) | Step::Setup(resolved, args) => {
                Some(ParsedCommand { resolved: *resolved, args: args.args() })
            }
            Step::Origin(_) | Step::Answered(..) => None,
        });
        commands.collect()
    }

    /// Runs the commands that belong on the client's node, and merges their replies with the executor's. Unless that has committed,
    /// they get its error instead.
    pub(super) async fn finish(&self, exec: &mut ExecContext<'_>, replies: &[u8], is_committed: bool) {
        let error = split_replies(replies).next().unwrap_or_default();
        let class = if is_committed { None } else { exec.session.last_error };
        let mut replies = split_replies(replies);
        for step in &self.steps {
            match step {
                Step::Setup(..) => _ = replies.next(),
                Step::Publish(_, surplus) => {
                    let reply = match replies.next() {
                        Some(reply) if exec.session.replies.is_on() => reply,
                        _ => &[],
                    };
                    match reply.trim_ascii_end().strip_prefix(b":").and_then(parse_i64) {
                        Some(count) => exec.reply().integer((count - *surplus as i64).max(0)),
                        None => exec.output.extend_from_slice(reply),
                    }
                }
                Step::Executor(command, _) => {
                    if let Some(reply) = replies.next()
                        && exec.session.replies.is_on()
                    {
                        exec.output.extend_from_slice(reply);
                    }
                    exec.session.levels.end_next();
                    if self.scripts.is_some() && command.is_script() {
                        // Caches the source of an EVAL again, in case a SCRIPT FLUSH came before it.
                        drop(for_forwarding(command, exec.services));
                    }
                }
                Step::Origin(command) | Step::Answered(command, _) if !is_committed => {
                    append_reply(exec, command, error, class)
                }
                Step::Origin(command) => exec.run(command, NO_LIMIT).await,
                Step::Answered(command, reply) => append_reply(exec, command, reply, None),
            }
        }
    }
}

fn append_reply(exec: &mut ExecContext<'_>, command: &ParsedCommand<'_>, reply: &[u8], error: Option<ErrorClass>) {
    let before = exec.output.len();
    exec.output.extend_from_slice(reply);
    exec.session.last_error = error.or(exec.session.last_error);
    exec.end(before, Some(command.resolved));
}

fn is_subscribe(command: &ParsedCommand<'_>) -> bool {
    command.resolved.command.role == CommandRole::Subscribe
}

fn is_unsubscribe(command: &ParsedCommand<'_>) -> bool {
    command.resolved.command.role == CommandRole::Unsubscribe
}

fn uses_script_cache(command: &ParsedCommand<'_>) -> bool {
    matches!(
        command.resolved.command.role,
        CommandRole::ScriptLoad | CommandRole::ScriptFlush | CommandRole::ScriptExists
    )
}

/// A level at which a transaction satisfies both levels. It reaches a majority at any level.
fn covering(one: ConsistencyLevel, other: ConsistencyLevel) -> ConsistencyLevel {
    use ConsistencyLevel::{All, EachQuorum, LocalOne, LocalQuorum, Number, One, Quorum, Two};
    match (one, other) {
        _ if one == other => one,
        (One | LocalOne | Two | Number(1 | 2), level) | (level, One | LocalOne | Two | Number(1 | 2)) => level,
        (Quorum, level) | (level, Quorum) => level,
        (LocalQuorum, EachQuorum) | (EachQuorum, LocalQuorum) => EachQuorum,
        _ => All,
    }
}

/// The script cache as it is going to be after the commands so far.
#[derive(Default)]
struct KnownScripts {
    is_flushed: bool,
    added: BTreeSet<ScriptSha>,
}

impl KnownScripts {
    fn contains(&self, services: &Services, digest: ScriptSha) -> bool {
        self.added.contains(&digest) || !self.is_flushed && services.scripts.contains(digest)
    }

    /// Caches the script already, as EVAL would, so that its source can be sent to the executor.
    fn load(&mut self, services: &Services, source: &[u8]) -> Result<(), CommandError> {
        let script = Script::new(source)?;
        check_syntax(&script)?;
        self.added.insert(script.digest);
        if services.scripts.insert(&Arc::new(script), ScriptOrigin::Eval) { Ok(()) } else { Err(SCRIPT_CACHE_FULL) }
    }

    fn flush(&mut self, options: Args<'_>) {
        let is_mode = |option: &[u8]| option.eq_ignore_ascii_case(b"SYNC") || option.eq_ignore_ascii_case(b"ASYNC");
        if options.count() <= 1 && options.iter().all(is_mode) {
            *self = KnownScripts { is_flushed: true, added: BTreeSet::new() };
        }
    }

    fn exists(&self, services: &Services, digests: Args<'_>) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut reply = Reply::new(&mut bytes, Protocol::Resp2);
        reply.array(digests.count());
        for digest in digests.iter().map(ScriptSha::parse) {
            reply.integer(i64::from(digest.is_some_and(|digest| self.contains(services, digest))));
        }
        bytes
    }

    /// Follows a command on keys. Returns other arguments for an EVALSHA that must not find its script.
    fn call(&mut self, services: &Services, command: &ParsedCommand<'_>) -> Option<OwnedArgs> {
        let args = command.args;
        if is_evalsha(command) {
            let unknown = [args.get(0), UNKNOWN_DIGEST].into_iter().chain(args.from(2).iter());
            return (!self.contains(services, ScriptSha::parse(args.get(1))?)).then(|| unknown.collect());
        }
        if command.is_script() && !command.is_function() {
            // The executor reports any error.
            drop(self.load(services, args.get(1)));
        }
        None
    }
}
