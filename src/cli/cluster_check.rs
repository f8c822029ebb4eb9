//! `annulus status --check` and `--can-stop`: `RING CHECK` or `RING RESERVE` with an exit code, for scripts.

use std::io::{self, Write as _};
use std::process::ExitCode;
use std::time::Duration;

use annulus_node::Error;
use clap::{Arg, ArgAction, ArgGroup, ArgMatches, Command};
use serde_json::Value;
use tokio::runtime::Builder;
use tokio::time::{Instant, sleep, timeout};

use crate::client::{Access, ErrorReply, pairs, text, unexpected_reply};
use crate::target::Target;

/// A node that does not answer `HELLO` within this time hangs.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// A check waits for the other members, and a reservation for the voters too.
const CHECK_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The errors of a node that serves, but cannot complete the check now.
const TRANSIENT_ERRORS: [&str; 4] = ["BUSY ", "TIMEOUT ", "TRYAGAIN ", "UNAVAILABLE "];
/// The exit code if the user may not reserve. It is also that of release 0.3.0, which lacks the flag.
const CANNOT_RESERVE: u8 = 2;

/// Adds the flags that [`run_cluster_check`] reads to the `status` command.
#[must_use]
pub fn with_cluster_check_flags(status: Command) -> Command {
    let check = Arg::new("check").long("check").action(ArgAction::SetTrue);
    let can_stop = Arg::new("can-stop").long("can-stop").value_name("NAME[,..]").num_args(0..=1).value_delimiter(',');
    let wait = Arg::new("wait").long("wait").value_name("SECONDS").value_parser(clap::value_parser!(u32));
    let reserve = Arg::new("reserve").long("reserve").value_name("SECONDS").value_parser(clap::value_parser!(u32));
    let reserve = reserve.requires("can-stop").conflicts_with("check");
    let strict = Arg::new("strict").long("strict").action(ArgAction::SetTrue);
    let strict = strict.requires("check").conflicts_with("can-stop");
    status
        .arg(check.help("List the problems of all nodes; exit with 0 if there are none, otherwise with 1"))
        .arg(
            strict.help("Let --check also fail on advisories: too few replicas, a slow disk, or a node at max-clients"),
        )
        .arg(can_stop.help("Exit with 0 if all quorums hold without these nodes now [default: the queried node]"))
        .arg(reserve.help("If --can-stop succeeds, count the nodes as stopped for this long, or until they restart"))
        .arg(wait.requires("question").help("Repeat --check or --can-stop for this long, until it succeeds"))
        .group(ArgGroup::new("question").args(["check", "can-stop"]))
}

/// Runs the check that `flags` ask for, and prints its result.
///
/// # Errors
/// Fails if the node does not answer, or refuses the command.
pub fn run_cluster_check(address: &str, flags: &ArgMatches) -> Result<ExitCode, Error> {
    let access = Access::from_flags(flags)?;
    let is_stop = !flags.get_flag("check");
    let reserve = flags.get_one::<u32>("reserve").map(u32::to_string);
    let mut words = vec!["RING"];
    match &reserve {
        Some(seconds) => words.extend(["RESERVE", seconds.as_str()]),
        None if is_stop => words.extend(["CHECK", "STOP"]),
        None => words.push("CHECK"),
    }
    words.extend(flags.get_many::<String>("can-stop").into_iter().flatten().map(String::as_str));
    let wait = Duration::from_secs(flags.get_one::<u32>("wait").copied().unwrap_or(0).into());
    let asking = async {
        let deadline = Instant::now() + wait;
        loop {
            let mut verdict = ask(address, &access, &words).await;
            if flags.get_flag("strict") {
                verdict = verdict.and_then(fail_on_advisories);
            }
            let is_final = match &verdict {
                Ok(verdict) => verdict["ok"] == 1 || verdict["permanent"] == 1,
                // A check waits for a node that starts. A stop is not held up by a node that does not serve.
                Err(error) => is_stop && !is_transient(error),
            };
            if is_final || Instant::now() >= deadline {
                return verdict;
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    let failed = |source| Error::Machine { tried: "cannot run the check", source };
    let verdict = match Builder::new_current_thread().enable_all().build().map_err(failed)?.block_on(asking) {
        Err(error)
            if reserve.is_some() && ErrorReply::text_of(&error).is_some_and(|why| why.starts_with("NOPERM ")) =>
        {
            drop(writeln!(io::stderr(), "annulus: --reserve needs a user with +ring|reserve"));
            return Ok(ExitCode::from(CANNOT_RESERVE));
        }
        Err(error) if may_be_full(&error) => {
            let hint = "A node at max-clients cannot run it: ask another node with --at, or use this one's /health";
            return Err(failed(io::Error::new(error.kind(), format!("{error}. {hint}"))));
        }
        verdict => verdict.map_err(failed)?,
    };
    let output = if flags.get_flag("json") { format!("{verdict:#}") } else { describe(&verdict, is_stop) };
    // A closed pipe is not an error.
    drop(writeln!(io::stdout(), "{output}"));
    Ok(if verdict["ok"] == 1 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

async fn ask(address: &str, access: &Access, words: &[&str]) -> io::Result<Value> {
    // Neither permissions, a script nor CLIENT PAUSE hold up HELLO.
    let greeting = async {
        let mut client = Target::any_node(access).connect(address).await?;
        client.call(&["HELLO"]).await?;
        io::Result::Ok(client)
    };
    let hung = |_| io::Error::other(format!("{address} is not responding"));
    let mut client = timeout(HELLO_TIMEOUT, greeting).await.map_err(hung)??;
    let slow = |_| io::Error::new(io::ErrorKind::TimedOut, format!("{address} has not completed the check in time"));
    let verdict = pairs(timeout(CHECK_TIMEOUT, client.call(words)).await.map_err(slow)??);
    if verdict["problems"].is_array() { Ok(verdict) } else { Err(unexpected_reply()) }
}

fn fail_on_advisories(mut verdict: Value) -> io::Result<Value> {
    let unsupported = || io::Error::other("the node's release does not support --strict");
    if !verdict["advisories"].as_array().ok_or_else(unsupported)?.is_empty() {
        verdict["ok"] = 0.into();
    }
    Ok(verdict)
}

/// Whether the node may be serving quorums, and may answer the next time.
fn is_transient(error: &io::Error) -> bool {
    let is_listed = |reply: &str| TRANSIENT_ERRORS.iter().any(|start| reply.starts_with(start));
    may_be_full(error) || error.kind() == io::ErrorKind::TimedOut || ErrorReply::text_of(error).is_some_and(is_listed)
}

/// Whether the node may be at `max-clients`. A reset can overtake its reply.
fn may_be_full(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
    match ErrorReply::text_of(error) {
        Some(reply) => reply.starts_with("ERR max number of clients"),
        None => matches!(error.kind(), BrokenPipe | ConnectionAborted | ConnectionReset | UnexpectedEof),
    }
}

fn describe(verdict: &Value, is_stop: bool) -> String {
    let lines_of = |name: &str| -> Vec<String> { verdict[name].as_array().into_iter().flatten().map(text).collect() };
    let problems = lines_of("problems");
    let advisories = lines_of("advisories");
    let heading = match (is_stop, problems.is_empty()) {
        (false, true) if advisories.is_empty() => "all nodes are ready, and report no problem",
        (false, true) => "all nodes are ready",
        (false, false) => "problems:",
        (true, true) => "safe to stop",
        (true, false) if verdict["permanent"] == 1 => "not safe to stop, even with all other nodes up:",
        (true, false) => "not safe to stop now:",
    };
    let section = |heading: &str, lines: Vec<String>| [vec![heading.to_owned()], lines].concat().join("\n  ");
    let report = section(heading, problems);
    if advisories.is_empty() { report } else { format!("{report}\n{}", section("advisories:", advisories)) }
}
