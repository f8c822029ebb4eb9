//! Settings: one table, read from flags, environment variables and a TOML file.
//!
//! Precedence: flag, variable, file, default. A mistake names the setting, its place (file and line, variable, flag) and
//! what is allowed; the first one ends the start.
//!
//! Invariant: [`Settings`] has an allowed value for every setting of [`SPECS`]; what goes together only in some ways is
//! checked by [`Settings::check`] at the start and at every change.
//! Left out: what a setting does (`node` hands values to the modules), and `CONFIG` itself (`command`).

mod change;
mod error;
mod file;
mod groups;
mod output;
mod print;
mod secrets;
mod settings;
mod sources;
mod table;
mod text;
mod value;

pub use change::ChangeError;
pub use error::{Error, Place};
pub use groups::heading;
pub use output::{OutputClass, OutputLimits};
pub use print::{meaning, print, summary, wrap};
pub use secrets::secret_in;
pub use settings::Settings;
pub(crate) use sources::LEFT_VARIABLE;
pub use sources::{Config, Sources};
pub use table::{Change, SPECS, Spec};
pub(crate) use value::parse_size;
pub use value::{Flaw, Kind, Listen, Value};
