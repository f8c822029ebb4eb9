//! The node's time source: the system clock on a standalone node, and the median of all members' clocks in a cluster.
//!
//! There are two times. The *wall clock* is set by operators and time servers, and is the time that clients send and
//! receive. The node's *own time* is used for dots and stored expiries. It advances evenly when the wall clock is
//! stepped and slews slowly towards it ([`ClockSlew`]), so that neither TTLs nor the order of writes depend on clock
//! steps.
//!
//! A standalone node detects a step by comparing the wall clock with the monotonic clock on every read. A step between
//! two incarnations is detected only if the clock is behind the last reading saved by `file.rs`.
//!
//! A cluster member's time is *confirmed* once it has read a majority of the clocks. From then on its wall clock is
//! their median (see [`annulus_model::membership::PeerClocks`]), extrapolated with the monotonic clock, so its system clock no
//! longer matters. It adopts the other members' own time at first, and again whenever the two diverge, such as after a
//! suspend. The nodes therefore agree on the time whether their clocks are stepped one by one or all at once. Until its
//! time is confirmed, a member uses its system clock like a standalone node.
//!
//! Invariant: a [`Moment`] carries the slew that belongs to its wall time, so a step during a command does not affect
//! that command.
//!
//! Lock order: the only mutex is innermost, and reading the time does not take it unless the clock was stepped.

pub(crate) mod file;
mod micros;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use annulus_base::types::Lsn;
use annulus_env::{Clock, Disk};
use annulus_model::causality::{ClockSlew, Hlc, RecordView, Time};
use annulus_model::membership::ClockEstimate;
use arc_swap::ArcSwap;
use parking_lot::Mutex;

use crate::clock::file::{ClockFile, ClockSample, SavedClock};

/// Maximum drift between the wall and monotonic clocks, between two reads, that does not count as a step.
const TOLERANCE_MS: u64 = 5;
/// The step tolerance for the median of the members' clocks, which are read over the network.
const MEDIAN_TOLERANCE_MS: u64 = 20;
/// The precision with which the length of a suspend is known.
const SLEEP_TOLERANCE_MS: u64 = 2000;
/// The two clocks are read one after the other, and read again if the gap exceeds this.
const MAX_READING_GAP: Duration = Duration::from_millis(1);
/// Maximum attempts to read both clocks. On a machine that busy, the gap is small compared with other delays.
const MAX_READINGS: usize = 16;
/// Smaller differences are not reported.
const REPORT_THRESHOLD_MS: u64 = 1000;
/// A cluster member does not save smaller differences for its next incarnation.
const SAVE_THRESHOLD_MS: u64 = 100;

/// A point in time: the wall clock, with the slew that converts it to own time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Moment {
    /// The wall clock, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
    /// The mapping between the wall clock and own time.
    pub slew: ClockSlew,
    /// Whether it is the time of a transaction, which stands still. Otherwise expiry follows the hybrid clock.
    is_fixed: bool,
    /// How far it lay in the future when it was chosen.
    lead_ms: u32,
}

impl From<u64> for Moment {
    fn from(wall_ms: u64) -> Self {
        Moment::new(wall_ms, ClockSlew::default())
    }
}

impl Moment {
    #[inline]
    fn new(wall_ms: u64, slew: ClockSlew) -> Moment {
        Moment { wall_ms, slew, is_fixed: false, lead_ms: 0 }
    }

    /// Whether this is the time of a transaction.
    pub(crate) fn is_fixed(self) -> bool {
        self.is_fixed
    }

    /// Returns this moment as one that stands still.
    pub(crate) fn fixed(self) -> Moment {
        Moment { is_fixed: true, ..self }
    }

    /// Returns the moment that lies `lead_ms` after this one, which is the present.
    pub(crate) fn ahead_by(self, lead_ms: u32) -> Moment {
        Moment { lead_ms, ..self.at_own(self.own_ms() + u64::from(lead_ms)) }
    }

    /// Returns the own time at which this moment was chosen.
    #[inline]
    pub(crate) fn chosen_ms(self) -> u64 {
        self.own_ms().saturating_sub(self.lead_ms.into())
    }

    /// Returns this moment in own time, in which expiries are stored.
    #[inline]
    #[must_use]
    pub fn own_ms(self) -> u64 {
        self.slew.to_node_ms(self.wall_ms)
    }

    /// Returns the moment at which the own time is `own_ms`.
    #[must_use]
    pub(crate) fn at_own(self, own_ms: u64) -> Moment {
        Moment { wall_ms: self.slew.to_wall_ms(own_ms), ..self }
    }
}

/// A mode in [`TimeSource::offset_or_mode`]: both times equal the system's wall clock.
const SYSTEM_CLOCK: u64 = u64::MAX;
/// A mode: the system's wall clock was stepped, and the own time differs from it.
const SYSTEM_SLEWING: u64 = u64::MAX - 1;
/// A mode: the median was stepped, and the own time differs from it.
const MEDIAN_SLEWING: u64 = u64::MAX - 2;

/// The node's source of wall clock time and own time.
pub struct TimeSource {
    clock: Arc<dyn Clock>,
    /// The system's wall clock minus the monotonic clock, in milliseconds.
    wall_offset_ms: AtomicU64,
    /// The offset of both times from the monotonic clock, or one of the mode constants.
    offset_or_mode: AtomicU64,
    /// The wall clock's offset from the monotonic clock, and its slew, in the mode [`MEDIAN_SLEWING`].
    median_slew: ArcSwap<(u64, ClockSlew)>,
    state: Mutex<ClockState>,
}

struct ClockState {
    slew: ClockSlew,
    /// The slew and last wall clock reading saved by the previous incarnation.
    saved: (ClockSlew, u64),
    asleep: Duration,
    /// Total suspend time detected since startup.
    slept_ms: u64,
    /// The median of the clocks minus the monotonic clock, once the time is confirmed.
    median_ms: Option<u64>,
    /// Whether the slew has changed since the last [`TimeSource::take_changed_slew`].
    slew_changed: bool,
}

impl TimeSource {
    /// Creates a timekeeper that follows the system clock, without saved state.
    #[must_use]
    pub fn fresh(clock: Arc<dyn Clock>) -> Self {
        TimeSource::new(clock, ClockSlew::default(), 0)
    }

    /// Resumes from the state of an earlier incarnation, whose last wall clock reading was `seen_ms`.
    pub(crate) fn new(clock: Arc<dyn Clock>, slew: ClockSlew, seen_ms: u64) -> Self {
        let (wall_ms, monotonic_ms) = read_clocks(&*clock);
        let asleep = clock.asleep();
        let next = slew_after_restart(slew, seen_ms, wall_ms);
        if next != slew {
            warn_clock_step(wall_ms, seen_ms, "since this node last ran");
        }
        TimeSource {
            clock,
            wall_offset_ms: AtomicU64::new(wall_ms.wrapping_sub(monotonic_ms)),
            offset_or_mode: AtomicU64::new(if next == ClockSlew::default() { SYSTEM_CLOCK } else { SYSTEM_SLEWING }),
            median_slew: ArcSwap::default(),
            state: Mutex::new(ClockState {
                slew: next,
                saved: (slew, seen_ms),
                asleep,
                slept_ms: 0,
                median_ms: None,
                slew_changed: next != slew,
            }),
        }
    }

    /// Returns the current time, given a recent reading of the monotonic clock.
    #[inline]
    fn at(&self, monotonic: Duration) -> Moment {
        let wall_ms = self.clock.wall_ms();
        let monotonic_ms = monotonic.as_millis() as u64;
        // Acquire: a thread that sees the offset after a step also sees that the two times differ.
        let offset_ms = self.wall_offset_ms.load(Ordering::Acquire);
        let drift = wall_ms.wrapping_sub(monotonic_ms).wrapping_sub(offset_ms);
        if drift.wrapping_add(TOLERANCE_MS) > 2 * TOLERANCE_MS {
            return self.resync();
        }
        match self.offset_or_mode.load(Ordering::Acquire) {
            SYSTEM_CLOCK => Moment::from(wall_ms),
            SYSTEM_SLEWING => self.resync(),
            pace => self.extrapolate(pace, monotonic_ms),
        }
    }

    /// Returns the current time.
    #[must_use]
    pub(crate) fn now(&self) -> Moment {
        self.at(self.clock.monotonic())
    }

    /// Returns the own time for messages, from the monotonic clock alone where possible.
    #[inline]
    pub(crate) fn own_ms(&self) -> u64 {
        match self.offset_or_mode.load(Ordering::Acquire) {
            SYSTEM_CLOCK | SYSTEM_SLEWING => self.now().own_ms(),
            pace => self.extrapolate(pace, self.clock.monotonic().as_millis() as u64).own_ms(),
        }
    }

    #[inline]
    fn extrapolate(&self, pace: u64, monotonic_ms: u64) -> Moment {
        if pace == MEDIAN_SLEWING {
            let uneven = self.median_slew.load();
            return Moment::new(monotonic_ms.wrapping_add(uneven.0), uneven.1);
        }
        Moment::from(monotonic_ms.wrapping_add(pace))
    }

    /// Whether the own time may differ from the wall clock.
    #[inline]
    fn is_slewing(&self) -> bool {
        matches!(self.offset_or_mode.load(Ordering::Relaxed), SYSTEM_SLEWING | MEDIAN_SLEWING)
    }

    /// Returns the raw system clock, even if it is wrong.
    #[must_use]
    pub(crate) fn system_time_ms(&self) -> u64 {
        self.clock.wall_ms()
    }

    /// Returns monotonic time that includes suspends. It is the time base of [`TimeSource::apply_median`].
    #[must_use]
    pub(crate) fn uptime(&self) -> Duration {
        // Reading the time detects a suspend.
        let _ = self.now();
        let slept = Duration::from_millis(self.state.lock().slept_ms);
        self.clock.monotonic() + slept
    }

    /// Returns the own time if a majority of the clocks has confirmed it.
    #[must_use]
    pub fn confirmed_ms(&self) -> Option<u64> {
        let now = self.now();
        self.state.lock().median_ms.map(|_| now.own_ms())
    }

    /// Returns how far the own time is ahead of the wall clock.
    fn ahead_ms(&self) -> i64 {
        let now = self.now();
        now.slew.ahead_ms(now.wall_ms)
    }

    /// Returns the slew if it has changed since the last call.
    fn take_changed_slew(&self) -> Option<ClockSlew> {
        let mut state = self.state.lock();
        std::mem::take(&mut state.slew_changed).then_some(state.slew)
    }

    /// Adopts the time that a majority of the clocks reported when [`TimeSource::uptime`] was `at`.
    pub(crate) fn apply_median(&self, median: &ClockEstimate, at: Duration) {
        let mut state = self.state.lock();
        let monotonic_ms = self.clock.monotonic().as_millis() as u64;
        // Extrapolates a time from `at` to now.
        let passed_ms = (monotonic_ms + state.slept_ms).saturating_sub(at.as_millis() as u64);
        let now = |then_ms: u64| then_ms.saturating_add(passed_ms);
        let wall_ms = now(median.wall_ms);
        let time_ms = median.time_ms.map(now);
        let Some(median_ms) = state.median_ms else {
            let (slew, seen_ms) = state.saved;
            let own_ms = time_ms.unwrap_or_else(|| slew_after_restart(slew, seen_ms, wall_ms).to_node_ms(wall_ms));
            return self.set(&mut state, monotonic_ms, wall_ms, own_ms);
        };
        let known_ms = monotonic_ms.wrapping_add(median_ms);
        let own_ms = state.slew.to_node_ms(known_ms);
        let was_stepped = wall_ms.abs_diff(known_ms) > MEDIAN_TOLERANCE_MS;
        let diverged = time_ms.filter(|time_ms| time_ms.abs_diff(own_ms) > MEDIAN_TOLERANCE_MS);
        if was_stepped && wall_ms.abs_diff(known_ms) >= REPORT_THRESHOLD_MS {
            warn_clock_step(wall_ms, known_ms, "on most nodes while they were running");
        }
        if let Some(time_ms) = diverged.filter(|time_ms| time_ms.abs_diff(own_ms) >= REPORT_THRESHOLD_MS) {
            let by_ms = time_ms.wrapping_sub(own_ms) as i64;
            tracing::warn!(
                by_ms,
                "this node's time has drifted, for example after a suspend; resynchronized with the cluster"
            );
        }
        let has_ended = state.slew != ClockSlew::default() && state.slew.ahead_ms(known_ms) == 0;
        if was_stepped || diverged.is_some() || has_ended {
            let wall_ms = if was_stepped { wall_ms } else { known_ms };
            self.set(&mut state, monotonic_ms, wall_ms, diverged.unwrap_or(own_ms));
        }
    }

    /// Sets both times on a member whose time is confirmed.
    fn set(&self, state: &mut ClockState, monotonic_ms: u64, wall_ms: u64, own_ms: u64) {
        let before = state.slew;
        let median_ms = wall_ms.wrapping_sub(monotonic_ms);
        state.slew = if wall_ms == own_ms { ClockSlew::default() } else { ClockSlew::new(wall_ms, own_ms) };
        state.median_ms = Some(median_ms);
        state.slew_changed |=
            [before, state.slew].iter().any(|slew| slew.ahead_ms(wall_ms).unsigned_abs() >= SAVE_THRESHOLD_MS);
        if state.slew == ClockSlew::default() {
            self.offset_or_mode.store(median_ms, Ordering::Release);
        } else {
            self.median_slew.store(Arc::new((median_ms, state.slew)));
            self.offset_or_mode.store(MEDIAN_SLEWING, Ordering::Release);
        }
    }

    /// Reads both clocks again and records a step, if there was one.
    #[cold]
    fn resync(&self) -> Moment {
        let mut state = self.state.lock();
        let (wall_ms, monotonic_ms) = read_clocks(&*self.clock);
        let mut expected_ms = self.wall_offset_ms.load(Ordering::Relaxed).wrapping_add(monotonic_ms);
        if wall_ms.abs_diff(expected_ms) > TOLERANCE_MS {
            expected_ms = expected_ms.wrapping_add(self.detect_suspend(&mut state, wall_ms.wrapping_sub(expected_ms)));
        }
        self.wall_offset_ms.store(wall_ms.wrapping_sub(monotonic_ms), Ordering::Release);
        if let Some(median_ms) = state.median_ms {
            let wall_ms = monotonic_ms.wrapping_add(median_ms);
            return Moment::new(wall_ms, state.slew);
        }
        if wall_ms.abs_diff(expected_ms) > TOLERANCE_MS {
            state.slew = ClockSlew::new(wall_ms, state.slew.to_node_ms(expected_ms));
            state.slew_changed = true;
            warn_clock_step(wall_ms, expected_ms, "while this node was running");
        }
        if state.slew != ClockSlew::default() && state.slew.ahead_ms(wall_ms) == 0 {
            (state.slew, state.slew_changed) = (ClockSlew::default(), true);
        }
        self.offset_or_mode
            .store(if state.slew == ClockSlew::default() { SYSTEM_CLOCK } else { SYSTEM_SLEWING }, Ordering::Release);
        Moment::new(wall_ms, state.slew)
    }

    /// Returns how long the machine was suspended since the last read, given that its wall clock is `ahead_ms` ahead of
    /// the expected time. The monotonic clock stops during a suspend, but TTLs do not.
    fn detect_suspend(&self, state: &mut ClockState, ahead_ms: u64) -> u64 {
        let asleep = self.clock.asleep();
        let reported_ms = asleep.saturating_sub(std::mem::replace(&mut state.asleep, asleep)).as_millis() as u64;
        if reported_ms == 0 {
            return 0;
        }
        let slept_ms = if ahead_ms.abs_diff(reported_ms) <= SLEEP_TOLERANCE_MS { ahead_ms } else { reported_ms };
        state.slept_ms += slept_ms;
        if let Some(median_ms) = state.median_ms {
            let monotonic_ms = self.clock.monotonic().as_millis() as u64;
            let wall_ms = monotonic_ms.wrapping_add(median_ms).wrapping_add(slept_ms);
            let own_ms = state.slew.to_node_ms(wall_ms);
            self.set(state, monotonic_ms, wall_ms, own_ms);
        }
        slept_ms
    }
}

/// The wall clock that commands use, for code that only displays times.
impl Clock for TimeSource {
    fn wall_ms(&self) -> u64 {
        match self.offset_or_mode.load(Ordering::Acquire) {
            SYSTEM_CLOCK | SYSTEM_SLEWING => self.clock.wall_ms(),
            pace => self.extrapolate(pace, self.clock.monotonic().as_millis() as u64).wall_ms,
        }
    }

    fn monotonic(&self) -> Duration {
        self.clock.monotonic()
    }

    fn asleep(&self) -> Duration {
        self.clock.asleep()
    }

    fn block_for(&self, length: Duration) -> bool {
        self.clock.block_for(length)
    }
}

/// The own time as a clock, for measuring ages across steps of the wall clock.
pub struct OwnTime(pub Arc<TimeSource>);

impl Clock for OwnTime {
    fn wall_ms(&self) -> u64 {
        self.0.own_ms()
    }

    fn monotonic(&self) -> Duration {
        self.0.monotonic()
    }

    fn asleep(&self) -> Duration {
        self.0.asleep()
    }
}

/// The node's time: the [`TimeSource`], the hybrid logical clock that dots are drawn from, and the clock file.
pub struct NodeClock {
    hlc: Arc<Hlc>,
    time_source: Arc<TimeSource>,
    clock_file: Mutex<ClockFile>,
    // A standalone node trusts its own clock.
    is_standalone: AtomicBool,
    // The last microsecond of own time that TIME has returned.
    last_us: AtomicU64,
}

/// Upper bounds on the timestamps that earlier runs of this node have stored.
pub(crate) struct StartBounds {
    /// The bound that relies on this machine's clock.
    pub(crate) now: Time,
    /// The bound that relies on the clock file, if there is one.
    pub(crate) noted: Time,
}

/// While writes are arriving, the saved clock state is at most this old at a power loss.
const CLOCK_SAVE_MAX_LAG: Duration = Duration::from_secs(60);

impl NodeClock {
    /// Resumes from the clock file in `dir`. `hlc_floor` is the lower bound on new timestamps that the ledger stores.
    pub(crate) fn open(
        machine: Arc<dyn Clock>,
        hlc: Arc<Hlc>,
        hlc_floor: Time,
        disk: &Arc<dyn Disk>,
        dir: &Path,
    ) -> (NodeClock, StartBounds) {
        // No new dot may be below a fence or a flush time, whatever the clock's initial value.
        hlc.raise_floor(hlc_floor);
        let (clock_file, found) = ClockFile::open(disk, dir);
        let seen_ms = hlc_floor.wall_ms();
        let SavedClock { slew, seen_ms, greatest } = found.unwrap_or(SavedClock { seen_ms, ..SavedClock::default() });
        // Earlier incarnations may have written to any partition at any time up to now.
        let now = hlc.reading(machine.wall_ms()).max(greatest);
        let noted = if greatest == Time::ZERO {
            now
        } else {
            greatest.max(now.min(Time::bound(greatest.wall_ms(), CLOCK_SAVE_MAX_LAG)))
        };
        let time_source = Arc::new(TimeSource::new(machine, slew, seen_ms));
        let clock = NodeClock {
            hlc,
            time_source,
            clock_file: Mutex::new(clock_file),
            is_standalone: AtomicBool::new(true),
            last_us: AtomicU64::new(0),
        };
        (clock, StartBounds { now, noted })
    }

    /// From now on the node has to agree on the time with others.
    pub(crate) fn join_cluster(&self) {
        self.is_standalone.store(false, Ordering::Relaxed);
    }

    /// The hybrid logical clock.
    #[inline]
    pub(crate) fn hlc(&self) -> &Hlc {
        &self.hlc
    }

    /// The machine's monotonic clock.
    pub(crate) fn monotonic(&self) -> Duration {
        self.time_source.monotonic()
    }

    /// Prevents the hybrid clock from being advanced more than `max_skew` beyond the current time.
    pub(crate) fn set_max_skew(&self, max_skew: Duration) {
        self.hlc.set_max_skew(max_skew);
    }

    /// Returns the node's time source.
    #[must_use]
    pub fn time_source(&self) -> &Arc<TimeSource> {
        &self.time_source
    }

    /// Returns the current time for commands, given a recent reading of the monotonic clock.
    #[inline]
    #[must_use]
    pub fn now_at(&self, monotonic: Duration) -> Moment {
        self.time_source.at(monotonic)
    }

    /// Returns the current time for commands.
    #[must_use]
    pub fn now(&self) -> Moment {
        self.time_source.now()
    }

    /// Returns the time for an attempt at a transaction. Call it once the keys are locked: no command has then seen one of
    /// them at a later time.
    #[must_use]
    pub fn txn_time(&self) -> Moment {
        self.expiry_time(self.now()).fixed()
    }

    /// Returns the time for the commands that follow an attempt which ran at `time`.
    pub(crate) fn time_after_txn(&self, time: Moment) -> Moment {
        if self.is_standalone.load(Ordering::Relaxed) { Moment::new(time.wall_ms, time.slew) } else { self.now() }
    }

    /// Returns the time at which an operation running at `now` evaluates expiry.
    #[inline]
    pub(crate) fn expiry_time(&self, now: Moment) -> Moment {
        if self.is_standalone.load(Ordering::Relaxed) { now } else { self.expiry_time_at(now, self.hlc.last()) }
    }

    /// Returns the time at which replicas evaluate expiry when the latest of their hybrid clocks reads `time`. A `time`
    /// beyond the allowed skew, such as a flush time left by a wrong clock, is ignored so that it expires nothing.
    #[inline]
    #[must_use]
    pub(crate) fn expiry_time_at(&self, now: Moment, time: Time) -> Moment {
        let now_ms = now.own_ms();
        if time.wall_ms() <= now_ms || now.is_fixed {
            now
        } else if self.hlc.is_within(now_ms, time) {
            now.at_own(time.wall_ms())
        } else {
            self.expiry_time_beyond_skew(now, time)
        }
    }

    /// Either `time` is wrong, or the command has waited since `now` for longer than the allowed skew.
    #[cold]
    fn expiry_time_beyond_skew(&self, now: Moment, time: Time) -> Moment {
        let current_ms = self.time_source.own_ms().max(now.own_ms());
        now.at_own(if self.hlc.is_within(current_ms, time) { time.wall_ms() } else { current_ms })
    }

    /// Returns a notice for the operator if a step of the wall clock still affects TTLs.
    #[must_use]
    pub fn clock_notice(&self) -> Option<String> {
        let ahead_ms = self.time_source.ahead_ms();
        let by = ahead_ms.unsigned_abs();
        let direction = if ahead_ms > 0 { "back" } else { "forward" };
        (by >= REPORT_THRESHOLD_MS).then(|| {
            let seconds = by / 1000;
            let clock = if self.is_standalone.load(Ordering::Relaxed) {
                "the machine's clock was"
            } else {
                "the nodes' clocks were"
            };
            format!(
                "{clock} set {direction}; keys whose TTL was set before that keep their TTL, so absolute expiry times \
                 are off by {seconds} s"
            )
        })
    }

    /// Whether the local time can be trusted for removing data permanently. A cluster member waits until its peers have
    /// confirmed it.
    pub(crate) fn is_time_confirmed(&self) -> bool {
        self.is_standalone.load(Ordering::Relaxed) || self.time_source.confirmed_ms().is_some()
    }

    /// Returns the hybrid clock's time, which is used for expiry and sent in messages.
    #[must_use]
    pub fn hlc_now(&self) -> Time {
        self.hlc.reading(self.time_source.own_ms())
    }

    /// Advances the hybrid clock to another node's time. Returns `false` if that is more than `max_skew` ahead of the
    /// local time.
    pub fn observe(&self, time: Time, max_skew: Duration) -> bool {
        self.hlc.observe(self.time_source.own_ms(), time, max_skew)
    }

    /// Returns the latest time accepted in a fresh write from another node.
    #[must_use]
    pub(crate) fn max_accepted_time(&self, max_skew: Duration) -> Time {
        let now = self.time_source.now();
        // Nodes of the first release take dot times from their wall clocks.
        self.hlc.latest(now.own_ms().max(now.wall_ms), max_skew)
    }

    #[cold]
    fn exceeds_skew(&self, record: &[u8], max_skew: Duration) -> bool {
        let now = self.time_source.now();
        // Nodes of the first release check against their wall clocks.
        let latest = Time::bound(now.own_ms().min(now.wall_ms), max_skew);
        RecordView::decode(record).is_ok_and(|record| record.newest_time() > latest)
    }

    /// Returns the raw system clock, even if it is wrong. It is the only clock that immediately reveals a machine
    /// suspend.
    #[must_use]
    pub(crate) fn system_time_ms(&self) -> u64 {
        self.time_source.system_time_ms()
    }

    /// Whether other nodes would reject `record` as a fresh write, because its timestamps are too far ahead.
    #[inline]
    pub(crate) fn is_too_far_ahead(&self, record: &[u8], max_skew: Duration) -> bool {
        (self.hlc.has_exceeded_bound() || self.time_source.is_slewing()) && self.exceeds_skew(record, max_skew)
    }

    /// Updates the clock file if that is due. `position` is the end of the WAL, `greatest` bounds all stored timestamps. Blocks on
    /// the disk.
    pub(crate) fn save(&self, position: Lsn, greatest: Time) {
        let monotonic = self.monotonic();
        let now = self.now();
        let changes = self.time_source.take_changed_slew();
        let sample = ClockSample { wall_ms: now.wall_ms, monotonic, position, greatest, new_slew: changes };
        if let Err(error) = self.clock_file.lock().save(&sample) {
            tracing::debug!(%error, "cannot save the clock state");
        }
    }
}

/// Returns the slew after a restart at `wall_ms`, such that the own time does not go backwards from the saved state.
fn slew_after_restart(slew: ClockSlew, seen_ms: u64, wall_ms: u64) -> ClockSlew {
    let is_behind = wall_ms.saturating_add(TOLERANCE_MS) < seen_ms;
    if is_behind { ClockSlew::new(wall_ms, slew.to_node_ms(seen_ms)) } else { slew }
}

/// Reads the wall clock and the monotonic clock at nearly the same moment, in milliseconds.
fn read_clocks(clock: &dyn Clock) -> (u64, u64) {
    let mut before = clock.monotonic();
    let mut wall_ms = clock.wall_ms();
    for _ in 1..MAX_READINGS {
        let after = clock.monotonic();
        if after.saturating_sub(before) <= MAX_READING_GAP {
            break;
        }
        (before, wall_ms) = (after, clock.wall_ms());
    }
    (wall_ms, before.as_millis() as u64)
}

fn warn_clock_step(wall_ms: u64, expected_ms: u64, when: &str) {
    let by_ms = wall_ms.abs_diff(expected_ms);
    let direction = if wall_ms < expected_ms { "back" } else { "forward" };
    if by_ms >= REPORT_THRESHOLD_MS {
        tracing::warn!(
            by_ms,
            "the machine's clock was set {direction} {when}: existing TTLs keep their duration, and absolute times \
             from clients refer to the new clock"
        );
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use annulus_env::Clock;
    use annulus_env::sim::ManualClock;
    use annulus_model::causality::ClockSlew;

    use super::TimeSource;

    const NOW: u64 = 1_800_000_000_000;
    const HOUR: u64 = 3_600_000;

    fn now(time_source: &TimeSource) -> super::Moment {
        time_source.at(time_source.clock.monotonic())
    }

    fn new_time_source() -> (Arc<ManualClock>, TimeSource) {
        let clock = Arc::new(ManualClock::new(NOW));
        (Arc::clone(&clock), TimeSource::new(clock, ClockSlew::default(), 0))
    }

    #[test]
    fn own_time_advances_evenly_across_clock_steps() {
        let (clock, time_source) = new_time_source();
        let mut passed = 0;
        let mut changes = 0;
        for set in [HOUR as i64, -(HOUR as i64), 300, -90, 40 * 365 * 24 * HOUR as i64, -7] {
            clock.set_wall_ms(clock.wall_ms().wrapping_add_signed(set));
            for _ in 0..10 {
                clock.advance(Duration::from_millis(100));
                passed += 100;
                let now = now(&time_source);
                assert_eq!(now.wall_ms, clock.wall_ms());
                assert!(now.own_ms().abs_diff(NOW + passed) <= passed / 90, "{set}: {now:?} after {passed}");
            }
            changes += usize::from(time_source.take_changed_slew().is_some());
        }
        assert_eq!(changes, 6);
        assert_eq!(time_source.take_changed_slew(), None);
    }

    #[test]
    fn own_time_equals_wall_clock_without_steps() {
        let (clock, time_source) = new_time_source();
        for _ in 0..1000 {
            clock.advance(Duration::from_micros(700));
            assert_eq!(now(&time_source), clock.wall_ms().into());
        }
        assert_eq!(time_source.take_changed_slew(), None);
    }

    #[test]
    fn slew_ends_when_the_times_converge() {
        let (clock, time_source) = new_time_source();
        clock.set_wall_ms(NOW - 1000);
        assert!(now(&time_source).own_ms() == NOW && time_source.take_changed_slew().is_some());
        clock.advance(Duration::from_secs(100));
        assert_eq!(now(&time_source), clock.wall_ms().into());
        assert_eq!(time_source.take_changed_slew(), Some(ClockSlew::default()));
    }

    #[test]
    fn restart_resumes_from_saved_clock_state() {
        let clock = Arc::new(ManualClock::new(NOW));
        let begin = |slew, seen_ms| now(&TimeSource::new(Arc::<ManualClock>::clone(&clock), slew, seen_ms));
        assert_eq!(begin(ClockSlew::default(), NOW - HOUR), NOW.into(), "it was down for an hour");
        assert_eq!(begin(ClockSlew::default(), NOW + HOUR).own_ms(), NOW + HOUR, "the clock was put back meanwhile");
        let slew = ClockSlew::new(NOW - 1000, NOW + HOUR);
        assert_eq!(begin(slew, NOW - 500).own_ms(), NOW + HOUR + 990);
        assert_eq!(begin(slew, NOW + 1000).own_ms(), NOW + HOUR + 1980, "and put back once more");
    }
}
