//! A slab of requests that wait for responses. A slot's index is the lower half of the request ID.
//!
//! Invariant: an ID is never reused while its slot can still be looked up, because the upper half is the slot's
//! generation.

use std::task::Waker;
use std::time::Duration;

use tokio::time::Instant;

use crate::peer::CallError;
use crate::wire::{Frame, MessageKind};

/// A request in flight.
#[derive(Clone, Copy, Debug)]
pub(super) struct InFlightRequest {
    /// The request's message kind.
    pub(super) kind: MessageKind,
    /// The position of its frame in the connection's stream.
    pub(super) position: u64,
    /// When it was queued.
    pub(super) sent_at: Instant,
    /// When the caller gives up.
    pub(super) deadline: Instant,
    /// If it is timed by progress, how long it may go without any.
    pub(super) progress_timeout: Option<Duration>,
    /// What it adds to [`RequestSlab::forwarded_bytes`].
    pub(super) forwarded_bytes: usize,
}

enum SlotState {
    Free { next: Option<u32> },
    Waiting { waiting: InFlightRequest, waker: Option<Waker> },
    Done { result: Result<Frame, CallError> },
}

struct Slot {
    generation: u32,
    state: SlotState,
}

/// The request slots of one peer.
#[derive(Default)]
pub(super) struct RequestSlab {
    slots: Vec<Slot>,
    free: Option<u32>,
    occupied: usize,
    in_flight: usize,
    forwarded_bytes: usize,
}

impl RequestSlab {
    /// Returns the slots in use: requests in flight, and results not yet taken.
    pub(super) fn occupied(&self) -> usize {
        self.occupied
    }

    /// Returns the number of requests in flight.
    pub(super) fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Returns the size of the forwarded commands in flight.
    pub(super) fn forwarded_bytes(&self) -> usize {
        self.forwarded_bytes
    }

    /// Inserts a request and returns its ID.
    pub(super) fn insert(&mut self, waiting: InFlightRequest) -> u64 {
        let state = SlotState::Waiting { waiting, waker: None };
        self.occupied += 1;
        self.in_flight += 1;
        self.forwarded_bytes += waiting.forwarded_bytes;
        let index = match self.free {
            Some(index) => {
                let slot = &mut self.slots[index as usize];
                let SlotState::Free { next } = slot.state else {
                    unreachable!("the free list contains only free slots")
                };
                self.free = next;
                slot.generation = slot.generation.wrapping_add(1);
                slot.state = state;
                index
            }
            None => {
                self.slots.push(Slot { generation: 0, state });
                (self.slots.len() - 1) as u32
            }
        };
        request_id(self.slots[index as usize].generation, index)
    }

    /// Takes the result of `request` if it is ready, and otherwise registers `waker`.
    ///
    /// # Panics
    /// If the result of `request` was already taken.
    pub(super) fn poll(&mut self, request: u64, waker: &Waker) -> Option<Result<Frame, CallError>> {
        let slot = self.find(request).expect("a request's result is taken once");
        match &mut slot.state {
            SlotState::Waiting { waker: known, .. } => {
                match known {
                    Some(known) => known.clone_from(waker),
                    None => *known = Some(waker.clone()),
                }
                return None;
            }
            SlotState::Done { .. } => {}
            SlotState::Free { .. } => unreachable!("a lookup never returns a free slot"),
        }
        match self.release(request) {
            Some(SlotState::Done { result }) => Some(result),
            _ => None,
        }
    }

    /// Forgets a request, so that its response is dropped.
    pub(super) fn abandon(&mut self, request: u64) {
        if let Some(SlotState::Waiting { waiting, .. }) = self.release(request) {
            self.forwarded_bytes -= waiting.forwarded_bytes;
            self.in_flight -= 1;
        }
    }

    /// Looks up `request` if it is in flight.
    pub(super) fn get(&self, request: u64) -> Option<InFlightRequest> {
        let slot = self.slots.get(request as u32 as usize).filter(|slot| slot.generation == (request >> 32) as u32)?;
        if let SlotState::Waiting { waiting, .. } = &slot.state { Some(*waiting) } else { None }
    }

    /// Completes `request` if it is in flight, and returns its waker.
    pub(super) fn complete(&mut self, request: u64, result: Result<Frame, CallError>) -> Option<Waker> {
        let slot = self.find(request)?;
        let SlotState::Waiting { waiting, waker } = &mut slot.state else { return None };
        let forwarded_bytes = waiting.forwarded_bytes;
        let waker = waker.take();
        slot.state = SlotState::Done { result };
        self.forwarded_bytes -= forwarded_bytes;
        self.in_flight -= 1;
        waker
    }

    /// Fails every request in flight for which `error_for` returns an error. Returns their wakers and their number.
    pub(super) fn fail_matching(
        &mut self,
        mut error_for: impl FnMut(&InFlightRequest) -> Option<CallError>,
    ) -> (Vec<Waker>, u64) {
        let mut wakers = Vec::new();
        let mut count = 0;
        for slot in &mut self.slots {
            let SlotState::Waiting { waiting, waker } = &mut slot.state else { continue };
            let Some(error) = error_for(waiting) else { continue };
            wakers.extend(waker.take());
            self.forwarded_bytes -= waiting.forwarded_bytes;
            slot.state = SlotState::Done { result: Err(error) };
            self.in_flight -= 1;
            count += 1;
        }
        (wakers, count)
    }

    /// Restarts at `progress` the timeouts of the requests that are timed by it.
    pub(super) fn extend_deadlines(&mut self, progress: Instant) {
        for slot in &mut self.slots {
            if let SlotState::Waiting { waiting, .. } = &mut slot.state
                && let Some(timeout) = waiting.progress_timeout
            {
                waiting.deadline = waiting.deadline.max(progress + timeout);
            }
        }
    }

    /// Makes `request` time out at `now`, if it is in flight and timed by progress. Returns whether it is.
    pub(super) fn end_extensions(&mut self, request: u64, now: Instant) -> bool {
        let Some(Slot { state: SlotState::Waiting { waiting, .. }, .. }) = self.find(request) else { return false };
        let is_extended = waiting.progress_timeout.take().is_some();
        if is_extended {
            waiting.deadline = now;
        }
        is_extended
    }

    /// Returns the earliest deadline of a request in flight.
    pub(super) fn earliest_deadline(&self) -> Option<Instant> {
        let deadlines = self.slots.iter().filter_map(|slot| match &slot.state {
            SlotState::Waiting { waiting, .. } => Some(waiting.deadline),
            _ => None,
        });
        deadlines.min()
    }

    fn find(&mut self, request: u64) -> Option<&mut Slot> {
        let slot = self.slots.get_mut(request as u32 as usize)?;
        (slot.generation == (request >> 32) as u32 && !matches!(slot.state, SlotState::Free { .. })).then_some(slot)
    }

    /// Frees the slot of `request` and returns its previous state.
    fn release(&mut self, request: u64) -> Option<SlotState> {
        let next = self.free;
        let slot = self.find(request)?;
        let used = std::mem::replace(&mut slot.state, SlotState::Free { next });
        self.free = Some(request as u32);
        self.occupied -= 1;
        Some(used)
    }
}

fn request_id(generation: u32, index: u32) -> u64 {
    (u64::from(generation) << 32) | u64::from(index)
}

#[cfg(test)]
mod tests {
    use std::task::Waker;
    use std::time::Duration;

    use tokio::time::Instant;

    use super::{InFlightRequest, RequestSlab};
    use crate::peer::CallError;
    use crate::wire::MessageKind;

    fn waiting(position: u64) -> InFlightRequest {
        let sent_at = Instant::now();
        InFlightRequest {
            kind: MessageKind::Ping,
            position,
            sent_at,
            deadline: sent_at + Duration::from_secs(position),
            progress_timeout: None,
            forwarded_bytes: 10,
        }
    }

    #[test]
    fn late_response_does_not_reach_a_reused_slot() {
        let mut slots = RequestSlab::default();
        let first = slots.insert(waiting(1));
        slots.abandon(first);
        let second = slots.insert(waiting(2));
        assert_eq!((first as u32, second as u32), (0, 0), "the same slot");
        assert!(slots.complete(first, Err(CallError::TimedOut)).is_none() && slots.get(first).is_none());
        assert!(slots.poll(second, Waker::noop()).is_none(), "the second still waits");
        assert!(slots.complete(second, Err(CallError::Overloaded)).is_some(), "its waker is known");
        assert_eq!(slots.poll(second, Waker::noop()), Some(Err(CallError::Overloaded)));
        assert_eq!((slots.occupied(), slots.in_flight()), (0, 0));
        slots.abandon(second);
        assert_eq!(slots.occupied(), 0, "abandoning what is gone changes nothing");
    }

    #[test]
    fn slots_are_reused_and_counted() {
        let mut slots = RequestSlab::default();
        let requests: Vec<u64> = (0..4).map(|position| slots.insert(waiting(position))).collect();
        assert_eq!((slots.occupied(), slots.in_flight(), slots.forwarded_bytes()), (4, 4, 40));
        let (wakers, count) = slots.fail_matching(|waiting| (waiting.position < 2).then_some(CallError::TimedOut));
        assert_eq!((wakers.len(), count, slots.occupied(), slots.in_flight()), (0, 2, 4, 2));
        assert_eq!(slots.earliest_deadline(), slots.get(requests[2]).map(|waiting| waiting.deadline));
        requests.iter().for_each(|request| slots.abandon(*request));
        assert_eq!((slots.occupied(), slots.in_flight(), slots.earliest_deadline()), (0, 0, None));
        assert_eq!(slots.forwarded_bytes(), 0);
        (0..4).for_each(|position| assert!((slots.insert(waiting(position)) as u32) < 4));
    }
}
