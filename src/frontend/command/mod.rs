//! The command table and the implementation of every command, with one file per family and one directory per data type
//! or topic.
//!
//! A command is data ([`Command`]): name, syntax, arity, flags, key positions, a `plan` and a `finish`. `plan` turns
//! the arguments into operations of the batch, and the coordinator executes the batch. `finish` turns the outcomes into
//! the reply, or plans more operations and is called again ([`FinishResult::More`]). An error from `plan` becomes the
//! reply, in order.
//!
//! Routing, arity checks, `COMMAND` and key extraction all derive from the table; no other list of commands exists.
//!
//! Invariant: `plan` and `finish` never block or wait; anything slow is an operation.

mod acl;
mod admin;
mod arguments;
mod backup;
mod blocking;
mod bloom;
mod build;
mod cluster;
mod collections;
mod connection;
mod context;
mod error;
mod events;
mod family;
mod functions;
mod geo;
mod hashes;
mod help;
mod hyperloglog;
mod inert;
mod json;
mod keys;
mod limits;
mod lists;
mod lookup;
mod map;
mod modules;
mod pubsub;
pub mod rdb;
mod replication;
mod role;
mod sentinel;
mod server;
mod sets;
mod sorted;
mod sources;
mod streamed;
mod streams;
mod strings;
mod syntax;
mod table;
mod token;
mod uploads;

pub use acl::{AclFileError, BUILT_IN_DEFAULT, UserSettings, Users};
pub(crate) use acl::{DenialContext, DenialSource};
pub use admin::{Admin, ClusterSettingChange, RefusedReason, Setting, SettingDrift, SettingRefused, Tunables};
pub(crate) use blocking::{BlockingSpec, OwnedArgs};
pub use bloom::layout::{MARKER as FILTER_MARKER, VALKEY_MARKER as VALKEY_FILTER_MARKER};
pub use cluster::diagnostics::SummaryCache;
pub(crate) use cluster::ring::rebalance_lines;
pub use connection::pause::ClusterPause;
pub(crate) use connection::protocol_after_hello;
pub use connection::shared_scripts::SharedScripts;
pub use context::Services;
pub(crate) use context::{FinishContext, FinishResult, PlanContext};
pub(crate) use error::CommandError;
pub(crate) use error::EXEC_ABORT_PREFIX;
pub(crate) use events::FinishedCommand;
pub use events::{EventClasses, FeedInbox, answer_feed_request, follow_feeds};
pub use functions::Libraries;
pub(crate) use functions::{Catalog, Library, LibraryDraft, USE_LIBRARIES, resolve_in_txn};
pub(crate) use json::copies::DocumentRead;
pub use keys::dump::payload;
pub use keys::dump::pieces::encode_piece;
pub use keys::encoding::EncodingLimits;
pub use keys::idle::AccessTimes;
pub(crate) use keys::idle::answer_idle_query;
pub(crate) use keys::wait::WaitSpec;
pub(crate) use limits::{REPLY_FULL, SCRIPT_CACHE_FULL};
pub(crate) use lookup::ResolvedCommand;
pub use lookup::{new_stats, resolve};
pub(crate) use modules::reply_modules;
pub use pubsub::PendingMessages;
pub(crate) use pubsub::{answer_pubsub_query, fetch_subscribers, publish_deferred, subscription_kind, take_messages};
pub(crate) use role::CommandRole;
pub use sentinel::Sentinel;
pub(crate) use sentinel::is_sentinel_command;
pub(crate) use server::latency::LatencyEvent;
pub use server::latency::LatencyMonitor;
pub use server::redis_settings::{CACHE_MODE_SETTINGS, RedisSetting, START_CACHE_MODE};
pub(crate) use server::slowlog::SlowBatch;
pub use server::slowlog::SlowLog;
pub(crate) use streamed::StreamedReply;
pub(crate) use streamed::remote::FIRST_PAGE_TIMEOUT;
pub(crate) use streams::ids::asks_for_new_entries;
pub(crate) use streams::probe::{GroupReader, LAST_ID_PROBE, POLL_IS_DUE, resolve_internal};
pub(crate) use table::{Command, CommandFlags, CommandGroup, FinishFn, KeyRange, PlanFn};
pub use token::TokenSigner;
pub(crate) use uploads::{is_string_next, may_upload_next};
