//! JSON documents as RedisJSON has them: values, paths and edits, without IO.
//!
//! A document is kept as compact text in one canonical spelling, which [`parse`] produces. Paths are evaluated on that text, and an
//! edit copies it around the parts that change. No tree is built, so memory does not grow with the number of values.
//!
//! Invariant: a document is nested at most [`MAX_DEPTH`] deep, and its objects have no duplicate names.
//! Invariant: all work is charged to a [`Budget`]. Once that is spent, results are incomplete, and [`Budget::check`] fails.

mod budget;
mod cbor;
mod edit;
mod error;
mod indent;
mod number;
mod object;
mod parse;
mod path;
#[cfg(test)]
mod tests;
mod value;

pub use budget::Budget;
pub use cbor::from_cbor;
pub use edit::{Condition, check_depth, clear, delete, merge, rewrite, set};
pub use error::Error;
pub use indent::Indentation;
pub use number::{Number, Operator};
pub use parse::{MAX_DEPTH, parse, quote};
pub use path::{Match, Path};
pub use value::{Child, Kind, Value, put_array};
