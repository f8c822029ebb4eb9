//! Keyspace notifications, and the invalidations of client-side caching.
//!
//! Both come from the [change feeds](annulus_kv::replica::ChangeFeed) of all members, this node's included, which a node
//! polls while its clients need them.
//!
//! - `record` and `names` derive a command's events, on the node that runs it.
//! - `inbox` and `order` process the items that arrive, and `poll` fetches them.

mod classes;
mod inbox;
mod names;
mod order;
mod poll;
mod record;
mod setting;

pub use classes::EventClasses;
pub use inbox::FeedInbox;
pub use poll::{answer_feed_request, follow_feeds};
pub(in crate::command) use record::DEFERRED_EVENTS;
pub(crate) use record::FinishedCommand;
pub(in crate::command) use setting::finish_config_set;
