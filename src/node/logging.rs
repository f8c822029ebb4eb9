//! Logging to standard error, as text or JSON, with a level that can be changed at run time.
//!
//! The logger is process-global. The owner of the process starts it once, and all nodes in the process share it.

use std::io::IsTerminal;

use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer, Registry, fmt, reload};

use crate::config::Settings;

/// A handle for changing the process's log level.
#[derive(Clone, Debug)]
pub struct LogControl {
    level: reload::Handle<LevelFilter, Registry>,
}

impl LogControl {
    /// Starts logging according to `log-format` and `log-level`.
    ///
    /// # Errors
    /// Fails if the process already has a logger.
    pub fn start(settings: &Settings) -> Result<LogControl, String> {
        let (level, handle) = reload::Layer::new(parse_level(settings.text("log-level")));
        let lines = fmt::layer().with_writer(std::io::stderr);
        let lines = match Self::is_json(settings) {
            true => lines.json().flatten_event(true).boxed(),
            false => lines.with_target(false).with_ansi(std::io::stderr().is_terminal()).boxed(),
        };
        let started = tracing_subscriber::registry().with(level).with(lines).try_init();
        started.map_err(|error| error.to_string())?;
        if Self::is_json(settings) {
            std::panic::set_hook(Box::new(|panic| {
                tracing::error!("{panic}");
                // This hook replaces the one by which a debug build of the binary aborts.
                if cfg!(debug_assertions) {
                    std::process::abort();
                }
            }));
        }
        Ok(LogControl { level: handle })
    }

    /// Returns whether the log is JSON. In that case nothing else may be printed between its lines.
    pub(super) fn is_json(settings: &Settings) -> bool {
        settings.text("log-format") == "json"
    }

    /// Changes the log level.
    ///
    /// # Errors
    /// Fails if the logger has shut down.
    pub(super) fn set_level(&self, level: &str) -> Result<(), String> {
        self.level.reload(parse_level(level)).map_err(|error| error.to_string())
    }
}

fn parse_level(word: &str) -> LevelFilter {
    word.parse().unwrap_or(LevelFilter::INFO)
}
