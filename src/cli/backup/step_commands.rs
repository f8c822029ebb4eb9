//! The command lines of `annulus backup --follow`, `annulus changes` and `annulus mirror`.

use std::io::{BufWriter, stdout};
use std::time::Duration;

use annulus_node::signal::{HangupAction, StopSignals};
use clap::{Arg, ArgMatches, Command, value_parser};
use tokio_util::sync::CancellationToken;

use crate::address::ServerUrl;
use crate::backup::chain::Chain;
use crate::backup::changes::ChangePrinter;
use crate::backup::commands::{S3_HELP, access, backup_options, location, option, optional, switch, text};
use crate::backup::error::{BackupError, Result};
use crate::backup::follow::{FollowOptions, follow};
use crate::backup::key_filter::KeyFilter;
use crate::backup::location::Location;
use crate::backup::mirror::{MirrorOptions, mirror};
use crate::backup::mirror_target::MirrorTarget;
use crate::backup::step::MAX_NUMBER;
use crate::backup::time::parse_duration;
use crate::{Access, access_flags};

/// Returns the subcommands that read the steps of a continuous backup. [`run_backup_command`](crate::run_backup_command) runs them.
#[must_use]
pub fn step_commands() -> [Command; 2] {
    let changes = Command::new("changes").about("Print the steps of a continuous backup as lines of JSON").args([
        location("from"),
        cluster_flag(),
        option("after", "STEP", "Start after this step, the last whose end you have processed [default: the oldest]")
            .value_parser(value_parser!(u64).range(1..=MAX_NUMBER)),
        switch("follow", "Wait for further steps, until SIGTERM or SIGINT"),
    ]);
    let mirror = Command::new("mirror")
        .about("Keep a Redis, Valkey or Annulus equal to a continuous backup; run it again to resume")
        .args([
            location("from"),
            cluster_flag(),
            option("to", "URL", "Server to write to: redis://[USER:PASSWORD@]HOST:PORT; rediss:// for TLS")
                .required(true),
            switch(
                "allow-flush",
                "If the server has other data, or cannot resume, delete all its keys and functions first",
            ),
            switch("finish", "Apply all writes so far, set the remaining TTLs, and exit; a running mirror stops"),
            switch("no-wait", "Finish with the steps that are stored now, as after the loss of the cluster")
                .requires("finish"),
        ]);
    [changes.args(KeyFilter::flags()).after_help(S3_HELP), mirror.args(access_flags()).after_help(S3_HELP)]
}

pub(super) fn cluster_flag() -> Arg {
    option("cluster", "ID", "Use the steps of this cluster, as `annulus backups` lists it [default: the only one]")
}

pub(super) fn follow_flags() -> [Arg; 4] {
    let duration = |name, help| option(name, "DURATION", help).value_parser(parse_duration).requires("follow");
    [
        switch("follow", "Back up continuously, in steps, until SIGTERM or SIGINT").conflicts_with("keep"),
        duration("interval", "Time between two steps").default_value("10s"),
        duration(
            "backup-interval",
            "Time between two backups, longer after a node's restart; a restore reads all steps since one",
        )
        .default_value("1h"),
        duration(
            "keep-for",
            "Delete the backups and steps that only earlier times need, such as 7d [default: keep all]",
        ),
    ]
    .map(|flag| flag.help_heading("Continuous backup"))
}

pub(super) async fn run_follow(flags: &ArgMatches) -> Result<()> {
    let duration = |name| flags.get_one::<Duration>(name).copied();
    let options = FollowOptions {
        interval: duration("interval").expect("the flag has a default"),
        backup_interval: duration("backup-interval").expect("the flag has a default"),
        keep_for: duration("keep-for"),
        backup: backup_options(flags),
    };
    let access = access(flags)?;
    let location = Location::create(text(flags, "to"))?;
    let stop = CancellationToken::new();
    let mut signals = StopSignals::new(HangupAction::Ignore)?;
    // A second signal skips the cleanup.
    let stopped = async {
        signals.next().await;
        stop.cancel();
        signals.next().await;
    };
    tokio::select! {
        ended = Box::pin(follow(location.retrying_until(&stop), text(flags, "at"), &access, options, &stop)) => ended,
        () = stopped => Err(BackupError::Interrupted),
    }
}

pub(super) async fn run_changes(flags: &ArgMatches) -> Result<()> {
    let chain = choose_chain(flags).await?;
    let mut printer =
        ChangePrinter { chain: &chain, filter: KeyFilter::from_flags(flags), out: BufWriter::new(stdout()) };
    let follows = flags.get_flag("follow");
    let print = async {
        match printer.run(flags.get_one("after").copied(), follows).await {
            // The reader has closed the pipe.
            Err(BackupError::Interrupted) => Ok(()),
            printed => printed,
        }
    };
    until_signal(print, follows).await
}

pub(super) async fn run_mirror(flags: &ArgMatches) -> Result<()> {
    let url = ServerUrl::parse(text(flags, "to"));
    let url = url.map_err(|why| BackupError::Refused(format!("--to: {why}")))?;
    let given = access(flags)?;
    let access = Access {
        user: url.user.or(given.user),
        password: url.password.unwrap_or(given.password),
        tls: given.tls.or_else(|| url.uses_tls.then(Default::default)),
    };
    let finishes = flags.get_flag("finish");
    // The next step may have an earlier snapshot, but the one after it has all writes so far.
    let further_steps = finishes.then_some(if flags.get_flag("no-wait") { 0 } else { 2 });
    let options = MirrorOptions { may_flush: flags.get_flag("allow-flush"), further_steps };
    let chain = choose_chain(flags).await?;
    let target = MirrorTarget::connect(&url.address, &access).await?;
    until_signal(mirror(chain, target, options), !finishes).await
}

async fn choose_chain(flags: &ArgMatches) -> Result<Chain> {
    Chain::choose(&Location::open(text(flags, "from"))?, optional(flags, "cluster")).await
}

/// Runs a job that may stop at any point. A signal is an error, unless the job `is_endless`.
async fn until_signal(job: impl Future<Output = Result<()>>, is_endless: bool) -> Result<()> {
    let mut signals = StopSignals::new(HangupAction::Ignore)?;
    tokio::select! {
        ended = Box::pin(job) => ended,
        _ = signals.next() => if is_endless { Ok(()) } else { Err(BackupError::Interrupted) },
    }
}
