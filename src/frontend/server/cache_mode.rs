//! What commands do for cache mode: they record which keys they use.

use std::sync::atomic::Ordering;

use annulus_base::types::Args;

use crate::command::{CommandFlags, ResolvedCommand};
use crate::server::pipeline::command::ExecContext;

impl ExecContext<'_> {
    /// Records an access to the command's keys. As in Redis, inspecting a key does not count.
    #[inline(never)]
    pub(super) fn touch_keys(&self, resolved: ResolvedCommand, args: Args<'_>) {
        let inspects = resolved.command.flags.has(CommandFlags::NO_TOUCH);
        if inspects || self.session.client.no_touch.load(Ordering::Relaxed) {
            return;
        }
        let eviction = self.services.coordinator.replica().eviction();
        let now_ms = self.batch.now().own_ms();
        for index in resolved.command.key_indexes(args) {
            eviction.touch(self.session.database, args.get(index), now_ms);
        }
    }
}
