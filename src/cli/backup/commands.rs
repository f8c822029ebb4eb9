//! The command lines of the backup tools, and what each prints.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_base::types::{SHARDED_DATABASES, plain};
use annulus_frontend::command::BUILT_IN_DEFAULT;
use annulus_frontend::command::rdb::FieldTtls;
use annulus_node::signal::{HangupAction, StopSignals};
use clap::builder::NonEmptyStringValueParser;
use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use indicatif::HumanBytes;
use serde_json::json;
use tokio::runtime::Builder;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::backup::chain::Chain;
use crate::backup::create::{BackupOptions, RANGES, create};
use crate::backup::error::{BackupError, Result};
use crate::backup::export::{create_dump, export, field_ttls_parser};
use crate::backup::location::{Location, MANIFESTS};
use crate::backup::manifest::{Manifest, StoredUser};
use crate::backup::progress::{contents, counted, print, print_error, warn};
use crate::backup::restore::restore;
use crate::backup::restore_options::{Part, RestoreOptions};
use crate::backup::restore_point::RestorePoint;
use crate::backup::retention::{free_space, prune};
use crate::backup::snapshot::Snapshot;
use crate::backup::step_commands::{cluster_flag, follow_flags, run_changes, run_follow, run_mirror};
use crate::backup::step_listing::StepListing;
use crate::backup::verify::{verify, verify_steps};
use crate::{Access, access_flags};

const KEEP_INTERVAL: Duration = Duration::from_secs(60);
pub(super) const S3_HELP: &str = "For S3, set AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_REGION. For a service other than \
                                  Amazon's, also set AWS_ENDPOINT_URL.";

pub(super) fn option(name: &'static str, value: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).value_name(value).value_parser(NonEmptyStringValueParser::new()).help(help)
}

pub(super) fn switch(name: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).action(ArgAction::SetTrue).help(help)
}

pub(super) fn location(name: &'static str) -> Arg {
    option(name, "LOCATION", "A directory, or s3://BUCKET/PATH").required(true)
}

/// Returns the subcommands that [`run_backup_command`] runs.
#[must_use]
pub fn backup_commands() -> [Command; 5] {
    let at = crate::address_flag("Any node").default_value("127.0.0.1:6379");
    let chosen = option("backup", "ID", "The backup, as `annulus backups` lists it [default: the latest]");
    let backup = Command::new("backup").about("Back up a running cluster, storing only what changed").args([
        at.clone(),
        location("to"),
        option("keep", "N", "Afterwards, delete all but this cluster's N latest backups and its latest with keys")
            .value_parser(value_parser!(u32).range(1..)),
        switch("full", "Share nothing with earlier complete backups"),
        option("jobs", "N", "Parallel reads, 1 to 8; more delay clients more [default: 2, or 4 with --no-throttle]")
            .value_parser(value_parser!(u16).range(1..=i64::from(RANGES))),
        switch("no-throttle", "Read faster, with 4 jobs, even if that delays clients"),
    ]);
    let backups = Command::new("backups").about("List the backups in a location, or delete one").args([
        location("from"),
        option(
            "delete",
            "ID",
            "Delete this backup, and the steps that no other precedes; other backups are not affected",
        ),
        switch("json", "Print JSON").conflicts_with("delete"),
        switch("steps", "List only the times that steps can restore, and their flushes and mass deletes")
            .conflicts_with("delete"),
    ]);
    let verify = Command::new("verify")
        .about("Read a whole backup, and without --backup all steps too, and verify their checksums")
        .args([location("from"), chosen.clone()]);
    let restore = Command::new("restore")
        .about("Restore a backup or a time into a new or a running cluster; run it again to resume")
        .args([location("from"), at.clone(), chosen, cluster_flag().requires("time")])
        .args(RestoreOptions::flags());
    let export =
        Command::new("export").about("Write a running cluster's data as an RDB file for Redis or Valkey").args([
            Arg::new("dump")
                .value_name("FILE")
                .required(true)
                .value_parser(value_parser!(PathBuf))
                .help("File to write"),
            at,
            option("field-ttls", "HOW", "What to do with TTLs of hash fields; needed only if there are any")
                .value_parser(field_ttls_parser()),
        ]);
    [
        backup.args(follow_flags()).args(access_flags()).after_help(S3_HELP),
        backups.after_help(S3_HELP),
        verify.after_help(S3_HELP),
        restore.args(access_flags()).after_help(S3_HELP),
        export.args(access_flags()),
    ]
}

/// Runs one of [`backup_commands`] or [`step_commands`](crate::step_commands) as the main job of this process, and returns the exit code.
pub fn run_backup_command(name: &str, flags: &ArgMatches) -> ExitCode {
    annulus_env::os::keep_new_files_private();
    let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let ended = runtime.map_err(BackupError::from).and_then(|runtime| {
        let ended = runtime.block_on(Box::pin(run(name, flags)));
        // A cancelled job may still be running, and would panic without its runtime.
        std::mem::forget(runtime);
        ended
    });
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            print_error(&format!("annulus: {error}"));
            error.exit_code()
        }
    }
}

async fn run(name: &str, flags: &ArgMatches) -> Result<()> {
    match name {
        "backup" if flags.get_flag("follow") => run_follow(flags).await,
        "backup" => run_backup(flags).await,
        "backups" => run_backups(flags).await,
        "verify" => run_verify(flags).await,
        "restore" => run_restore(flags).await,
        "export" => run_export(flags).await,
        "changes" => run_changes(flags).await,
        "mirror" => run_mirror(flags).await,
        _ => Err(BackupError::Refused(format!("unknown subcommand {name}"))),
    }
}

/// Returns a flag that is required or has a default.
pub(super) fn text<'a>(flags: &'a ArgMatches, name: &str) -> &'a str {
    optional(flags, name).expect("the flag always has a value")
}

pub(super) fn optional<'a>(flags: &'a ArgMatches, name: &str) -> Option<&'a str> {
    flags.get_one::<String>(name).map(String::as_str)
}

pub(super) fn access(flags: &ArgMatches) -> Result<Access> {
    Access::from_flags(flags).map_err(|error| BackupError::Refused(error.to_string()))
}

/// Takes a snapshot, and releases it after `job`. A stop signal cancels the token that the job gets, and a second one
/// skips the cleanup.
async fn with_snapshot<T>(
    flags: &ArgMatches,
    job: impl AsyncFnOnce(&Arc<Snapshot>, &CancellationToken) -> Result<T>,
) -> Result<T> {
    let (access, interrupt) = (access(flags)?, CancellationToken::new());
    let mut signals = StopSignals::new(HangupAction::Ignore)?;
    let work = async {
        let snapshot = Snapshot::start(text(flags, "at"), &access, &interrupt).await?;
        let read = async {
            interrupt
                .run_until_cancelled(snapshot.detect_unfinished_work())
                .await
                .ok_or(BackupError::Interrupted)??;
            job(&snapshot, &interrupt).await
        };
        let result = tokio::select! {
            result = read => result,
            never = snapshot.keep_open(KEEP_INTERVAL) => match never {},
        };
        snapshot.end().await;
        if let (Ok(_), keys @ 1..) = (&result, snapshot.keys_with_siblings.load(Ordering::Relaxed)) {
            // Not a warning, because concurrent plain SETs leave siblings too.
            print_error(&format!(
                "note: of {} with concurrent writes, this copy has only the value that GET returns",
                counted(keys, "key")
            ));
        }
        result
    };
    let stop = async {
        signals.next().await;
        interrupt.cancel();
        signals.next().await;
    };
    tokio::select! {
        result = work => result,
        () = stop => Err(BackupError::Interrupted),
    }
}

pub(super) fn backup_options(flags: &ArgMatches) -> BackupOptions {
    let is_throttled = !flags.get_flag("no-throttle");
    // One job leaves the nodes idle half of the time, and four can saturate their cores.
    let jobs = flags.get_one::<u16>("jobs").copied().unwrap_or(if is_throttled { 2 } else { 4 }).into();
    BackupOptions { is_full: flags.get_flag("full"), jobs, is_throttled, versions: None }
}

async fn run_backup(flags: &ArgMatches) -> Result<()> {
    let (begun, location) = (Instant::now(), Location::create(text(flags, "to"))?);
    // An unusable location should not cost the cluster a snapshot.
    Manifest::list(&location).await?;
    let job = async |snapshot: &Arc<Snapshot>, interrupt: &CancellationToken| {
        let created = create(snapshot, &location, backup_options(flags), interrupt).await;
        if created.is_ok()
            && let Err(why) = snapshot.record_completion().await
        {
            warn(&format!("the cluster's metrics will not show this backup: {why}"));
        }
        created
    };
    let manifest = with_snapshot(flags, job).await?;
    let (written, seconds) = (HumanBytes(manifest.new_bytes()), begun.elapsed().as_secs_f64());
    print(&format!("{}; wrote {written} in {seconds:.1} s", manifest.summary("complete")));
    let Some(keep) = flags.get_one::<u32>("keep") else { return Ok(()) };
    // The signal handlers outlive the snapshot.
    let mut signals = StopSignals::new(HangupAction::Ignore)?;
    tokio::select! {
        pruned = prune(&location, &manifest, *keep as usize) => pruned,
        _ = signals.next() => Err(BackupError::Interrupted),
    }
}

async fn run_backups(flags: &ArgMatches) -> Result<()> {
    let location = Location::open(text(flags, "from"))?;
    if let Some(id) = optional(flags, "delete") {
        return delete_backup(&location, &Manifest::choose(&location, Some(id)).await?).await;
    }
    if flags.get_flag("steps") {
        return list_steps(&location, flags.get_flag("json")).await;
    }
    let row = |[id, keys, size, written, cluster]: [&str; 5]| {
        format!("{id:29} {keys:>12} {size:>11} {written:>11}  {cluster}")
    };
    let (mut rows, mut objects) = (vec![row(["ID", "KEYS", "SIZE", "WRITTEN", "CLUSTER"])], Vec::new());
    for id in Manifest::list(&location).await? {
        match Manifest::load(&location, &id).await {
            Ok(found) => {
                let (keys, bytes, new_bytes) = (found.keys(), found.bytes(), found.new_bytes());
                let [size, written] = [bytes, new_bytes].map(|bytes| HumanBytes(bytes).to_string());
                rows.push(row([&id, &keys.to_string(), &size, &written, &plain(&found.cluster)]));
                objects.push(json!({
                    "id": id, "time_ms": found.time_ms, "cluster": found.cluster, "keys": keys, "bytes": bytes,
                    "written_bytes": new_bytes,
                }));
            }
            Err(error @ BackupError::Damaged { .. }) => {
                rows.push(format!("{id} {error}"));
                objects.push(json!({ "id": id, "error": error.to_string() }));
            }
            Err(error) => return Err(error),
        }
    }
    if flags.get_flag("json") {
        print(&json!(objects).to_string());
        return Ok(());
    }
    print(&rows.join("\n"));
    list_steps(&location, false).await
}

async fn list_steps(location: &Location, is_json: bool) -> Result<()> {
    let mut listings = Vec::new();
    for chain in Chain::list(location).await? {
        listings.push(StepListing::read(&chain).await?);
    }
    if is_json {
        print(&json!(Vec::from_iter(listings.iter().map(StepListing::json))).to_string());
    } else {
        listings.iter().for_each(|listing| print(&listing.text()));
    }
    Ok(())
}

async fn delete_backup(location: &Location, id: &str) -> Result<()> {
    let chain = match Manifest::load(location, id).await {
        Ok(Manifest { cluster, step: Some(_), .. }) => Some(Chain { location: location.clone(), cluster }),
        Ok(_) | Err(BackupError::Damaged { .. }) => None,
        Err(error) => return Err(error),
    };
    location.delete(MANIFESTS, id).await?;
    print(&format!("deleted backup {id}"));
    free_space(location, chain.as_ref()).await
}

async fn run_verify(flags: &ArgMatches) -> Result<()> {
    let location = Location::open(text(flags, "from"))?;
    let manifest = Manifest::load(&location, &Manifest::choose(&location, optional(flags, "backup")).await?).await?;
    verify(&location, &manifest).await?;
    print(&manifest.summary("intact"));
    if !flags.contains_id("backup") {
        for chain in Chain::list(&location).await? {
            let steps = verify_steps(&chain).await?;
            print(&format!(
                "steps {} to {} of the cluster {} are intact",
                steps.start(),
                steps.end(),
                plain(&chain.cluster)
            ));
        }
    }
    Ok(())
}

async fn run_restore(flags: &ArgMatches) -> Result<()> {
    let (begun, location) = (Instant::now(), Location::open(text(flags, "from"))?);
    let options = RestoreOptions::from_flags(flags)?;
    let restored = restore(&location, optional(flags, "backup"), text(flags, "at"), &access(flags)?, &options).await?;
    let point = &restored.point;
    let name = point.name();
    let seconds = begun.elapsed().as_secs_f64();
    report_unrestored_parts(point, &options);
    if restored.kept > 0 {
        print_error(&format!(
            "note: a kept key gets nothing from the backup; to overwrite it, use {} --existing replace --db N --name KEY",
            point.flag()
        ));
    }
    if restored.expired > 0 {
        print_error("note: an expired key is not restored, and the cluster's key of that name is left as it is");
    }
    print(&if options.is_dry_run {
        format!("dry run of {name}; nothing was changed")
    } else if options.fills_new_cluster() && options.has(Part::Functions) && point.step.is_none() {
        format!("{}; took {seconds:.1} s", point.manifest.summary("restored"))
    } else if !options.has(Part::Keys) {
        format!("{name} is restored, without keys; took {seconds:.1} s")
    } else {
        if restored.written + restored.kept + restored.expired == 0 {
            warn("this run found no key to restore; check --backup, --db, --match and --name");
        }
        let written = counted(restored.written, "key");
        let expired = if restored.expired > 0 { format!(", {} expired", restored.expired) } else { String::new() };
        format!("{name} is restored: {written} written, {} kept{expired}; took {seconds:.1} s", restored.kept)
    });
    Ok(())
}

/// Names the users and settings that were asked for but are not in the backup, or the reverse.
fn report_unrestored_parts(point: &RestorePoint, options: &RestoreOptions) {
    let manifest = &point.manifest;
    let name = point.name();
    if options.has(Part::Users) && manifest.users.is_empty() {
        warn(&format!(
            "{name} has no users, so `default` is unchanged too. To make it that of a new cluster, run: ACL SETUSER \
             default reset {}",
            BUILT_IN_DEFAULT.escape_ascii()
        ));
    }
    if options.has(Part::Settings) && !manifest.has_settings() {
        warn(&format!("{name} has no settings"));
    }
    let mut omitted = Vec::new();
    if !options.has(Part::Users) && manifest.users.iter().any(|user| *user != StoredUser::built_in_default()) {
        omitted.push(Part::Users.name());
    }
    if !options.has(Part::Settings) && !manifest.settings.is_empty() {
        omitted.push(Part::Settings.name());
    }
    if options.fills_new_cluster() && !omitted.is_empty() {
        print_error(&format!(
            "note: the backup also has {}. To restore them, run the command again with: {} --parts {} --existing replace",
            omitted.join(" and "),
            point.flag(),
            omitted.join(",")
        ));
    }
}

async fn run_export(flags: &ArgMatches) -> Result<()> {
    let path = flags.get_one::<PathBuf>("dump").expect("the argument is required");
    let field_ttls = flags.get_one::<FieldTtls>("field-ttls").copied();
    let writer = create_dump(path, field_ttls)?;
    let job = async |snapshot: &Arc<Snapshot>, interrupt: &CancellationToken| {
        interrupt.run_until_cancelled(export(snapshot, writer)).await.ok_or(BackupError::Interrupted)?
    };
    let exported = with_snapshot(flags, job).await?;
    print(&format!(
        "{} exported to {}, {}",
        contents(exported.keys, exported.libraries),
        path.display(),
        HumanBytes(exported.bytes)
    ));
    if field_ttls == Some(FieldTtls::Drop) && exported.hashes_with_ttls > 0 {
        warn(&format!("the field TTLs of {} were dropped", counted(exported.hashes_with_ttls, "key")));
    }
    for name in &exported.valkey_libraries {
        warn(&format!(
            "the function library `{name}` seems to use `server`, which only Valkey knows; Redis may refuse the whole \
             file. For Redis, replace `server` with `redis` in the library and export again"
        ));
    }
    if exported.highest_database >= u64::from(SHARDED_DATABASES) {
        let needed = exported.highest_database + 1;
        warn(&format!("Redis and Valkey have 16 databases by default; start the server with `--databases {needed}`"));
    }
    Ok(())
}
