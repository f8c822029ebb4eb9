//! The `annulus` binary: defines the command line and dispatches to the subcommands.
//!
//! The flags are generated from the settings table, so there is only one list of them. `config` parses the values, and
//! reports an error with its origin, whether that is a flag, a variable or the file.

mod allocator;

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use annulus::cli::{
    Access, Decommission, Import, LiveImport, LocalCluster, LostLedger, MAX_LOCAL_NODES, Report, SalvageMode, Scaler,
    access_flags, address_flag, live_import_flags,
};
use annulus::config::{Config, Kind, SPECS, Sources, Spec, heading, meaning, print, redis_names, summary, wrap};
use annulus::env::Disk;
use annulus::env::os::OsDisk;
use clap::{Arg, ArgAction, ArgGroup, ArgMatches, Command};

#[global_allocator]
static ALLOCATOR: allocator::Allocator = allocator::Allocator;

/// The width of a flag's long help, in columns.
const HELP_WIDTH: usize = 100;
const ABOUT: &str = "A Dynamo-style, durable key-value store that speaks the Redis protocol";
const FIRST_STEPS: &str = "Getting started:
  annulus local              run a three-node cluster on this machine, with its data in ./annulus-local
  annulus status             show its nodes
  annulus serve --found      bootstrap a single-node cluster, with its data in ./annulus-data
  annulus serve              restart that node
  redis-cli -p 6379          connect to it
  annulus serve -h           list the settings; --help describes them in full";

fn main() -> ExitCode {
    #[cfg(panic = "unwind")]
    abort_on_panic();
    let matches = command().get_matches();
    match matches.subcommand() {
        Some(("serve", flags)) => serve(flags),
        Some(("local", flags)) => local(flags),
        Some(("status", flags)) => status(flags),
        Some(("leave", flags)) => leave(flags),
        Some(("scaler", flags)) => scaler(flags),
        Some(("import", flags)) => import(flags),
        Some(("config", flags)) => show_config(flags),
        Some(("check", flags)) => check(flags),
        Some(("salvage", flags)) => salvage(flags),
        Some(("snapshot", flags)) => snapshot(flags),
        Some(("recover", flags)) => recover(flags),
        Some(("completions", flags)) => annulus::cli::print_completions(command(), flags),
        Some(("man", flags)) => annulus::cli::write_man_pages(command(), flags).unwrap_or_else(|error| fail(&error)),
        Some((name, flags)) => annulus::cli::run_backup_command(name, flags),
        // Without a subcommand, clap has already printed the help.
        None => ExitCode::from(2),
    }
}

/// Cargo builds the binary for tests with unwinding, where a panic would end only its task. A release build aborts.
#[cfg(panic = "unwind")]
fn abort_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        std::process::abort();
    }));
}

fn command() -> Command {
    let file = Arg::new("config").long("config").value_name("FILE").value_parser(clap::value_parser!(PathBuf));
    let serve = Command::new("serve")
        .about("Run one node until SIGTERM, SIGINT or SHUTDOWN")
        .after_help(
            "Every flag is also a key in the configuration file and an environment variable:\n  \
             --max-clients 5, max-clients = 5, ANNULUS_MAX_CLIENTS=5\n\
             Flags override variables, and variables override the file.",
        )
        .arg(file.help("TOML configuration file; `annulus config --print` shows one [env: ANNULUS_CONFIG]"))
        .arg(Arg::new("parent").long("parent").hide(true).value_parser(clap::value_parser!(u32)))
        .args(redis_names().into_iter().map(|name| Arg::new(name).long(name).allow_hyphen_values(true).hide(true)))
        .args(SPECS.iter().map(flag));
    let print = Arg::new("print").long("print").action(ArgAction::SetTrue);
    let config = Command::new("config")
        .about("Print a configuration file with every setting, its default and its description")
        .arg(print.help("Print the configuration file (the default action)"));
    let data = Arg::new("data")
        .long("data")
        .value_name("DIR")
        .default_value("annulus-data")
        .value_parser(clap::value_parser!(PathBuf))
        .help("Data directory; it must not be in use by a node");
    let json = Arg::new("json").long("json").action(ArgAction::SetTrue).help("Print the result as JSON");
    let check = Command::new("check")
        .about("Verify every file of a stopped node; exits with 0 if all are intact, otherwise with 1")
        .args([data.clone(), json.clone()]);
    let switch =
        |name: &'static str, help: &'static str| Arg::new(name).long(name).action(ArgAction::SetTrue).help(help);
    let salvage = Command::new("salvage")
        .about("Report what is recoverable and what is lost in a damaged data directory; with --write, recover it")
        .args([
            data.clone(),
            switch("write", "Apply the changes; everything removed is backed up in DIR/salvage-N"),
            switch("new-ledger", "If the ledger is lost, bootstrap a new single-node cluster from the data"),
        ]);
    let to = Arg::new("to").long("to").value_name("DIR").required(true).value_parser(clap::value_parser!(PathBuf));
    let snapshot = Command::new("snapshot")
        .about("Create a verified snapshot of a stopped node's data directory; for a running node, use SNAPSHOT")
        .args([data.clone(), to.help("Destination directory; it must be empty or not exist")]);
    Command::new("annulus")
        .version(annulus_commit::version!())
        .about(ABOUT)
        .after_help(FIRST_STEPS)
        .arg_required_else_help(true)
        .subcommand_required(true)
        .subcommands([
            serve,
            local_command(),
            status_command(json),
            leave_command(data.clone()),
            scaler_command(),
            recover_command(data),
            import_command(),
            config,
            check,
            salvage,
            snapshot,
        ])
        .subcommands(annulus::cli::reference_commands())
        .subcommands(annulus::cli::backup_commands())
        .subcommands(annulus::cli::step_commands())
}

fn local_command() -> Command {
    let count = |max: u16| clap::value_parser!(u16).range(1..=i64::from(max));
    let max = u16::MAX - 10_000 - MAX_LOCAL_NODES;
    Command::new("local")
        .about("Run a cluster on this machine, one process per node, until SIGTERM or SIGINT")
        .args([
            Arg::new("nodes")
                .long("nodes")
                .value_name("NODES")
                .value_parser(count(MAX_LOCAL_NODES))
                .help("Number of nodes, 1 to 9; resizes an existing cluster [default: its current size, or 3]"),
            Arg::new("scale")
                .long("scale")
                .value_name("FROM..TO")
                .value_parser(parse_scale_range)
                .conflicts_with("nodes")
                .help("Autoscale within this range, such as 3..9; each node gets a share of the machine's CPUs"),
            Arg::new("port")
                .long("port")
                .value_name("PORT")
                .default_value("6379")
                .value_parser(count(max))
                .help("Client port of the first node; the others use the following ports"),
            Arg::new("data")
                .long("data")
                .value_name("DIR")
                .default_value("annulus-local")
                .value_parser(clap::value_parser!(PathBuf))
                .help("Directory for the nodes' data and logs"),
            Arg::new("flags")
                .value_name("FLAGS")
                .num_args(0..)
                .last(true)
                .help("Extra `annulus serve` flags for every node, after --: annulus local -- --durability none"),
        ])
        .args(access_flags())
}

/// Parses a range of local node counts, such as `3..9`.
fn parse_scale_range(text: &str) -> Result<(u16, u16), String> {
    let numbers = text.split_once("..").and_then(|(min, max)| Some((min.parse().ok()?, max.parse().ok()?)));
    let allowed = numbers.filter(|(min, max)| 1 <= *min && min <= max && *max <= MAX_LOCAL_NODES);
    allowed.ok_or_else(|| format!("expected a range of node counts, up to {MAX_LOCAL_NODES}, such as 3..9"))
}

fn status_command(json: Arg) -> Command {
    let at = address_flag("Node to query").default_value("127.0.0.1:6379");
    let about = "Show the status of a running cluster, as seen by one node";
    annulus::cli::with_cluster_check_flags(Command::new("status").about(about).arg(at).args(access_flags()).arg(json))
}

fn leave_command(data: Arg) -> Command {
    Command::new("leave")
        .about("Decommission a running node and wait until its data has moved; the node then exits")
        .args([
            data.help("Data directory of the node to decommission"),
            address_flag("The node, instead of --data").conflicts_with("data"),
            Arg::new("force")
                .long("force")
                .action(ArgAction::SetTrue)
                .help("Proceed even if fewer nodes remain than the replication factor"),
        ])
        .args(access_flags())
}

fn scaler_command() -> Command {
    let at = address_flag("Nodes to query, separated by commas").default_value("127.0.0.1:6379").value_delimiter(',');
    Command::new("scaler")
        .about("Run a command whenever the cluster's desired node count changes, until SIGTERM or SIGINT")
        .after_help(
            "The command runs in a shell, with the node count appended as its last argument:\n  \
             annulus scaler --command 'kubectl scale statefulset annulus --replicas'\n\
             ANNULUS_DC is set to the data centre, and ANNULUS_LEFT to the decommissioned nodes.\n\
             The command is retried unless it exits with 0.",
        )
        .args([
            at,
            Arg::new("command").long("command").value_name("PROGRAM").required(true).help("Shell command to run"),
        ])
        .args(access_flags())
}

fn recover_command(data: Arg) -> Command {
    Command::new("recover")
        .about("Report what remains after the permanent loss of a majority; with --write, remove the lost nodes")
        .args([
            data.help("Data directory of a surviving node, which must be stopped"),
            Arg::new("lost")
                .long("lost")
                .value_name("NAME[,..]")
                .required(true)
                .value_delimiter(',')
                .help("Names of the permanently lost nodes"),
            Arg::new("write")
                .long("write")
                .action(ArgAction::SetTrue)
                .help("Apply the changes; do this on one survivor only, and the others will follow"),
        ])
}

fn import_command() -> Command {
    let dump = Arg::new("dump").value_name("FILE").value_parser(clap::value_parser!(PathBuf));
    let dump = dump.required_unless_present_any(["from", "finish"]).conflicts_with("live");
    Command::new("import")
        .about("Copy the data of Redis or Valkey into a running node, from an RDB file or live from a server")
        .after_help(
            "To migrate a running server:\n  \
             1. Run annulus import --from redis://HOST:PORT, and wait until it has caught up.\n  \
             2. Stop the clients that write to that server.\n  \
             3. Press Ctrl-C, or run the same command with --finish. The import applies the last writes, and says when it\n     \
             is safe to switch clients. SIGTERM only pauses it.",
        )
        .arg(dump.help("RDB file: a dump.rdb, the output of `redis-cli --rdb FILE`, or - for standard input"))
        .arg(address_flag("Any node").default_value("127.0.0.1:6379"))
        .args(live_import_flags())
        .group(
            ArgGroup::new("live")
                .args(live_import_flags().iter().map(Arg::get_id).filter(|id| *id != "from-pass"))
                .multiple(true),
        )
        .args(access_flags())
}

fn flag(spec: &'static Spec) -> Arg {
    let default = if spec.is_automatic() { "automatic" } else { spec.default };
    let default = if default.is_empty() { String::new() } else { format!(" [default: {default}]") };
    let arg = Arg::new(spec.name)
        .long(spec.name)
        .value_name(spec.kind.placeholder())
        .allow_hyphen_values(true)
        .help_heading(heading(spec))
        .help(format!("{}{default}", summary(spec)))
        .long_help(wrap(&format!("{}{default}", meaning(spec)), HELP_WIDTH).join("\n"));
    match (spec.name, spec.kind) {
        ("found", _) => arg.value_name("NODES").num_args(0..=1).default_missing_value("1").allow_hyphen_values(false),
        ("data", _) => arg.value_name("DIR"),
        (_, Kind::Switch) => arg.num_args(0..=1).default_missing_value("true").allow_hyphen_values(false),
        _ => arg,
    }
}

fn local(flags: &ArgMatches) -> ExitCode {
    let node_flags: Vec<String> = flags.get_many::<String>("flags").into_iter().flatten().cloned().collect();
    // Ignore errors in the flags here, because the nodes report them.
    let words = ["annulus", "serve"].into_iter().chain(node_flags.iter().map(String::as_str));
    let matches = command().try_get_matches_from(words).ok();
    let config = matches.as_ref().and_then(|matches| load_config(matches.subcommand_matches("serve")?).ok());
    let mut cluster = LocalCluster {
        nodes: flags.get_one::<u16>("nodes").copied(),
        scale: flags.get_one::<(u16, u16)>("scale").copied(),
        port: *flags.get_one::<u16>("port").expect("the flag has a default"),
        password: String::new(),
        data: flags.get_one::<PathBuf>("data").expect("the flag has a default").clone(),
        flags: node_flags,
        program: std::env::args().next().unwrap_or_else(|| "annulus".to_owned()),
    };
    let ended = Access::from_flags(flags).and_then(|mut access| {
        config.iter().for_each(|config| cluster.adopt_settings(&config.settings, &mut access));
        cluster.run_with(&access)
    });
    ended.unwrap_or_else(|error| fail(&error))
}

fn status(flags: &ArgMatches) -> ExitCode {
    let place = flags.get_one::<String>("at").expect("the flag has a default");
    if flags.get_flag("check") || flags.contains_id("can-stop") {
        return annulus::cli::run_cluster_check(place, flags).unwrap_or_else(|error| fail(&error));
    }
    match Access::from_flags(flags).and_then(|access| annulus::cli::cluster_status_with(place, &access)) {
        Ok(report) => {
            print_output(&if flags.get_flag("json") { report.json() } else { report.text() });
            ExitCode::SUCCESS
        }
        Err(error) => fail(&error),
    }
}

fn leave(flags: &ArgMatches) -> ExitCode {
    let dir = flags.get_one::<PathBuf>("data").expect("the flag has a default");
    let left = Access::from_flags(flags).and_then(|access| {
        let is_forced = flags.get_flag("force");
        let mut report = |line: &str| print_output(&format!("{line}\n"));
        let Some(place) = flags.get_one::<String>("at").cloned() else {
            return Decommission::run_on_data(dir, is_forced, &access, &mut report);
        };
        Decommission { place, password: String::new(), nodes: Vec::new(), is_forced }.run_with(&access, &mut report)
    });
    match left {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => fail(&error),
    }
}

fn scaler(flags: &ArgMatches) -> ExitCode {
    let ended = Access::from_flags(flags).and_then(|access| {
        let places = flags.get_many::<String>("at").into_iter().flatten().cloned().collect();
        let command = flags.get_one::<String>("command").expect("the flag is required").clone();
        Scaler { places, password: String::new(), command }.run_with(&access)
    });
    ended.unwrap_or_else(|error| fail(&error))
}

fn import(flags: &ArgMatches) -> ExitCode {
    let Some(dump) = flags.get_one::<PathBuf>("dump").cloned() else {
        return LiveImport::from_flags(flags).map_or_else(|error| fail(&error), LiveImport::run);
    };
    let imported = Access::from_flags(flags).and_then(|access| {
        let place = flags.get_one::<String>("at").expect("the flag has a default").clone();
        Import { dump, place, password: String::new() }
            .run_with(&access, &mut |line| print_output(&format!("{line}\n")))
    });
    match imported {
        Ok(imported) => {
            print_output(&imported.text());
            if imported.is_whole() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
        }
        Err(error) => fail(&error),
    }
}

fn serve(flags: &ArgMatches) -> ExitCode {
    if let Some(parent) = flags.get_one::<u32>("parent")
        && let Err(error) = annulus_env::os::end_with_parent(*parent)
    {
        print_error(&error);
        return ExitCode::FAILURE;
    }
    allocator::enlarge_cache();
    let ended = load_config(flags).and_then(|config| annulus::node::run(&config));
    ended.unwrap_or_else(|error| fail(&error))
}

/// Loads a node's configuration from its flags, the environment and the file.
fn load_config(flags: &ArgMatches) -> Result<Config, annulus::node::Error> {
    let given = redis_names().into_iter().chain(SPECS.iter().map(|spec| spec.name)).filter_map(|name| {
        let text = flags.get_one::<String>(name)?;
        Some((name.to_owned(), text.clone()))
    });
    let sources = Sources {
        file: flags.get_one::<PathBuf>("config").cloned(),
        variables: std::env::vars_os().collect(),
        flags: given.collect(),
    };
    Ok(Config::load(&sources, &OsDisk)?)
}

fn check(flags: &ArgMatches) -> ExitCode {
    let (disk, dir) = disk_and_data(flags);
    let found = match annulus::cli::check(&disk, dir) {
        Ok(found) => found,
        Err(error) => return fail(&error),
    };
    let report = Report { dir, found: &found };
    print_output(&if flags.get_flag("json") { report.json() } else { report.text() });
    if report.is_sound() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn salvage(flags: &ArgMatches) -> ExitCode {
    let (_, dir) = disk_and_data(flags);
    let env = annulus_env::os::env(&annulus_env::os::Options::new());
    let mode = if flags.get_flag("write") { SalvageMode::Write } else { SalvageMode::Tell };
    let lost = if flags.get_flag("new-ledger") { LostLedger::Replace } else { LostLedger::Refuse };
    match annulus::cli::salvage(&env, dir, (mode, lost)) {
        Ok(done) => {
            print_output(&done.text());
            if done.is_sound() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
        }
        Err(error) => fail(&error),
    }
}

fn snapshot(flags: &ArgMatches) -> ExitCode {
    let (_, dir) = disk_and_data(flags);
    let env = annulus_env::os::env(&annulus_env::os::Options::new());
    let to = flags.get_one::<PathBuf>("to").expect("the flag is required");
    match annulus::cli::snapshot(&env, dir, to) {
        Ok(found) => {
            print_output(&Report { dir: to, found: &found }.text());
            ExitCode::SUCCESS
        }
        Err(error) => fail(&error),
    }
}

fn recover(flags: &ArgMatches) -> ExitCode {
    let (_, dir) = disk_and_data(flags);
    let env = annulus_env::os::env(&annulus_env::os::Options::new());
    let mode = if flags.get_flag("write") { SalvageMode::Write } else { SalvageMode::Tell };
    let lost: Vec<String> = flags.get_many("lost").into_iter().flatten().cloned().collect();
    match annulus::cli::recover(&env, dir, &lost, mode) {
        Ok(recovery) => {
            print_output(&recovery.text());
            ExitCode::SUCCESS
        }
        Err(error) => fail(&error),
    }
}

fn disk_and_data(flags: &ArgMatches) -> (Arc<dyn Disk>, &Path) {
    let dir = flags.get_one::<PathBuf>("data").expect("the flag has a default");
    (Arc::new(OsDisk), dir)
}

fn fail(error: &annulus::node::Error) -> ExitCode {
    print_error(error);
    error.exit_code()
}

fn print_error(error: &dyn std::fmt::Display) {
    // `eprintln!` would panic if standard error is closed.
    drop(writeln!(std::io::stderr(), "annulus: {error}"));
}

fn print_output(text: &str) {
    // A closed pipe (`| head`) is not an error.
    drop(std::io::stdout().write_all(text.as_bytes()));
}

fn show_config(_: &ArgMatches) -> ExitCode {
    print_output(&print());
    ExitCode::SUCCESS
}
