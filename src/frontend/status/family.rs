//! Command families, which group commands by the work that their clients wait for.

/// A class of commands with a similar cost in a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandFamily {
    /// Reads keys.
    Read,
    /// Writes without reading the old value.
    Write,
    /// A read-modify-write or a conditional write.
    Update,
    /// Works on whole databases, and so involves every node.
    Keyspace,
    /// Runs several commands: `EXEC`, scripts.
    Transaction,
    /// Touches no data.
    Other,
}

impl CommandFamily {
    /// All families.
    pub(crate) const ALL: [CommandFamily; 6] = [
        CommandFamily::Read,
        CommandFamily::Write,
        CommandFamily::Update,
        CommandFamily::Keyspace,
        CommandFamily::Transaction,
        CommandFamily::Other,
    ];

    /// Returns the family's label in metrics.
    #[must_use]
    pub(crate) fn name(self) -> &'static str {
        match self {
            CommandFamily::Read => "read",
            CommandFamily::Write => "write",
            CommandFamily::Update => "update",
            CommandFamily::Keyspace => "whole",
            CommandFamily::Transaction => "transaction",
            CommandFamily::Other => "other",
        }
    }
}
