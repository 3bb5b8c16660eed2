//! Loom models of the ring buffer and its wake-up signal: no wake-up is lost, and each step of the
//! protocol is necessary.
//!
//! A lost wake-up is a receiver that sleeps with no sender left. Loom would report that as a
//! deadlock, but it then aborts, which a test cannot expect.

#![forbid(unsafe_code)]

use super::*;
use crate::channel::ring::ring;
use loom::sync::{Condvar, Mutex};
use loom::thread;

/// The step of the wake-up protocol that a loom model omits, to show that the step is necessary.
#[derive(Clone, Copy, PartialEq)]
enum Without {
    Nothing,
    OwnersFence,
    NotifiersFence,
    SecondLook,
}

/// A model of the eventfd on which the receiver sleeps. It also counts the remaining senders.
struct Eventfd {
    state: Mutex<State>,
    changed: Condvar,
}

struct State {
    rung: bool,
    ringers: usize,
}

impl Eventfd {
    fn new(ringers: usize) -> Self {
        Self { state: Mutex::new(State { rung: false, ringers }), changed: Condvar::new() }
    }

    fn ring(&self) {
        self.state.lock().unwrap().rung = true;
        self.changed.notify_one();
    }

    /// Records that a sender has finished.
    fn leave(&self) {
        self.state.lock().unwrap().ringers -= 1;
        self.changed.notify_one();
    }

    fn sleep(&self) {
        let mut state = self.state.lock().unwrap();
        while !state.rung {
            assert!(state.ringers > 0, "asleep for ever");
            state = self.changed.wait(state).unwrap();
        }
        state.rung = false;
    }
}

fn prepare_to_park(parker: &mut Parker, without: Without) {
    match without {
        Without::OwnersFence => {
            parker.0.parked.swap(true, Ordering::Relaxed);
        }
        _ => parker.prepare_to_park(),
    }
}

fn needs_wakeup(notifier: &Notifier, without: Without) -> bool {
    let parked = &notifier.0.parked;
    match without {
        Without::NotifiersFence => {
            parked.load(Ordering::Relaxed) && parked.swap(false, Ordering::Relaxed)
        }
        _ => notifier.needs_wakeup(),
    }
}

/// Models `ringers` senders that push `boxes` items each to a receiver that sleeps when idle.
/// `switches` bounds the preemptions.
fn check(ringers: usize, boxes: usize, switches: Option<usize>, without: Without) {
    let mut model = loom::model::Builder::new();
    model.preemption_bound = switches;
    model.check(move || {
        let (mut parker, notifier) = doorbell();
        let eventfd = Arc::new(Eventfd::new(ringers));
        let mut receivers = Vec::new();
        let ringing: Vec<_> = (0..ringers)
            .map(|_| {
                let (mut sender, receiver) = ring(boxes);
                receivers.push(receiver);
                let (notifier, eventfd) = (notifier.clone(), eventfd.clone());
                thread::spawn(move || {
                    for number in 0..boxes {
                        assert!(sender.push(Box::new(number)).is_ok());
                        if needs_wakeup(&notifier, without) {
                            eventfd.ring();
                        }
                    }
                    eventfd.leave();
                })
            })
            .collect();
        let mut missing = ringers * boxes;
        loop {
            for receiver in &mut receivers {
                while receiver.pop().is_some() {
                    missing -= 1;
                }
            }
            if missing == 0 {
                break;
            }
            prepare_to_park(&mut parker, without);
            let nothing = receivers.iter().all(|receiver| receiver.is_empty());
            if nothing || without == Without::SecondLook {
                eventfd.sleep();
            }
            parker.unpark();
        }
        ringing.into_iter().for_each(|thread| thread.join().unwrap());
    });
}

/// The receiver stays parked through turns that other events cause, and skips its ring in them.
#[test]
fn a_receiver_that_waits_to_be_notified_misses_no_item() {
    const ITEMS: usize = 2;
    loom::model(|| {
        let ((mut parker, notifier), (mut sender, mut receiver)) = (doorbell(), ring(ITEMS));
        let eventfd = Arc::new(Eventfd::new(1));
        let ringer = eventfd.clone();
        let ringing = thread::spawn(move || {
            for number in 0..ITEMS {
                assert!(sender.push(Box::new(number)).is_ok());
                if notifier.needs_wakeup() {
                    ringer.ring();
                }
            }
            ringer.leave();
        });
        let (mut missing, mut is_parked, mut other_turns) = (ITEMS, false, 0..2);
        loop {
            if !is_parked || parker.is_notified() {
                missing -= std::iter::from_fn(|| receiver.pop()).count();
                if missing == 0 {
                    break;
                }
                parker.prepare_to_park();
                is_parked = receiver.is_empty();
                if !is_parked {
                    parker.unpark();
                }
            }
            if is_parked && other_turns.next().is_none() {
                eventfd.sleep();
            }
        }
        ringing.join().unwrap();
    });
}

#[test]
fn no_wake_up_is_lost_with_one_waker() {
    check(1, 2, None, Without::Nothing);
}

#[test]
fn no_wake_up_is_lost_with_two_wakers() {
    check(2, 1, Some(4), Without::Nothing); // 119,268 interleavings; five switches: 662,514
}

#[test]
#[should_panic(expected = "asleep for ever")]
fn a_wake_up_is_lost_without_the_owners_fence() {
    check(1, 1, None, Without::OwnersFence);
}

#[test]
#[should_panic(expected = "asleep for ever")]
fn a_wake_up_is_lost_without_the_wakers_fence() {
    check(1, 1, None, Without::NotifiersFence);
}

#[test]
#[should_panic(expected = "asleep for ever")]
fn a_wake_up_is_lost_without_the_recheck() {
    check(1, 1, None, Without::SecondLook);
}

#[test]
fn one_wakeup_per_park() {
    loom::model(|| {
        let (mut parker, notifier) = doorbell();
        parker.prepare_to_park();
        let other = notifier.clone();
        let other = thread::spawn(move || other.needs_wakeup());
        let rings = [notifier.needs_wakeup(), other.join().unwrap()];
        assert_eq!(rings.iter().filter(|ring| **ring).count(), 1);
    });
}
