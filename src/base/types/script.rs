//! The two kinds of Lua programs.

use serde::{Deserialize, Serialize};

/// Which command kills a running script.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScriptKind {
    /// `SCRIPT KILL`.
    Eval,
    /// `FUNCTION KILL`.
    Function,
}
