//! Logging to standard error, as text or JSON, with a level that can be changed at run time.
//!
//! The logger is process-global. The owner of the process starts it once, and all nodes in the process share it.
//!
//! Invariant: a record is one line, whatever text it quotes.

use std::io::IsTerminal;

use annulus_base::types::plain;
use annulus_config::Settings;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer, Registry, fmt, reload};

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
            false => {
                lines.with_target(false).with_ansi(std::io::stderr().is_terminal()).fmt_fields(EscapedFields).boxed()
            }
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

/// Formats the message and the fields of a text record, and escapes their control characters.
struct EscapedFields;

impl<'writer> FormatFields<'writer> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> std::fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&plain(&text))
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::EscapedFields;

    #[derive(Clone, Default)]
    struct Captured(Arc<Mutex<Vec<u8>>>);

    impl io::Write for Captured {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn no_message_or_field_starts_a_new_line() {
        let captured = Captured::default();
        let writer = captured.clone();
        let builder = tracing_subscriber::fmt().with_ansi(false).fmt_fields(EscapedFields);
        let log = builder.with_writer(move || writer.clone()).finish();
        let name = "a\r\nb\u{2028}";
        tracing::subscriber::with_default(log, || tracing::info!(%name, "found {name}"));
        let text = String::from_utf8_lossy(&captured.0.lock()).into_owned();
        assert!(text.ends_with("found a\\r\\nb\\u{2028} name=a\\r\\nb\\u{2028}\n"), "{text}");
    }
}
