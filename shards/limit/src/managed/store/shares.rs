//! What a bucket of a shared limit knows about the other clusters: which of its tokens they have
//! confirmed, and so how many it must keep in reserve.
//!
//! With K clusters a token counts K times until all others have confirmed it. This record is
//! neither saved nor copied. A shard without it takes all usage of the bucket as unconfirmed.

use base::time::{Nanos, Now};

use super::{Place, Store, decode};
use crate::managed::mail::ClusterId;
use crate::managed::protocol::SharedState;
use crate::managed::state::{State, Terms};
use crate::{Algorithm, LimitRule};

#[derive(Debug)]
pub(super) struct Share {
    /// The *mark* at which this record began, and that of its latest token. Marks count the tokens
    /// of all buckets of the shard, so a confirmation for an earlier record confirms nothing.
    first: u64,
    last: u64,
    /// The highest mark that each cluster has confirmed.
    confirmed: Vec<(ClusterId, u64)>,
    /// A token bucket that is also charged the reserve. The reserve then uses up refills, which
    /// divides the rate among the sides of a partition.
    level: Option<State>,
    /// When `level` has refilled.
    pub(super) expires: Nanos,
    /// Tokens of the requests that wait for a confirmation.
    waiting: u64,
}

impl Share {
    fn unconfirmed_by(&self, cluster: ClusterId) -> u64 {
        let confirmed = self.confirmed.iter().find(|(id, _)| *id == cluster);
        self.last - confirmed.map_or(self.first, |(_, mark)| *mark)
    }

    fn charge_level(&mut self, tokens: u64, terms: Terms<'_>) {
        if let Some(level) = &mut self.level {
            level.advance(terms);
            level.charge(tokens.try_into().unwrap_or(u32::MAX), terms);
            self.expires = terms.now.mono.after(level.time_until(0, terms));
        }
    }
}

/// The tokens of a bucket that are not available to a new request, apart from those in use.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::managed) struct Withheld {
    pub(in crate::managed) reserve: u64,
    pub(in crate::managed) waiting: u64,
}

impl Store {
    /// The record of a stored bucket, the tokens in use, and the bucket's terms. A new record takes
    /// all tokens in use as unconfirmed, except the last `uncounted`.
    fn share<'a>(
        &mut self,
        (rule, others): (&'a LimitRule, &[ClusterId]),
        name: &[u8],
        uncounted: u64,
        now: Now,
    ) -> Option<(&mut Share, u64, Terms<'a>)> {
        let terms = self.terms(rule, rule.quota_of(name)?, now);
        let (_, bucket) = self.buckets.get_mut(self.buckets.find(name)?)?;
        let mut state = bucket.entry.state.clone();
        state.advance(terms);
        let used = state.used(terms);
        let share = bucket.share.get_or_insert_with(|| {
            let (first, tokens) = (self.last_mark, used.saturating_sub(uncounted));
            self.last_mark += tokens.min(u32::MAX.into());
            let level =
                (rule.algorithm == Algorithm::TokenBucket).then(|| State::new(rule.algorithm));
            let (confirmed, expires) = (Vec::new(), Nanos(0));
            let mut share =
                Share { first, last: self.last_mark, confirmed, level, expires, waiting: 0 };
            share.charge_level(tokens.saturating_mul(others.len() as u64 + 1), terms);
            Box::new(share)
        });
        share.level.take_if(|_| rule.algorithm != Algorithm::TokenBucket);
        Some((share, used, terms))
    }

    /// The tokens that a bucket withholds while it is shared with the clusters `others`.
    pub(in crate::managed) fn withheld(
        &mut self,
        (rule, others): (&LimitRule, &[ClusterId]),
        name: &[u8],
        now: Now,
    ) -> Withheld {
        let Some((share, used, terms)) = self.share((rule, others), name, 0, now) else {
            return Withheld::default();
        };
        let unconfirmed = others.iter().map(|id| share.unconfirmed_by(*id)).max().unwrap_or(0);
        let reserve_for = |tokens: u64| tokens.saturating_mul(others.len() as u64);
        let reserve = match &mut share.level {
            // Tokens of earlier windows are no longer in use.
            None => reserve_for(unconfirmed.min(used)),
            Some(level) => {
                level.advance(terms);
                let (needed, held) =
                    (reserve_for(unconfirmed), level.used(terms).saturating_sub(used));
                level.release(held.saturating_sub(needed).try_into().unwrap_or(u32::MAX), 0);
                held.min(needed)
            }
        };
        Withheld { reserve, waiting: share.waiting }
    }

    /// Tokens that a sliding window frees within `time`; 0 for other algorithms.
    pub(in crate::managed) fn freed_within(
        &self,
        rule: &LimitRule,
        name: &[u8],
        time: Nanos,
        now: Now,
    ) -> Option<u64> {
        let terms = self.terms(rule, rule.quota_of(name)?, now);
        let mut state = self.buckets.get(self.buckets.find(name)?)?.1.entry.state.clone();
        state.advance(terms);
        Some(state.freed_within(time, terms))
    }

    /// Records an operation of this cluster that has taken `tokens`, or else returned some, and
    /// queues the bucket for the other clusters.
    pub(in crate::managed) fn count_shared(
        &mut self,
        (rule, others): (&LimitRule, &[ClusterId]),
        name: &[u8],
        tokens: u32,
        now: Now,
    ) {
        let tokens = u64::from(tokens);
        let Some((share, used, terms)) = self.share((rule, others), name, tokens, now) else {
            return;
        };
        if tokens == 0 && used == 0 {
            share.level.iter_mut().for_each(|level| *level = State::new(rule.algorithm));
        }
        share.charge_level(tokens * (others.len() as u64 + 1), terms);
        // A refund or a reset must be confirmed, too.
        share.last += tokens.max(1);
        self.last_mark += tokens.max(1);
        self.queue_share(name);
    }

    /// Merges the state that another cluster has sent.
    pub(in crate::managed) fn merge_shared(
        &mut self,
        (rule, others): (&LimitRule, &[ClusterId]),
        copy: SharedState<'_>,
        now: Now,
    ) {
        let before = self.share((rule, others), copy.name, 0, now).map_or(0, |(_, used, _)| used);
        let (entry, transit) = if rule.algorithm == Algorithm::TokenBucket {
            (decode(copy.state, copy.max_transit, now.mono), Nanos(copy.max_transit.0.max(1)))
        } else {
            // Windows end at the same Unix time in all clusters.
            let nanos = |micros: u64| Nanos(micros.saturating_mul(1_000));
            let age = nanos(now.wall_us.saturating_sub(copy.wall_us));
            let ahead = nanos(copy.wall_us.saturating_sub(now.wall_us)).min(rule.period);
            (decode(copy.state, age, now.mono.after(ahead)), Nanos(0))
        };
        let Some(entry) = entry else { return };
        self.merge_entry(rule, copy.name, entry, transit, now);
        if let Some((share, used, terms)) = self.share((rule, others), copy.name, u64::MAX, now) {
            share.charge_level(used.saturating_sub(before), terms);
        }
    }

    fn existing_share(&mut self, name: &[u8]) -> Option<&mut Share> {
        self.buckets.get_mut(self.find(name)?)?.1.share.as_deref_mut()
    }

    /// Records that `cluster` has merged the bucket's tokens up to `mark`.
    pub(in crate::managed) fn confirm(&mut self, name: &[u8], cluster: ClusterId, mark: u64) {
        let Some(share) = self.existing_share(name) else { return };
        let mark = mark.clamp(share.first, share.last);
        match share.confirmed.iter_mut().find(|(id, _)| *id == cluster) {
            Some((_, confirmed)) => *confirmed = mark.max(*confirmed),
            None => share.confirmed.push((cluster, mark)),
        }
    }

    /// Adds to the tokens of the requests that wait for a bucket, or subtracts from them.
    pub(in crate::managed) fn count_waiting(&mut self, name: &[u8], tokens: i64) {
        if let Some(share) = self.existing_share(name) {
            share.waiting = share.waiting.saturating_add_signed(tokens);
        }
    }

    /// Takes all usage of a bucket as unconfirmed, after another node's copy has changed it.
    pub(in crate::managed) fn forget_confirmations(&mut self, name: &[u8]) {
        if let Some((_, bucket)) = self.find(name).and_then(|place| self.buckets.get_mut(place)) {
            bucket.share = None;
        }
    }

    /// Makes the last mark of a bucket unconfirmed, so that it is sent until all clusters have
    /// confirmed it again. Repeated calls reserve no more than that one token.
    pub(in crate::managed) fn request_confirmation(&mut self, place: Place) {
        if let Some(share) = self.buckets.get_mut(place).and_then(|(_, it)| it.share.as_mut()) {
            if share.last == share.first {
                share.last += 1;
                self.last_mark += 1;
            }
            let previous = share.last - 1;
            share.confirmed.iter_mut().for_each(|(_, mark)| *mark = previous.min(*mark));
        }
    }

    pub(in crate::managed) fn has_share(&self, place: Place) -> bool {
        self.buckets.get(place).is_some_and(|(_, bucket)| bucket.share.is_some())
    }

    /// The mark of a bucket's latest token, if `cluster` has not confirmed it.
    pub(in crate::managed) fn unconfirmed_mark(
        &mut self,
        (rule, others): (&LimitRule, &[ClusterId]),
        name: &[u8],
        cluster: ClusterId,
        now: Now,
    ) -> Option<u64> {
        let (share, ..) = self.share((rule, others), name, 0, now)?;
        (share.unconfirmed_by(cluster) > 0).then_some(share.last)
    }
}
