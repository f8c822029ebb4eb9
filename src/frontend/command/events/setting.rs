//! `CONFIG SET notify-keyspace-events`, which applies to the whole cluster: applications such as Spring Session send it
//! to one node and then expect the events of all keys.

use std::sync::Arc;

use crate::command::arguments::is_word;
use crate::command::context::{FinishContext, FinishResult};
use crate::command::error::Result;

const NAME: &str = "notify-keyspace-events";

/// Finishes `CONFIG SET`. `set_here` makes its changes on this node.
pub(in crate::command) fn finish_config_set(
    finishing: &mut FinishContext<'_>,
    set_here: impl FnOnce() -> Result<()>,
) -> FinishResult {
    if finishing.phase > 0 {
        return finishing.ok();
    }
    let (services, args) = (finishing.services, finishing.args);
    let is_named = (2..args.count()).step_by(2).any(|index| is_word(args.get(index), NAME));
    let before = services.admin.tunables().event_classes();
    if let Err(error) = set_here() {
        return finishing.fail(&error);
    }
    if !is_named || services.coordinator.is_standalone() {
        return finishing.ok();
    }
    let classes = services.admin.tunables().event_classes();
    let stored = services.admin.cluster_settings().into_iter().find(|(name, _)| name == NAME);
    // Every instance of an application may send the same value when it starts.
    if classes == before && stored.unwrap_or_default().1 == classes.to_string() {
        return finishing.ok();
    }
    let (admin, change) = (Arc::clone(&services.admin), (NAME.to_owned(), Some(classes.to_string())));
    finishing.batch.wait_for(Box::pin(async move {
        // A client that reads the setting before it tries again must not find it set.
        let undo = |_: &_| drop(admin.set_settings(&[(NAME, &before.to_string())]));
        admin.change_cluster_settings(vec![change]).await.inspect_err(undo)
    }));
    FinishResult::More
}
