//! Runs one node as a process: logging, resource limits, signals, the startup banner and the exit code.

use std::io::Write as _;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::pin::pin;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use annulus_config::{Config, Settings};
use annulus_env::os;
use annulus_frontend::status::NodeIdentity;
use tokio::runtime::Builder;

use crate::error::Error;
use crate::fd_budget::wanted_files;
use crate::logging::LogControl;
use crate::signal::{HangupAction, StopSignals};
use crate::start::Resources;
use crate::{Ending, Node, exit_reason, memory_budget, thread_counts};

/// How long a signal during startup waits for the start to complete. A node that already serves clients completes
/// within this time, and is then shut down gracefully instead of abandoned.
const STARTUP_GRACE: Duration = Duration::from_millis(500);

/// Runs a node until a signal, SHUTDOWN or a failure stops it.
///
/// # Errors
/// Returns the reason why the node failed to start or stopped by itself.
pub fn run(config: &Config) -> Result<ExitCode, Error> {
    let config = &thread_counts::fit(config, os::cores(), os::memory_limit().map(os::MemoryLimit::bytes));
    let settings = &config.settings;
    os::refuse_huge_pages();
    // A process that already has a logger (a test that runs several nodes) keeps it.
    let log = LogControl::start(settings).ok();
    if cfg!(debug_assertions) {
        tracing::warn!("this is a debug build, not for benchmarks; build with --release");
    }
    config.log_warnings();
    let pool = os::Options { pool_threads: settings.count("read-threads") as usize, ..os::Options::new() };
    let env = os::env(&pool);
    let role = memory_budget::Role::detect(settings, &*env.disk);
    let config = &memory_budget::fit(config, role, os::memory_limit());
    let settings = &config.settings;
    if settings.count("reactor-nap") != 0 {
        tracing::warn!("reactor-nap no longer has any effect; remove the setting");
    }
    let resources = Resources {
        env,
        reactors: Arc::new(os::OsReactors::with_threads(settings.count("reactors") as usize)),
        log,
        system: os::system_name(),
        open_files: os::raise_open_files(wanted_files(settings)),
    };
    // The node is built on this thread, which may block on the disk. The worker thread serves the ports meanwhile.
    let runtime = Builder::new_multi_thread().worker_threads(1).thread_name("ports").enable_all().build();
    let runtime = runtime.map_err(|source| Error::Machine { tried: "cannot create the async runtime", source })?;
    let ended = runtime.block_on(serve(resources, config));
    // A thread that waits for a forcibly closed connection must not delay the exit.
    runtime.shutdown_background();
    match ended {
        Err(error) if LogControl::is_json(settings) => {
            tracing::error!("{error}");
            Ok(error.exit_code())
        }
        ended => ended,
    }
}

/// Returns the name of the signal that has already arrived, or else waits for the next one.
async fn next_signal(signals: &mut StopSignals, asked: Option<&'static str>) -> &'static str {
    match asked {
        Some(name) => name,
        None => signals.next().await.0,
    }
}

async fn serve(resources: Resources, config: &Config) -> Result<ExitCode, Error> {
    // Install the handlers before accepting connections, so that a node that responds can always be stopped gracefully.
    let taken = StopSignals::new(HangupAction::Ignore);
    let mut signals = taken.map_err(|source| Error::Machine { tried: "cannot install signal handlers", source })?;
    let (disk, data) = (Arc::clone(&resources.env.disk), PathBuf::from(config.settings.text("data")));
    let last_run = exit_reason::read(&*disk, &data);
    let mut starting = pin!(Node::start(resources, config));
    let (node, asked) = tokio::select! {
        biased;
        (name, _) = signals.next() => match tokio::time::timeout(STARTUP_GRACE, &mut starting).await {
            Ok(node) => (node, Some(name)),
            // Founding a cluster may wait for hours, and needs no cleanup.
            Err(_) => {
                tracing::info!(signal = name, "stopped before the node served clients");
                return Ok(ExitCode::SUCCESS);
            }
        },
        node = &mut starting => (node, None),
    };
    let mut node = match node {
        Err(over @ (Error::Asked | Error::Left { .. } | Error::Removed { .. })) => {
            log_exit(&over);
            return Ok(ExitCode::SUCCESS);
        }
        node => node?,
    };
    exit_reason::write(&*disk, &data, exit_reason::KILLED);
    print_banner(node.identity(), &config.settings, &last_run);
    let id = node.identity().node_id;
    let (ending, by) = tokio::select! {
        biased;
        ending = node.ending() => (ending, "SHUTDOWN"),
        name = next_signal(&mut signals, asked) => {
            tracing::info!(signal = name, "stopping; a second signal stops immediately");
            (Ending::Asked, name)
        }
    };
    let has_left = matches!(ending, Ending::Left);
    let stopped = tokio::select! {
        biased;
        stopped = node.stop() => stopped,
        (name, code) = signals.next() => {
            tracing::warn!(signal = name, "stopping immediately");
            exit_reason::write(&*disk, &data, &format!("stopped at once by a second signal, {name}"));
            return Ok(ExitCode::from(code));
        }
    };
    let ended = match ending {
        Ending::Failed(reason) => Err(Error::Failed { reason }),
        Ending::Twin => Err(Error::Twin { node: id, path: data.clone() }),
        Ending::GivenUp => Err(Error::GivenUp { path: data.clone() }),
        Ending::Asked => stopped,
        Ending::Accompanied | Ending::Replaced => {
            stopped?;
            let (note, why) = restart_reason(&ending);
            exit_reason::write(&*disk, &data, note);
            tracing::info!("{why}");
            let source = os::reexec();
            return Err(Error::Machine { tried: "cannot re-execute the program; restart it manually", source });
        }
        Ending::Left => stopped.inspect(|()| log_exit(&Error::for_former_member(&*disk, &data))),
    };
    let orderly = if has_left { "it has left its cluster".to_owned() } else { format!("stopped by {by}") };
    let how = ended.as_ref().map_or_else(Error::to_string, |()| orderly);
    exit_reason::write(&*disk, &data, &how);
    ended.inspect(|()| tracing::info!("stopped")).map(|()| ExitCode::SUCCESS)
}

/// Logs why the process exits with 0.
fn log_exit(reason: &Error) {
    match reason {
        Error::Removed { .. } => tracing::warn!("{reason}"),
        _ => tracing::info!("{reason}"),
    }
}

/// Returns why the process restarts, worded for the next start's log and for the current log.
fn restart_reason(ending: &Ending) -> (&'static str, &'static str) {
    match ending {
        Ending::Replaced => ("it was replaced, and restarted", "this node was replaced while it was down: restarting"),
        _ => ("restarted in cluster mode", "this node is no longer standalone: restarting in cluster mode"),
    }
}

/// Logs and prints the node's identity and how to connect to it.
fn print_banner(identity: &NodeIdentity, settings: &Settings, last_run: &str) {
    let NodeIdentity { version, name, node_id, client_address, peer_address, http_address, data, .. } = identity;
    let (clients, http) = (settings.value("listen"), http_address.map(|address| address.to_string()));
    let clients = settings.unix_socket().map_or_else(|| clients.to_string(), |path| format!("{clients},{path}"));
    let http = http.unwrap_or_else(|| "off".to_owned());
    tracing::info!(
        version, name, id = %node_id, %clients, peers = %peer_address, http, data, last_life = last_run,
        "ready to accept connections"
    );
    if LogControl::is_json(settings) {
        return;
    }
    let host = match client_address.ip() {
        ip if ip.is_unspecified() || ip == Ipv4Addr::LOCALHOST => String::new(),
        ip => format!("-h {ip} "),
    };
    let scheme = if settings.text("tls-http") == "no" { "http" } else { "https" };
    let url = |path: &str| if http == "off" { http.clone() } else { format!("{scheme}://{http}/{path}") };
    let (page, metrics) = (url(""), url("metrics"));
    let tls = if settings.tls_port().is_some() { " --tls" } else { "" };
    let lines = format!(
        "Annulus {version} is ready\n  node     {name} ({node_id})\n  clients  {clients}\n  status   {page}\n  \
         metrics  {metrics}\n  data     {data}\n  connect  redis-cli {host}-p {port}{tls}\n",
        port = settings.tls_port().unwrap_or(client_address.port()),
    );
    // Ignore errors: the node serves even if standard output is closed.
    let mut out = std::io::stdout().lock();
    drop(out.write_all(lines.as_bytes()).and_then(|()| out.flush()));
}
