//! Signal handling. The first SIGTERM or SIGINT requests a graceful stop, and the second ends the process at once. The
//! caller chooses what SIGHUP does.
//!
//! A node ignores SIGHUP, as Redis does, whether it was started by hand or by a supervisor: closing a terminal should
//! not stop a database, and a systemd reload has nothing to reread. A local cluster run in a terminal stops with that
//! terminal.

use std::io;

use tokio::signal::unix::{Signal, SignalKind, signal};

/// The reaction to SIGHUP, which a terminal sends when it is closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HangupAction {
    /// Keep running.
    Ignore,
    /// Treat it like SIGTERM.
    Stop,
}

/// The signals that stop a process.
pub struct StopSignals {
    interrupt: Signal,
    terminate: Signal,
    hangup: (HangupAction, Signal),
}

impl StopSignals {
    /// Installs the signal handlers. Must be called on a runtime.
    pub fn new(hangup: HangupAction) -> io::Result<Self> {
        Ok(StopSignals {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hangup: (hangup, signal(SignalKind::hangup())?),
        })
    }

    /// Waits for the next signal. Returns its name and the exit code of a process that it terminates.
    pub async fn next(&mut self) -> (&'static str, u8) {
        let (hangup, hung_up) = &mut self.hangup;
        tokio::select! {
            biased;
            _ = self.interrupt.recv() => ("SIGINT", 130),
            _ = self.terminate.recv() => ("SIGTERM", 143),
            _ = hung_up.recv(), if *hangup == HangupAction::Stop => ("SIGHUP", 129),
        }
    }
}
