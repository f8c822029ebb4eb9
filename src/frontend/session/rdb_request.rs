//! What a connection has asked for with REPLCONF.

/// What the RDB file of SYNC contains.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RdbContents {
    /// The function libraries and all keys.
    #[default]
    All,
    Libraries,
    Nothing,
}

/// The options of a connection's SYNC.
#[derive(Clone, Copy, Debug, Default)]
pub struct RdbRequest {
    /// Whether the file may end with a mark, instead of starting with its length.
    pub accepts_mark: bool,
    /// Whether the client expects no replication stream after the file.
    pub is_file_only: bool,
    pub contents: RdbContents,
}

impl RdbRequest {
    pub(crate) fn can_be_served(self) -> bool {
        self.accepts_mark && self.is_file_only
    }
}
