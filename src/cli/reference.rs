//! `annulus completions` and `annulus man`: generate shell completions and man pages from the command line's definition.

use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;

use annulus_node::Error;
use clap::{Arg, ArgMatches, Command, value_parser};
use clap_complete::Shell;

/// Returns the definitions of the two subcommands.
#[must_use]
pub fn reference_commands() -> [Command; 2] {
    let shell = Arg::new("shell").value_name("SHELL").required(true).value_parser(value_parser!(Shell));
    let to = Arg::new("to").long("to").value_name("DIR").required(true).value_parser(value_parser!(PathBuf));
    [
        Command::new("completions").about("Print a shell's completion script").arg(shell.help("The shell")),
        Command::new("man")
            .about("Write the man pages, one for each command")
            .arg(to.help("An existing directory, such as /usr/local/share/man/man1")),
    ]
}

/// Prints the completion script for `program`.
pub fn print_completions(mut program: Command, flags: &ArgMatches) -> ExitCode {
    let shell = *flags.get_one::<Shell>("shell").expect("the argument is required");
    // The generator panics if a write fails, and a closed pipe (`| head`) is not an error.
    let mut script = Vec::new();
    let name = program.get_name().to_owned();
    clap_complete::generate(shell, &mut program, name, &mut script);
    drop(io::stdout().write_all(&script));
    ExitCode::SUCCESS
}

/// Writes the man pages of `program` and its subcommands.
///
/// # Errors
/// Fails if the directory is missing or not writable.
pub fn write_man_pages(program: Command, flags: &ArgMatches) -> Result<ExitCode, Error> {
    let dir = flags.get_one::<PathBuf>("to").expect("the flag is required");
    clap_mangen::generate_to(program, dir).map(|()| ExitCode::SUCCESS).map_err(|error| Error::Machine {
        tried: "cannot write the man pages",
        source: io::Error::new(error.kind(), format!("{}: {error}", dir.display())),
    })
}
