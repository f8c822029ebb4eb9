//! Child processes: starting, polling and stopping them, and ending a process together with its parent.

use std::fs::OpenOptions;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, getppid, kill_process};

use crate::os::platform::native;

/// A child process. It keeps running when this handle is dropped.
#[derive(Debug)]
pub struct Child {
    process: std::process::Child,
}

impl Child {
    /// Starts this program with other arguments, and appends its output to the file `log`. It gets its own process
    /// group, so that Ctrl-C reaches only the parent.
    ///
    /// # Errors
    /// The file cannot be written, or the process cannot be started.
    pub fn start(arguments: &[String], log: &Path) -> io::Result<Child> {
        let log = OpenOptions::new().create(true).append(true).open(log)?;
        let process = Command::new(std::env::current_exe()?)
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .process_group(0)
            .spawn()?;
        Ok(Child { process })
    }

    /// Starts a shell command with additional environment variables. It inherits this process's output.
    ///
    /// # Errors
    /// The process cannot be started.
    pub fn of_line(line: &str, variables: &[(&str, String)]) -> io::Result<Child> {
        let variables = variables.iter().map(|(name, value)| (*name, value.as_str()));
        let process = Command::new("/bin/sh").args(["-c", line]).envs(variables).stdin(Stdio::null()).spawn()?;
        Ok(Child { process })
    }

    /// Whether it exited with status 0; `None` while it is running.
    ///
    /// # Errors
    /// Its status cannot be queried.
    pub fn ended_well(&mut self) -> io::Result<Option<bool>> {
        Ok(self.process.try_wait()?.map(|status| status.success()))
    }

    /// Its process id.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.process.id()
    }

    /// Its exit status as text; `None` while it is running.
    ///
    /// # Errors
    /// Its status cannot be queried.
    pub fn ended(&mut self) -> io::Result<Option<String>> {
        Ok(self.process.try_wait()?.map(|status| status.to_string()))
    }

    /// Sends SIGTERM, which asks it to stop; a second call makes a node stop at once. Does nothing if it has exited.
    pub fn stop(&mut self) {
        if let (Ok(None), Some(pid)) = (self.process.try_wait(), Pid::from_raw(self.process.id() as i32)) {
            // It may have just exited, but its id is not reused until it is waited for.
            let _ = kill_process(pid, Signal::TERM);
        }
    }
}

/// Replaces this process with a new instance of the program, with the same arguments and output. All other descriptors
/// are closed.
///
/// Returns only on failure.
#[must_use]
pub fn reexec() -> io::Error {
    match std::env::current_exe() {
        Ok(program) => Command::new(program).args(std::env::args_os().skip(1)).exec(),
        Err(error) => error,
    }
}

/// Arranges for this process to receive SIGTERM when its parent, with process id `parent`, exits.
///
/// # Errors
/// The parent has already exited, or the system does not support this.
pub fn end_with_parent(parent: u32) -> io::Result<()> {
    native::watch_parent(parent)?;
    // Check afterwards, so that an exit of the parent in between is not missed.
    let now = getppid().map_or(0, |pid| pid.as_raw_nonzero().get() as u32);
    if now == parent { Ok(()) } else { Err(io::Error::other("the parent process has exited")) }
}
