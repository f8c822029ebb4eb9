//! How fast arcs may move beside clients: slowly at first, faster while nobody is delayed, half as fast when somebody is.
//!
//! Invariant: there is a least pace, so that a cluster that is too busy still gets the nodes that relieve it.

use crate::node::pacing::gauge::Clients;

/// After so many seconds in which nothing has moved the next move begins slowly again.
const FORGOTTEN: u32 = 10;

/// The limit of the moment.
#[derive(Default)]
pub(super) struct Pace {
    limit: u64,
    idle_seconds: u32,
}

impl Pace {
    /// The bytes for the next second, `least` or more, after so many have `moved` in the last; 0 for no limit.
    pub(super) fn limit(&mut self, clients: Clients, moved: u64, least: u64) -> u64 {
        self.idle_seconds = if moved == 0 { self.idle_seconds.saturating_add(1) } else { 0 };
        self.limit = match clients {
            Clients::Few => 0,
            _ if self.idle_seconds >= FORGOTTEN => least,
            Clients::Served => self.limit.max(moved + moved / 4).max(least),
            Clients::Delayed => (moved / 2).max(least),
        };
        self.limit
    }
}

#[cfg(test)]
mod tests {
    use super::{FORGOTTEN, Pace};
    use crate::node::pacing::gauge::Clients::{Delayed, Few, Served};

    #[test]
    fn moves_take_what_clients_leave_and_never_stand_still() {
        let mut pace = Pace::default();
        let seconds = [(Served, 0), (Served, 32), (Served, 0), (Few, 40), (Delayed, 400), (Delayed, 40), (Served, 32)];
        assert_eq!(seconds.map(|(clients, moved)| pace.limit(clients, moved, 32)), [32, 40, 40, 0, 200, 32, 40]);
        assert_eq!((0..FORGOTTEN).map(|_| pace.limit(Served, 0, 32)).min(), Some(32));
    }
}
