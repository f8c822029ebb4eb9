//! Output of the backup tools. Progress goes to standard error: as a bar on a terminal, otherwise as occasional lines.

use std::io::Write as _;
use std::sync::Arc;
use std::time::Duration;

use indicatif::{HumanBytes, ProgressBar, ProgressFinish, ProgressStyle};
use parking_lot::Mutex;
use tokio::time::Instant;

const LINE_INTERVAL: Duration = Duration::from_secs(5);
const TEMPLATE: &str = "{prefix} [{wide_bar}] {human_pos}/{human_len} keys, {msg}, {elapsed}";

/// The progress of one phase, shared by its jobs.
#[derive(Clone)]
pub(super) struct Progress {
    bar: ProgressBar,
    /// The bytes so far, and when the last line was printed.
    state: Arc<Mutex<(u64, Instant)>>,
}

impl Progress {
    /// Starts a phase that is expected to handle this many keys.
    pub(super) fn new(phase: &'static str, keys: u64) -> Progress {
        let style = ProgressStyle::with_template(TEMPLATE).expect("the template is valid").progress_chars("=> ");
        let bar = ProgressBar::new(keys).with_style(style).with_prefix(phase).with_finish(ProgressFinish::AndClear);
        let progress = Progress { bar, state: Arc::new(Mutex::new((0, Instant::now()))) };
        progress.advance(0, 0);
        progress
    }

    pub(super) fn advance(&self, keys: u64, bytes: u64) {
        let (total, last_line) = &mut *self.state.lock();
        *total += bytes;
        self.bar.inc(keys);
        let (done, expected) = (self.bar.position(), self.bar.length().unwrap_or(0));
        if done > expected {
            self.bar.set_length(done);
        }
        if !self.bar.is_hidden() {
            self.bar.set_message(HumanBytes(*total).to_string());
        } else if last_line.elapsed() >= LINE_INTERVAL {
            *last_line = Instant::now();
            let (phase, bytes) = (self.bar.prefix(), HumanBytes(*total));
            print_error(&format!("{phase}: {done} of {} keys, {bytes}", expected.max(done)));
        }
    }

    pub(super) fn print(&self, lines: &[String]) {
        if !lines.is_empty() {
            self.bar.suspend(|| print(&lines.join("\n")));
        }
    }

    pub(super) fn warn(&self, text: &str) {
        self.bar.suspend(|| warn(text));
    }

    pub(super) fn note(&self, text: &str) {
        self.bar.suspend(|| print_error(&format!("note: {text}")));
    }

    pub(super) fn clear(&self) {
        self.bar.finish_and_clear();
    }
}

/// Formats a number of things: `1 key`, `2 keys`.
pub(super) fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

pub(super) fn contents(keys: u64, libraries: usize) -> String {
    match libraries {
        0 => counted(keys, "key"),
        1 => format!("{} and 1 function library", counted(keys, "key")),
        _ => format!("{} and {libraries} function libraries", counted(keys, "key")),
    }
}

pub(super) fn print(line: &str) {
    // A closed pipe is not an error.
    drop(writeln!(std::io::stdout(), "{line}"));
}

pub(super) fn print_error(line: &str) {
    drop(writeln!(std::io::stderr(), "{line}"));
}

pub(super) fn warn(text: &str) {
    print_error(&format!("warning: {text}"));
}
