//! Checks rate limits: no interval of virtual time admits more than burst plus refill, and no
//! request is rejected while tokens are available.
//!
//! The exact time of a decision is not observable. It lies between the last byte of the request
//! head and the request's first effect, and the checks allow for any time in that span.

use shards::time::Nanos;

use super::plan::{KEYED, KEYS, LIMITS, Limit, TWICE};
use super::request_log::{Entry, Outcome, RequestLog};

/// The interval in which the rate-limit decision for a request was made, in nanoseconds.
#[derive(Clone, Copy)]
struct Span {
    from: u64,
    to: u64,
}

fn decided(entry: &Entry, end: Nanos) -> Option<Span> {
    let from = entry.head_at?;
    let first = entry.attempts.first().map(|attempt| attempt.at);
    let to = first.or(entry.ended_at).unwrap_or(end);
    Some(Span { from: from.0, to: to.0 })
}

/// Checks that every rate limit was enforced correctly throughout a simulation run. Returns the
/// numbers of admitted and rejected requests.
pub fn hold(log: &RequestLog, end: Nanos) -> Result<(usize, usize), String> {
    let mut sum = (0, 0);
    for key in 0..KEYS {
        let all = |entry: &&Entry| entry.request.route == KEYED && entry.request.key == key;
        let entries: Vec<&Entry> = log.entries.iter().filter(all).collect();
        admits(&entries, &LIMITS[0], end)?;
        let (admitted, refused) = refuses(&entries, &LIMITS[..1], end)?;
        sum = (sum.0 + admitted, sum.1 + refused);
    }
    let all = |entry: &&Entry| entry.request.route == TWICE;
    let entries: Vec<&Entry> = log.entries.iter().filter(all).collect();
    for limit in &LIMITS[1..] {
        admits(&entries, limit, end)?;
    }
    let (admitted, refused) = refuses(&entries, &LIMITS[1..], end)?;
    Ok((sum.0 + admitted, sum.1 + refused))
}

/// Checks that no interval has more requests reaching a backend than `limit` allows.
fn admits(entries: &[&Entry], limit: &Limit, end: Nanos) -> Result<(), String> {
    let passed = entries.iter().filter(|entry| !entry.attempts.is_empty());
    let spans: Vec<Span> = passed.filter_map(|entry| decided(entry, end)).collect();
    for first in &spans {
        let mut within: Vec<u64> =
            spans.iter().filter(|span| span.from >= first.from).map(|span| span.to).collect();
        within.sort_unstable();
        for (n, to) in within.iter().enumerate() {
            let span = u128::from(to - first.from);
            let refilled =
                span * u128::from(limit.tokens) / u128::from(limit.period_ms * 1_000_000);
            if n as u128 + 1 > u128::from(limit.burst) + refilled {
                return Err(format!("{} were admitted by {limit:?} within {span} ns", n + 1));
            }
        }
    }
    Ok(())
}

/// Checks that each rejected request could have met an empty bucket, given the tokens that other
/// requests may have taken.
fn refuses(entries: &[&Entry], limits: &[Limit], end: Nanos) -> Result<(usize, usize), String> {
    let is_refused = |entry: &Entry| entry.outcome == Outcome::Own(429);
    let mut refused = 0;
    for entry in entries.iter().filter(|entry| is_refused(entry)) {
        refused += 1;
        let Some(at) = decided(entry, end) else { continue };
        let could = limits.iter().any(|limit| {
            let others = entries.iter().filter(|other| !std::ptr::eq(**other, *entry));
            // A rejected request takes no token, except from an earlier limit.
            let takes = others.filter(|other| limits.len() > 1 || !is_refused(other));
            could_be_empty(takes, limit, at, end)
        });
        if !could {
            return Err(format!("refused for nothing: {:?}, {limits:?}", entry.request));
        }
    }
    let admitted = entries.iter().filter(|entry| !entry.attempts.is_empty()).count();
    Ok((admitted, refused))
}

/// Returns whether the bucket could have been empty, assuming that each token was taken as late as
/// possible.
fn could_be_empty<'a>(
    takes: impl Iterator<Item = &'a &'a Entry>,
    limit: &Limit,
    at: Span,
    end: Nanos,
) -> bool {
    // The unit is nanoseconds times tokens, to avoid rounding.
    let period = u128::from(limit.period_ms * 1_000_000);
    let (price, capacity) = (period, period * u128::from(limit.burst));
    let mut events: Vec<u64> = takes
        .filter(|entry| !entry.request.bad && !entry.request.dead)
        .filter_map(|entry| decided(entry, end))
        .filter(|span| span.from <= at.to)
        .map(|span| if span.from <= at.from { span.to.min(at.from) } else { at.from })
        .collect();
    events.sort_unstable();
    let (mut owed, mut then) = (0u128, 0);
    for when in events {
        owed = owed.saturating_sub(u128::from(when - then) * u128::from(limit.tokens));
        then = when;
        owed += price;
    }
    owed = owed.saturating_sub(u128::from(at.from - then) * u128::from(limit.tokens));
    owed + price > capacity
}
