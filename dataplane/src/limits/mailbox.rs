//! The rings that carry [`Mail`] between all shards of a node and its limit service.
//!
//! The receiver returns each emptied mail to its sender, so neither allocates. An endpoint stays
//! parked until a sender notifies it, and checks its rings only then: a turn without mail costs one
//! load, whatever the number of shards.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};

use driver::Waker;
use limit::managed::{Mail, Outbox};

use crate::channel::doorbell::{Notifier, Parker, doorbell};
use crate::channel::ring::{Receiver, Sender, ring};

/// Capacity of each ring. While one is full, its sender adds to the mail that it could not send.
const RING_CAPACITY: usize = 8;

/// The sending end of the rings to one endpoint.
struct Outgoing {
    mail: Sender<Mail>,
    emptied: Receiver<Mail>,
    bell: Notifier,
    waker: Arc<OnceLock<Waker>>,
}

/// The receiving end of the rings from one endpoint.
struct Incoming {
    mail: Receiver<Mail>,
    emptied: Sender<Mail>,
}

/// One thread's ends of the rings. Both lists are indexed by the addresses of [`Outbox`].
pub(super) struct Mailbox {
    outgoing: Vec<Outgoing>,
    incoming: Vec<Incoming>,
    /// Collected mail, with the address of its sender.
    unread: VecDeque<(usize, Box<Mail>)>,
    parker: Parker,
    is_parked: bool,
    waker: Arc<OnceLock<Waker>>,
}

impl Mailbox {
    /// Creates a mailbox for each of `count` addresses.
    pub(super) fn connect(count: usize) -> Vec<Self> {
        let create = |_| {
            let (parker, bell) = doorbell();
            let (outgoing, incoming, unread, waker) = Default::default();
            (Self { outgoing, incoming, unread, parker, is_parked: false, waker }, bell)
        };
        let (mut boxes, bells): (Vec<_>, Vec<_>) = (0..count).map(create).unzip();
        for (from, to) in (0..count).flat_map(|from| (0..count).map(move |to| (from, to))) {
            let (mail, emptied) = (ring(RING_CAPACITY), ring(RING_CAPACITY));
            let (bell, waker) = (bells[to].clone(), boxes[to].waker.clone());
            boxes[from].outgoing.push(Outgoing { mail: mail.0, emptied: emptied.1, bell, waker });
            boxes[to].incoming.push(Incoming { mail: mail.1, emptied: emptied.0 });
        }
        boxes
    }

    /// Takes the new mail from the rings, unless earlier mail is still unread.
    #[inline]
    pub(super) fn collect(&mut self) {
        if self.is_parked && !self.parker.is_notified() || !self.unread.is_empty() {
            return;
        }
        self.is_parked = false;
        // The service comes first. What a shard sent before it reached a barrier is then collected
        // no later than the next order.
        for (from, lane) in self.incoming.iter_mut().enumerate().rev() {
            let mail = std::iter::from_fn(|| lane.mail.pop()).take(RING_CAPACITY);
            self.unread.extend(mail.map(|mail| (from, mail)));
        }
    }

    /// Passes the collected mail and the addresses of its senders to `read`, until that returns
    /// `false`. It then gets the same mail first in the next call.
    #[inline]
    pub(super) fn read(&mut self, mut read: impl FnMut(usize, &mut Mail) -> bool) {
        while let Some((from, mut mail)) = self.unread.pop_front() {
            if !read(from, &mut mail) {
                return self.unread.push_front((from, mail));
            }
            mail.clear();
            let _ = self.incoming[from].emptied.push(mail); // the sender has enough
        }
    }

    /// Sends the mail of `outbox`, as far as the rings have room.
    #[inline]
    pub(super) fn send(&mut self, outbox: &mut Outbox) {
        outbox.flush(|to, mail| {
            let lane = &mut self.outgoing[to];
            lane.mail.push(mail)?;
            if lane.bell.needs_wakeup() {
                lane.waker.get().into_iter().for_each(Waker::wake);
            }
            Ok(lane.emptied.pop())
        });
    }

    /// Has the next sender call this thread's `waker`, unless there is mail already.
    #[inline]
    pub(super) fn park(&mut self, waker: impl FnOnce() -> Waker) {
        if self.is_parked || !self.unread.is_empty() {
            return;
        }
        self.waker.get_or_init(waker);
        self.parker.prepare_to_park();
        self.is_parked = true;
        if self.incoming.iter().any(|lane| !lane.mail.is_empty()) {
            self.unpark();
        }
    }

    /// Spares the senders their wake-ups until the next [`Self::park`].
    pub(super) fn unpark(&mut self) {
        self.parker.unpark();
        self.is_parked = false;
    }

    /// Whether the thread may sleep.
    pub(super) fn is_parked(&self) -> bool {
        self.is_parked
    }
}
