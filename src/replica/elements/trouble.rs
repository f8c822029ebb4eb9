//! Why an operation on elements did nothing.

use crate::collection::Unreadable;
use crate::replica::Failure;
use crate::storage;

/// Why an operation did nothing.
pub(in crate::replica) enum Trouble {
    /// Something has to be fetched first.
    Cold,
    Failed(Failure),
}

impl Trouble {
    /// Why nothing was done by somebody who cannot fetch anything.
    pub(in crate::replica) fn into_failure(self) -> Failure {
        match self {
            Trouble::Cold => Failure::Moved,
            Trouble::Failed(failure) => failure,
        }
    }
}

impl From<Failure> for Trouble {
    fn from(failure: Failure) -> Self {
        Trouble::Failed(failure)
    }
}

impl From<storage::Error> for Trouble {
    fn from(error: storage::Error) -> Self {
        Trouble::Failed(error.into())
    }
}

impl From<Unreadable> for Trouble {
    fn from(unreadable: Unreadable) -> Self {
        Trouble::Failed(unreadable.into())
    }
}

impl From<Unreadable> for Failure {
    fn from(_: Unreadable) -> Self {
        Failure::Refused("the stored value cannot be read".into())
    }
}
