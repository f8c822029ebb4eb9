//! Configuration: one table of settings, read from flags, environment variables and a TOML file.
//!
//! Precedence: flag, variable, file, default. An error names the setting, its origin (file and line, variable, or flag)
//! and the allowed values. The first error aborts the start.
//!
//! Invariant: [`Settings`] has a valid value for every setting in [`SPECS`]. [`Settings::check`] validates combinations
//! at startup and on every change.
//!
//! Not in this module: the effect of a setting (`node` passes the values to the modules) and the `CONFIG` command
//! (`command`).

mod change;
mod deprecated;
mod error;
mod file;
mod groups;
mod output_limits;
mod pair_limit;
mod print;
mod redis_names;
mod secrets;
mod settings;
mod sources;
mod table;
mod text_file;
mod tls;
mod value;

pub use change::ChangeError;
pub use error::{Error, Origin};
pub use groups::heading;
pub use output_limits::{OutputClass, OutputLimits};
pub use pair_limit::SMALL_PAIR_BYTES;
pub use print::{meaning, print, summary, wrap};
pub use redis_names::redis_names;
pub use secrets::{secret_in, whitespace_warning};
pub use settings::Settings;
pub use sources::{Config, LEFT_VARIABLE, Sources};
pub use table::{Change, SPECS, Spec};
pub use value::{Kind, Listen, Value, ValueError, parse_size};
