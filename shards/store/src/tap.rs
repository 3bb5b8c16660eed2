//! The taps (live traffic captures, as in Envoy) that are active on one shard for one protocol.
//!
//! A tap buffers matching events until its reader polls for them, and ends if it is not polled in
//! time. Only reported events allocate, and their rate is bounded.

#![forbid(unsafe_code)]

pub use base::tap::{
    LEASE, MAX_TAPS, MAX_TEXT_BYTES, TapBatch, TapEvent, TapFilter, TapPoll, TapProtocol,
};

use base::time::Nanos;

/// The taps (live traffic captures) that are active on one shard.
#[derive(Debug, Default)]
pub struct Taps(Vec<Tap>);

#[derive(Debug)]
struct Tap {
    poll: TapPoll,
    expires: Nanos,
    pending: TapBatch,
    /// The rate limit window of this traffic capture: the start of the current second, and the
    /// number of events reported in it.
    window: (Nanos, u32),
    /// Number of matching events that this traffic capture has dropped under its rate limit, and
    /// not yet added to the sampling `weight` of a reported event.
    unweighted: u64,
}

impl Taps {
    /// Whether any tap (live traffic capture) is active. While there is none, this check is the
    /// only overhead.
    #[inline]
    pub fn is_active(&self) -> bool {
        !self.0.is_empty()
    }

    /// Starts, renews or ends a tap (live traffic capture) as `poll` requests, and returns its
    /// buffered events.
    pub fn poll(&mut self, poll: &TapPoll, now: Nanos) -> TapBatch {
        self.expire(now);
        let index = self.0.iter().position(|tap| tap.poll.id == poll.id);
        let (mut batch, window, mut unweighted) = match index.map(|index| self.0.swap_remove(index))
        {
            Some(tap) => (tap.pending, tap.window, tap.unweighted),
            None => (TapBatch::default(), (now, 0), 0),
        };
        unweighted += batch.dropped;
        if let Some(each) = unweighted.checked_div(batch.events.len() as u64) {
            batch.events.iter_mut().for_each(|event| event.weight = 1 + each);
            unweighted %= batch.events.len() as u64;
        }
        // A sidecar learns late that a tap has ended, so it may hold more than its node.
        if !poll.last && self.0.len() < 2 * MAX_TAPS {
            let expires = now.after(Nanos(LEASE.as_nanos() as u64));
            self.0.push(Tap {
                poll: poll.clone(),
                expires,
                pending: TapBatch::default(),
                window,
                unweighted,
            });
        }
        batch
    }

    /// Ends the taps (live traffic captures) that have not been polled in time.
    #[inline]
    pub fn expire(&mut self, now: Nanos) {
        if self.is_active() {
            self.0.retain(|tap| tap.expires > now);
        }
    }

    /// Whether the filter of any active tap (live traffic capture) satisfies `predicate`.
    pub fn any(&self, predicate: impl Fn(&TapFilter) -> bool) -> bool {
        self.0.iter().any(|tap| predicate(&tap.poll.filter))
    }

    /// Adds an event to each tap (live traffic capture) whose filter satisfies `matches`. A tap
    /// that is over its rate limit only counts the event as dropped.
    pub fn report(
        &mut self,
        now: Nanos,
        matches: impl Fn(&TapFilter) -> bool,
        event: impl Fn() -> TapEvent,
    ) {
        for tap in self.0.iter_mut().filter(|tap| matches(&tap.poll.filter)) {
            if now.since(tap.window.0) >= Nanos::SECOND {
                tap.window = (now, 0);
            }
            let rate = tap.poll.max_rate();
            if tap.window.1 < rate && tap.pending.events.len() < rate as usize {
                tap.window.1 += 1;
                tap.pending.events.push(event());
            } else {
                tap.pending.dropped += 1;
            }
        }
    }
}

/// Converts untrusted bytes to text of at most about [`MAX_TEXT_BYTES`], with control characters
/// and invalid UTF-8 escaped, so that it is safe to print on a terminal.
pub fn printable(bytes: &[u8]) -> String {
    let mut text = String::new();
    for chunk in bytes[..bytes.len().min(MAX_TEXT_BYTES)].utf8_chunks() {
        for letter in chunk.valid().chars() {
            let reorders_text = matches!(letter, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
            match letter.is_control() || reorders_text {
                true => text.extend(letter.escape_default()),
                false => text.push(letter),
            }
        }
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    if bytes.len().max(text.len()) > MAX_TEXT_BYTES {
        text.truncate(text.floor_char_boundary(MAX_TEXT_BYTES));
        text.push_str("...");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tap_is_bounded_in_rate_and_ends_without_polls() {
        let (mut taps, second) = (Taps::default(), Nanos::SECOND);
        let poll = TapPoll { id: 1, rate: Some(3), ..TapPoll::default() };
        taps.poll(&poll, Nanos(0));
        let mut weights = 0;
        for (now, expected) in [(Nanos(1), (3, 2)), (Nanos(2), (0, 5)), (second, (3, 2))] {
            (0..5).for_each(|_| taps.report(now, |_| true, TapEvent::default));
            taps.report(now, |_| false, TapEvent::default);
            let batch = taps.poll(&poll, now);
            assert_eq!((batch.events.len(), batch.dropped), expected);
            weights += batch.events.iter().map(|event| event.weight).sum::<u64>();
        }
        assert_eq!(weights, 15, "the events stand for all matches");
        taps.expire(Nanos(5 * second.0));
        assert!(taps.is_active());
        taps.expire(Nanos(6 * second.0));
        assert!(!taps.is_active());
    }

    #[test]
    fn printable_text_is_escaped_and_short() {
        assert_eq!(printable("é\x1b[0m\n".as_bytes()), "é\\u{1b}[0m\\n");
        assert_eq!(printable(b"a\xff"), "a\\xff");
        assert_eq!(printable(&[0xff; 200]).len(), MAX_TEXT_BYTES + 3);
    }
}
