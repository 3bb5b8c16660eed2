//! The queue in front of a verifier thread. Client addresses take turns, and so do the users of one
//! address. A flood of wrong credentials therefore mostly delays itself.

use std::collections::VecDeque;

use base::time::Nanos;

/// Number of groups into which client addresses are hashed.
const CLIENT_GROUPS: usize = 256;
/// Number of groups into which the users of one group of addresses are hashed.
const USER_GROUPS: usize = 32;
/// Maximum time that a request waits for a verifier thread before it is rejected.
const MAX_WAIT: Nanos = Nanos(10 * Nanos::SECOND.0);

/// Waiting requests, by the hashes of their client address and user.
pub(super) struct FairQueue<T> {
    clients: RoundRobin<RoundRobin<VecDeque<(T, Nanos)>>>,
    /// Maximum number of queued requests per client address and user.
    max_len: usize,
    /// Whether the newest request of an address and user is served first.
    is_lifo: bool,
    /// Requests that were dropped from the queue because they timed out, or were evicted for newer
    /// ones.
    pub(super) abandoned: Vec<T>,
}

struct RoundRobin<Q> {
    queues: Vec<Q>,
    /// Indexes of the non-empty queues, in round-robin order.
    turns: VecDeque<usize>,
}

impl<Q> Default for RoundRobin<Q> {
    fn default() -> Self {
        Self { queues: Vec::new(), turns: VecDeque::new() }
    }
}

impl<Q: Default> RoundRobin<Q> {
    /// Returns the queue for `hash`, adding it to the round-robin order if it is empty. The caller
    /// must then push to it.
    fn enter(&mut self, hash: u64, groups: usize, is_empty: impl Fn(&Q) -> bool) -> &mut Q {
        self.queues.resize_with(groups, Q::default);
        let index = hash as usize % groups;
        if is_empty(&self.queues[index]) {
            self.turns.push_back(index);
        }
        &mut self.queues[index]
    }
}

impl<T> FairQueue<T> {
    pub(super) fn new(max_len: usize, is_lifo: bool) -> Self {
        Self { clients: RoundRobin::default(), max_len, is_lifo, abandoned: Vec::new() }
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.clients.turns.is_empty()
    }

    /// Queues a request. If the queue of its client address and user is full, evicts the oldest
    /// request in LIFO mode, and otherwise returns `false`.
    pub(super) fn push(&mut self, request: T, (client, user): (u64, u64), now: Nanos) -> bool {
        let users = self.clients.enter(client, CLIENT_GROUPS, |users| users.turns.is_empty());
        let queue = users.enter(user, USER_GROUPS, VecDeque::is_empty);
        if queue.len() == self.max_len {
            if !self.is_lifo {
                return false;
            }
            self.abandoned.extend(queue.pop_front().map(|(oldest, _)| oldest));
        }
        queue.push_back((request, now));
        true
    }

    /// Takes the next request, in round-robin order of client addresses and users. Timed-out
    /// requests of the same address and user move to `abandoned`.
    pub(super) fn pop(&mut self, now: Nanos) -> Option<T> {
        let client = self.clients.turns.pop_front()?;
        let users = &mut self.clients.queues[client];
        let user = users.turns.pop_front()?;
        let queue = &mut users.queues[user];
        let next = if self.is_lifo { queue.pop_back() } else { queue.pop_front() };
        let overdue = queue.partition_point(|(_, since)| now.since(*since) > MAX_WAIT);
        self.abandoned.extend(queue.drain(..overdue).map(|(request, _)| request));
        if queue.is_empty() {
            queue.shrink_to(4);
        } else {
            users.turns.push_back(user);
        }
        if !users.turns.is_empty() {
            self.clients.turns.push_back(client);
        }
        next.map(|(request, _)| request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_gets_one_turn_however_many_users_it_names() {
        let mut queue = FairQueue::new(8, true);
        (0..100).for_each(|user| assert!(queue.push("flood", (1, user), Nanos(0))));
        queue.push("login", (2, 0), Nanos(0));
        assert_eq!([(); 3].map(|()| queue.pop(Nanos(0)).unwrap()), ["flood", "login", "flood"]);
    }

    #[test]
    fn full_and_overdue_queues_give_up_requests() {
        for (is_lifo, served, abandoned) in [(true, 2, &[0, 1][..]), (false, 0, &[1])] {
            let mut queue = FairQueue::new(2, is_lifo);
            assert_eq!([0, 1, 2].map(|n| queue.push(n, (0, 0), Nanos(0))), [true, true, is_lifo]);
            assert_eq!(queue.pop(Nanos(MAX_WAIT.0 + 1)), Some(served));
            assert!(queue.is_empty() && queue.abandoned == abandoned);
        }
    }
}
