//! Consistency levels: how many replicas must respond before a client gets its reply.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;

use annulus_base::types::NodeNumber;

/// How many replicas must answer a read, or store a write, before the client gets its reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ConsistencyLevel {
    /// One replica in any data centre.
    One,
    /// Two replicas.
    Two,
    /// Three replicas.
    Three,
    /// One replica in the coordinator's data centre.
    LocalOne,
    /// This many replicas; never zero.
    Number(u8),
    /// A majority of all replicas.
    Quorum,
    /// A majority of the replicas in the coordinator's data centre.
    LocalQuorum,
    /// [`ConsistencyLevel::LocalOne`] for a command forwarded by the given node, whose data centre counts as local.
    LocalOneOf(NodeNumber),
    /// [`ConsistencyLevel::LocalQuorum`] for a command forwarded by the given node.
    LocalQuorumOf(NodeNumber),
    /// A majority of the replicas in each data centre.
    EachQuorum,
    /// All replicas.
    All,
}

/// An error from parsing a consistency level.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LevelError {
    /// The level is recognised but not implemented.
    #[error("level {0} is not supported yet")]
    Unsupported(&'static str),
    /// The number is not between 1 and 255.
    #[error("a numeric level must be from 1 to 255")]
    Number,
    /// The text is not a level.
    #[error("unknown level '{0}': expected {names}, or a number of replicas", names = ConsistencyLevel::names())]
    Unknown(String),
}

/// Maximum number of characters of an unknown level that the error quotes.
const QUOTED_CHARS: usize = 32;

impl ConsistencyLevel {
    /// The named levels, from weakest to strongest.
    pub const NAMED: [ConsistencyLevel; 8] = [
        ConsistencyLevel::One,
        ConsistencyLevel::LocalOne,
        ConsistencyLevel::Two,
        ConsistencyLevel::Three,
        ConsistencyLevel::LocalQuorum,
        ConsistencyLevel::Quorum,
        ConsistencyLevel::EachQuorum,
        ConsistencyLevel::All,
    ];

    /// Whether a write at this level first queries a majority for their contexts. That makes it linearizable together
    /// with reads at such a level. Other writes take one round.
    #[must_use]
    pub fn has_query(self) -> bool {
        use ConsistencyLevel::{All, EachQuorum, LocalQuorum, LocalQuorumOf, Quorum};
        matches!(self, Quorum | LocalQuorum | LocalQuorumOf(_) | EachQuorum | All)
    }

    /// Whether this level is `QUORUM` or stronger, and so involves more than the local data centre.
    #[must_use]
    pub fn is_global_quorum(self) -> bool {
        matches!(self, ConsistencyLevel::Quorum | ConsistencyLevel::EachQuorum | ConsistencyLevel::All)
    }

    /// The level to use when `node` forwards a client's command: local levels refer to the data centre of `node`.
    #[must_use]
    pub fn for_client_of(self, node: NodeNumber) -> ConsistencyLevel {
        match self {
            ConsistencyLevel::LocalOne => ConsistencyLevel::LocalOneOf(node),
            ConsistencyLevel::LocalQuorum => ConsistencyLevel::LocalQuorumOf(node),
            level => level,
        }
    }

    /// The node whose data centre counts as local, if that is not the coordinator.
    #[must_use]
    pub(crate) fn client_node(self) -> Option<NodeNumber> {
        match self {
            ConsistencyLevel::LocalOneOf(node) | ConsistencyLevel::LocalQuorumOf(node) => Some(node),
            _ => None,
        }
    }

    /// The number of replicas required, if it is independent of the replication factor.
    #[must_use]
    pub fn number(self) -> Option<usize> {
        match self {
            ConsistencyLevel::One => Some(1),
            ConsistencyLevel::Two => Some(2),
            ConsistencyLevel::Three => Some(3),
            ConsistencyLevel::Number(number) => Some(usize::from(number)),
            _ => None,
        }
    }

    /// The level as a client writes it.
    #[must_use]
    pub fn text(self) -> Cow<'static, str> {
        match self {
            ConsistencyLevel::Number(number) => number.to_string().into(),
            level => level.name().into(),
        }
    }

    /// The level's name; empty for a number.
    fn name(self) -> &'static str {
        match self {
            ConsistencyLevel::One => "ONE",
            ConsistencyLevel::Two => "TWO",
            ConsistencyLevel::Three => "THREE",
            ConsistencyLevel::LocalOne | ConsistencyLevel::LocalOneOf(_) => "LOCAL_ONE",
            ConsistencyLevel::Number(_) => "",
            ConsistencyLevel::Quorum => "QUORUM",
            ConsistencyLevel::LocalQuorum | ConsistencyLevel::LocalQuorumOf(_) => "LOCAL_QUORUM",
            ConsistencyLevel::EachQuorum => "EACH_QUORUM",
            ConsistencyLevel::All => "ALL",
        }
    }

    fn names() -> String {
        ConsistencyLevel::NAMED.map(ConsistencyLevel::name).join(", ")
    }
}

impl fmt::Display for ConsistencyLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text())
    }
}

impl FromStr for ConsistencyLevel {
    type Err = LevelError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if let Some(level) = ConsistencyLevel::NAMED.into_iter().find(|level| level.name().eq_ignore_ascii_case(text)) {
            return Ok(level);
        }
        // Cassandra users ask for SERIAL to get the guarantee that QUORUM gives here.
        if text.eq_ignore_ascii_case("SERIAL") {
            return Ok(ConsistencyLevel::Quorum);
        }
        if text.eq_ignore_ascii_case("ANY") {
            return Err(LevelError::Unsupported("ANY"));
        }
        if !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit()) {
            let number = text.parse().ok().filter(|number| *number > 0);
            return number.map(ConsistencyLevel::Number).ok_or(LevelError::Number);
        }
        Err(LevelError::Unknown(text.chars().take(QUOTED_CHARS).collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::{ConsistencyLevel, LevelError};

    #[test]
    fn levels_parse_case_insensitively() {
        for level in
            ConsistencyLevel::NAMED.into_iter().chain([ConsistencyLevel::Number(1), ConsistencyLevel::Number(255)])
        {
            let text = level.to_string();
            assert_eq!((text.parse(), text.to_lowercase().parse()), (Ok(level), Ok(level)));
        }
        assert_eq!("serial".parse(), Ok(ConsistencyLevel::Quorum));
        for (text, error) in [
            ("Any", LevelError::Unsupported("ANY")),
            ("0", LevelError::Number),
            ("256", LevelError::Number),
            ("-1", LevelError::Unknown("-1".into())),
            ("+1", LevelError::Unknown("+1".into())),
            ("", LevelError::Unknown(String::new())),
        ] {
            assert_eq!(text.parse::<ConsistencyLevel>(), Err(error), "{text}");
        }
        let unknown = "x".repeat(100).parse::<ConsistencyLevel>().expect_err("no level").to_string();
        let names = "ONE, LOCAL_ONE, TWO, THREE, LOCAL_QUORUM, QUORUM, EACH_QUORUM, ALL";
        assert_eq!(unknown, format!("unknown level '{}': expected {names}, or a number of replicas", "x".repeat(32)));
        assert_eq!(LevelError::Unsupported("ANY").to_string(), "level ANY is not supported yet");
    }
}
