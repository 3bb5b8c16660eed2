//! A shard's one queue of the requests whose wait is over.
//!
//! Whatever ends a wait pushes a [`Wakeup`], and `resuming` continues the request. No feature needs a
//! list of its own in the proxy's turn, or in its decision to sleep.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use base::time::Nanos;

use super::{ExchangeId, Wait};
use crate::cache::Grant;
use crate::enqueue::TaskOutcome;
use crate::error::ProxyError;
use crate::files::Lookup;
use crate::policy::limits::LimitReply;
use crate::policy::pending_requests::QueueOutcome;

/// The event that ends a [`Wait`], with its result.
#[derive(Debug)]
pub(crate) enum Wakeup {
    LimitChecked(Result<LimitReply, ProxyError>),
    ServiceQueue(QueueOutcome),
    /// The delay until this time is over.
    Delay(Nanos),
    FileLookup(Lookup),
    Verification,
    Subrequest,
    Cache(Grant),
    Buffered,
    Reroute,
    /// The script has a reply or a time slice, or has reached its timeout.
    Script,
    /// The task is committed or rejected, or the request has given up on it.
    Task(TaskOutcome),
}

/// A handle to the queue. Each part of the proxy that ends waits has a clone.
///
/// A request has few entries at a time, so the number of exchanges bounds the queue.
#[derive(Clone, Debug, Default)]
pub(crate) struct ResumeQueue(Rc<RefCell<Entries>>);

#[derive(Debug, Default)]
struct Entries {
    queue: VecDeque<(ExchangeId, Wakeup)>,
    /// The entries that resumed requests have caused in this turn.
    next_turn: Vec<(ExchangeId, Wakeup)>,
    /// Whether a request from the queue is running.
    is_resuming: bool,
    /// The number of entries for each slot of the exchanges. Only debug builds count them.
    counts: Vec<u32>,
}

impl Wakeup {
    /// Whether the event is the one for which a request waits. If not, the request has moved on.
    pub(crate) fn ends(&self, wait: Wait) -> bool {
        match self {
            Self::LimitChecked(_) => wait == Wait::LimitCheck,
            Self::ServiceQueue(_) => wait == Wait::ServiceQueue,
            Self::Delay(until) => wait == Wait::Delay(*until),
            Self::FileLookup(_) => wait == Wait::FileLookup,
            Self::Verification => wait == Wait::Verification,
            Self::Subrequest => wait == Wait::Subrequest,
            Self::Cache(_) => wait == Wait::Cache,
            Self::Buffered => wait == Wait::Buffered,
            Self::Reroute => wait == Wait::Reroute,
            Self::Script => matches!(wait, Wait::Script(_)),
            Self::Task(_) => matches!(wait, Wait::Commit(_)),
        }
    }
}

impl ResumeQueue {
    /// Queues a request. If a resumed request causes this, the entry waits for the next turn, so
    /// that no chain of steps holds the shard.
    pub(crate) fn push(&self, id: ExchangeId, wakeup: Wakeup) {
        let entries = &mut *self.0.borrow_mut();
        if cfg!(debug_assertions) {
            *entries.count_of(id) += 1;
        }

        if entries.is_resuming {
            entries.next_turn.push((id, wakeup));
        } else {
            entries.queue.push_back((id, wakeup));
        }
    }

    /// Takes the next entry of this turn. Its request counts as running until [`Self::end_pass`].
    pub(crate) fn pop(&self) -> Option<(ExchangeId, Wakeup)> {
        let entries = &mut *self.0.borrow_mut();
        let (id, wakeup) = entries.queue.pop_front()?;
        if cfg!(debug_assertions) {
            *entries.count_of(id) -= 1;
        }

        entries.is_resuming = true;
        Some((id, wakeup))
    }

    /// Ends a series of [`Self::pop`].
    pub(crate) fn end_pass(&self) {
        self.0.borrow_mut().is_resuming = false;
    }

    /// Admits the entries that have waited for the next turn.
    #[inline]
    pub(crate) fn end_turn(&self) {
        let Entries { queue, next_turn, .. } = &mut *self.0.borrow_mut();
        if !next_turn.is_empty() {
            queue.extend(next_turn.drain(..));
        }
    }

    /// Whether a request can be resumed in this turn.
    #[inline]
    pub(crate) fn has_ready(&self) -> bool {
        !self.0.borrow().queue.is_empty()
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        let entries = self.0.borrow();
        entries.queue.is_empty() && entries.next_turn.is_empty()
    }

    /// Whether the slot of an exchange has an entry. Only debug builds know that.
    pub(crate) fn has(&self, id: ExchangeId) -> bool {
        self.0.borrow().counts.get(id.index as usize).is_some_and(|count| *count > 0)
    }
}

impl Entries {
    fn count_of(&mut self, id: ExchangeId) -> &mut u32 {
        let index = id.index as usize;
        if self.counts.len() <= index {
            self.counts.resize(index + 1, 0);
        }
        &mut self.counts[index]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(index: u32) -> ExchangeId {
        ExchangeId { index, generation: 0 }
    }

    /// Resumes all requests of a pass, each of which is queued again.
    fn run_pass(queue: &ResumeQueue) -> Vec<u32> {
        let mut resumed = Vec::new();
        while let Some((id, wakeup)) = queue.pop() {
            resumed.push(id.index);
            queue.push(id, wakeup);
        }

        queue.end_pass();
        resumed
    }

    #[test]
    fn a_request_that_is_queued_again_waits_for_the_next_turn() {
        let queue = ResumeQueue::default();
        queue.push(id(1), Wakeup::Reroute);
        queue.push(id(0), Wakeup::Script);
        assert_eq!(run_pass(&queue), [1, 0]);
        assert!(!queue.has_ready() && !queue.is_empty());

        queue.push(id(2), Wakeup::Buffered);
        assert_eq!(run_pass(&queue), [2]);

        queue.end_turn();
        assert_eq!(run_pass(&queue), [1, 0, 2]);
    }

    #[test]
    fn an_event_ends_only_its_own_wait() {
        assert!(Wakeup::Subrequest.ends(Wait::Subrequest));
        assert!(!Wakeup::Subrequest.ends(Wait::Verification));
        assert!(!Wakeup::FileLookup(Lookup::Missing).ends(Wait::Subrequest));
        assert!(!Wakeup::Delay(Nanos(1)).ends(Wait::Delay(Nanos(2))));
    }
}
