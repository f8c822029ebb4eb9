//! A connection's read and write consistency levels: the server default, the connection's own choice, or an override
//! for the next command. A transaction counts as one command.

use annulus_model::quorum::ConsistencyLevel;

/// The consistency level of reads and writes unless the server or the connection sets another.
pub(crate) const DEFAULT_LEVEL: ConsistencyLevel = ConsistencyLevel::Quorum;

/// Among which keys a connection's commands take effect in order, and MSET and the like are atomic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandOrdering {
    /// All keys, as on one Redis server.
    Global,
    /// Those of one slot, as in Redis Cluster.
    Slot,
    /// Only one key, for bulk loads. A connection can choose it, and the setting cannot.
    Key,
}

impl CommandOrdering {
    /// The word that `CONSISTENCY ORDERING` shows.
    #[must_use]
    pub(crate) fn name(self) -> &'static str {
        match self {
            CommandOrdering::Global => "global",
            CommandOrdering::Slot => "slot",
            CommandOrdering::Key => "key",
        }
    }
}

/// Optional read and write consistency levels.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LevelChoice {
    /// The level for reads.
    pub read: Option<ConsistencyLevel>,
    /// The level for writes.
    pub write: Option<ConsistencyLevel>,
}

/// Where a level comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LevelSource {
    /// The server's default.
    Default,
    /// This connection chose it.
    Connection,
    /// Chosen for the next command.
    Next,
}

impl LevelSource {
    /// The word that `CONSISTENCY` shows.
    #[must_use]
    pub(crate) fn name(self) -> &'static str {
        match self {
            LevelSource::Default => "default",
            LevelSource::Connection => "connection",
            LevelSource::Next => "next",
        }
    }
}

/// The consistency levels of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionLevels {
    /// The server's read and write levels.
    server: (ConsistencyLevel, ConsistencyLevel),
    connection: LevelChoice,
    /// The override for the running `EXEC`.
    exec: LevelChoice,
    next: LevelChoice,
    /// Whether any level may differ from [`DEFAULT_LEVEL`]. In the common case a command checks only this flag.
    are_chosen: bool,
}

impl Default for SessionLevels {
    fn default() -> Self {
        SessionLevels::new(DEFAULT_LEVEL, DEFAULT_LEVEL)
    }
}

impl SessionLevels {
    /// Creates the levels of a new connection on a server whose defaults are `read` and `write`.
    #[must_use]
    pub fn new(read: ConsistencyLevel, write: ConsistencyLevel) -> Self {
        let server = (read, write);
        let (connection, exec, next) = Default::default();
        let mut levels = SessionLevels { server, connection, exec, next, are_chosen: false };
        levels.refresh();
        levels
    }

    /// Whether any level may differ from the built-in default.
    #[inline]
    #[must_use]
    pub(crate) fn are_chosen(&self) -> bool {
        self.are_chosen
    }

    /// Sets the connection's levels. A level that `choice` omits is unchanged.
    pub(crate) fn choose(&mut self, choice: LevelChoice) {
        self.connection = choice.or(self.connection);
        self.refresh();
    }

    /// Sets the levels of the next command that reads or writes keys.
    pub(crate) fn choose_next(&mut self, choice: LevelChoice) {
        self.next = choice;
        self.refresh();
    }

    /// Whether the next command has levels of its own.
    #[must_use]
    pub(crate) fn has_next(&self) -> bool {
        self.next != LevelChoice::default()
    }

    /// Restores the server's defaults.
    pub(crate) fn reset(&mut self) {
        *self = SessionLevels::new(self.server.0, self.server.1);
    }

    /// Returns the read level and its source.
    #[must_use]
    pub(crate) fn read(&self) -> (ConsistencyLevel, LevelSource) {
        source(self.next.or(self.exec).read, self.connection.read, self.server.0)
    }

    /// Returns the write level and its source.
    #[must_use]
    pub(crate) fn write(&self) -> (ConsistencyLevel, LevelSource) {
        source(self.next.or(self.exec).write, self.connection.write, self.server.1)
    }

    /// Clears the override for the next command, which has now run.
    pub(crate) fn end_next(&mut self) {
        self.next = LevelChoice::default();
        self.refresh();
    }

    /// Applies the override for the next command to all commands of the transaction that is starting.
    pub(crate) fn begin_exec(&mut self) {
        self.exec = std::mem::take(&mut self.next);
    }

    /// Ends the transaction's override. An override set by its last command remains for the next command.
    pub(crate) fn end_exec(&mut self) {
        self.exec = LevelChoice::default();
        self.refresh();
    }

    fn refresh(&mut self) {
        let is_usual = self.server == (DEFAULT_LEVEL, DEFAULT_LEVEL);
        self.are_chosen = !is_usual || (self.connection, self.exec, self.next) != Default::default();
    }
}

impl LevelChoice {
    fn or(self, other: LevelChoice) -> LevelChoice {
        LevelChoice { read: self.read.or(other.read), write: self.write.or(other.write) }
    }
}

fn source(
    next: Option<ConsistencyLevel>,
    connection: Option<ConsistencyLevel>,
    server: ConsistencyLevel,
) -> (ConsistencyLevel, LevelSource) {
    match (next, connection) {
        (Some(level), _) => (level, LevelSource::Next),
        (None, Some(level)) => (level, LevelSource::Connection),
        (None, None) => (server, LevelSource::Default),
    }
}

#[cfg(test)]
mod tests {
    use annulus_model::quorum::ConsistencyLevel;

    use super::{LevelChoice, LevelSource, SessionLevels};

    #[test]
    fn next_command_overrides_connection_overrides_server() {
        let mut levels = SessionLevels::default();
        assert!(!levels.are_chosen());
        assert_eq!((levels.read(), levels.write()), ((ConsistencyLevel::Quorum, LevelSource::Default), levels.read()));
        levels.choose(LevelChoice { read: Some(ConsistencyLevel::One), write: None });
        levels.choose(LevelChoice { read: None, write: Some(ConsistencyLevel::All) });
        levels.choose_next(LevelChoice { read: Some(ConsistencyLevel::Two), write: None });
        assert_eq!(
            (levels.read(), levels.write().0),
            ((ConsistencyLevel::Two, LevelSource::Next), ConsistencyLevel::All)
        );
        levels.end_next();
        assert_eq!(levels.read(), (ConsistencyLevel::One, LevelSource::Connection));
        assert!(levels.are_chosen());
        levels.reset();
        assert_eq!(levels, SessionLevels::default());
        levels.choose_next(LevelChoice { read: None, write: Some(ConsistencyLevel::One) });
        assert!(levels.are_chosen());
        levels.end_next();
        assert!(!levels.are_chosen());
    }

    #[test]
    fn next_level_applies_to_a_whole_transaction() {
        let mut levels = SessionLevels::default();
        levels.choose_next(LevelChoice { read: Some(ConsistencyLevel::One), write: Some(ConsistencyLevel::All) });
        levels.begin_exec();
        for _ in 0..2 {
            assert_eq!(
                (levels.read(), levels.write().0),
                ((ConsistencyLevel::One, LevelSource::Next), ConsistencyLevel::All)
            );
            levels.end_next();
        }
        levels.choose_next(LevelChoice { read: None, write: Some(ConsistencyLevel::Two) });
        assert_eq!(
            (levels.read().0, levels.write().0),
            (ConsistencyLevel::One, ConsistencyLevel::Two),
            "one of its own commands"
        );
        levels.end_next();
        assert_eq!(levels.write().0, ConsistencyLevel::All);
        levels.end_exec();
        assert_eq!(levels, SessionLevels::default());
    }

    #[test]
    fn reset_restores_the_server_levels() {
        let mut levels = SessionLevels::new(ConsistencyLevel::One, ConsistencyLevel::Quorum);
        assert!(levels.are_chosen(), "they have to be looked at");
        assert_eq!(levels.read(), (ConsistencyLevel::One, LevelSource::Default));
        levels.choose(LevelChoice { read: Some(ConsistencyLevel::All), write: Some(ConsistencyLevel::All) });
        levels.reset();
        assert_eq!(levels, SessionLevels::new(ConsistencyLevel::One, ConsistencyLevel::Quorum));
        assert_eq!(levels.write(), (ConsistencyLevel::Quorum, LevelSource::Default));
    }
}
