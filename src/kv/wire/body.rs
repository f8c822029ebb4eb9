//! The body of an encoded message. A large one is shared between the send queues of its recipients instead of copied.

use std::ops::Deref;

use bytes::Bytes;

use crate::thresholds::Threshold;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Body {
    /// Sharing would cost an allocation.
    Small(Vec<u8>),
    /// With whether later messages may overtake it.
    Large(Bytes, Order),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    Kept,
    Any,
}

impl Body {
    /// Sets whether later messages may overtake it. Only a large body is ever overtaken.
    pub(super) fn with_order(self, order: Order) -> Body {
        if let Body::Large(bytes, _) = self { Body::Large(bytes, order) } else { self }
    }

    /// Makes it a large body that keeps `guard`, unless it fits into a fragment.
    pub(super) fn with_guard(self, guard: impl Send + 'static) -> Body {
        if self.len() <= Threshold::FragmentBytes.get() {
            return self;
        }
        Body::Large(Bytes::from_owner(GuardedBody { body: self, _guard: guard }), Order::Any)
    }
}

/// A body, and something that is dropped together with it.
struct GuardedBody<T> {
    body: Body,
    _guard: T,
}

impl<T> AsRef<[u8]> for GuardedBody<T> {
    fn as_ref(&self) -> &[u8] {
        &self.body
    }
}

impl From<Vec<u8>> for Body {
    #[inline]
    fn from(bytes: Vec<u8>) -> Self {
        if bytes.len() > Threshold::LargeBodyBytes.get() {
            Body::Large(bytes.into(), Order::Any)
        } else {
            Body::Small(bytes)
        }
    }
}

impl Deref for Body {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            Body::Small(bytes) => bytes,
            Body::Large(bytes, _) => bytes,
        }
    }
}
