//! The output of a live import. Events go to standard output. The current status goes to standard error: as one line
//! that is redrawn on a terminal, otherwise as occasional lines.

use std::io::Write as _;
use std::sync::Arc;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use parking_lot::Mutex;
use tokio::time::Instant;

const REDRAW_INTERVAL: Duration = Duration::from_millis(200);
const LINE_INTERVAL: Duration = Duration::from_secs(5);

/// The output, shared by all tasks.
#[derive(Clone)]
pub(in crate::import) struct Console {
    bar: ProgressBar,
    interval: Duration,
    last_status: Arc<Mutex<Instant>>,
}

impl Console {
    pub(super) fn new() -> Console {
        let style = ProgressStyle::with_template("{wide_msg}").expect("the template is valid");
        let bar = ProgressBar::no_length().with_style(style);
        let interval = if bar.is_hidden() { LINE_INTERVAL } else { REDRAW_INTERVAL };
        Console { bar, interval, last_status: Arc::new(Mutex::new(Instant::now())) }
    }

    pub(in crate::import) fn status(&self, line: impl FnOnce() -> String) {
        let mut last = self.last_status.lock();
        if last.elapsed() < self.interval {
            return;
        }
        *last = Instant::now();
        drop(last);
        if self.bar.is_hidden() { self.error(&line()) } else { self.bar.set_message(line()) }
    }

    pub(in crate::import) fn event(&self, line: &str) {
        // A closed pipe is not an error.
        self.bar.suspend(|| drop(writeln!(std::io::stdout(), "{line}")));
    }

    pub(in crate::import) fn warn(&self, text: &str) {
        self.error(&format!("warning: {text}"));
    }

    pub(super) fn error(&self, line: &str) {
        self.bar.suspend(|| drop(writeln!(std::io::stderr(), "{line}")));
    }

    pub(super) fn clear(&self) {
        self.bar.finish_and_clear();
    }
}
