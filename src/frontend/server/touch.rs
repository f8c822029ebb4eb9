//! Commands record which keys they use, for OBJECT IDLETIME and for cache mode.

use std::sync::atomic::Ordering;

use annulus_base::types::Args;
use annulus_kv::replica::Moment;

use crate::command::{CommandFlags, ResolvedCommand, Services};
use crate::server::pipeline::command::ExecContext;
use crate::session::Session;

impl ExecContext<'_> {
    /// Records an access to the command's keys. As in Redis, inspecting a key does not count.
    #[inline]
    pub(super) fn touch_keys(&self, ResolvedCommand { command, .. }: ResolvedCommand, args: Args<'_>) {
        if command.flags.has(CommandFlags::NO_TOUCH) || self.session.client.no_touch.load(Ordering::Relaxed) {
            return;
        }
        let touch = |index| self.services.touch(self.session, args.get(index), self.batch.now().own_ms());
        if command.has_only_first_key() {
            touch(1);
        } else {
            command.key_indexes(args).for_each(touch);
        }
    }
}

impl Services {
    /// Records an access to a key that is not among the arguments of its command.
    pub(crate) fn touch_key(&self, session: &Session, key: &[u8], now: Moment) {
        if !session.client.no_touch.load(Ordering::Relaxed) {
            self.touch(session, key, now.own_ms());
        }
    }

    fn touch(&self, session: &Session, key: &[u8], now_ms: u64) {
        let database = session.database;
        self.access_times.touch(session.client.id.0, database, key, now_ms);
        let eviction = self.coordinator.replica().eviction();
        if eviction.tracks_access() {
            eviction.touch(database, key, now_ms);
        }
    }
}
