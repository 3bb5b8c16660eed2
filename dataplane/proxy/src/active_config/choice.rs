//! Selects the endpoint for a request: by least load, round robin or consistent hash.

#![forbid(unsafe_code)]

use base::time::Nanos;
use routing::balance::{self, EndpointSet, Policy};
use routing::config::{BackendId, Balance, RuleId};

use super::{ActiveConfig, Endpoint};
use crate::backend::target::{FailedEndpoints, Target};
use crate::backend::upstream_pool::UpstreamPool;

/// Per-shard and per-request inputs of endpoint selection.
pub(crate) struct SelectionInput<'a> {
    pub(crate) pool: &'a UpstreamPool,
    /// Round-robin counter of each backend.
    pub(crate) turns: &'a mut Vec<u64>,
    pub(crate) random: u64,
    /// Hash key of the request, for consistent hashing.
    pub(crate) key: u64,
    pub(crate) now: Nanos,
    /// Endpoints at which this request has already failed. The balancer prefers any other endpoint.
    pub(crate) failed: FailedEndpoints,
}

impl ActiveConfig {
    /// Selects an endpoint of `backend`.
    pub(crate) fn choose(
        &self,
        rule: RuleId,
        backend: BackendId,
        draw: SelectionInput<'_>,
    ) -> Option<Target> {
        let SelectionInput { pool, turns, mut random, key, now, failed } = draw;
        let not = failed.latest;
        let members = self.members.of(backend);
        let index = backend.0 as usize;
        let view = self.config.backend(backend);
        let (balance, slow_start) = (view.balance(), view.slow_start());
        let policy = match (balance, &self.key_tables[index]) {
            (Balance::RoundRobin, _) => Policy::RoundRobin,
            (Balance::ConsistentHash, Some(table)) => {
                random = key;
                Policy::Key(table)
            }
            _ => Policy::LeastLoad,
        };
        let is_timed = balance == Balance::PeakEwma;
        if turns.len() <= index {
            turns.resize(index + 1, 0);
        }
        let turn = turns[index];
        turns[index] = turn.wrapping_add(1);
        let of = |places: &[u32], policy| {
            let list = EndpointList {
                places,
                served: self,
                pool,
                is_timed,
                slow_start,
                random,
                now,
                failed,
            };
            if let ([only], None) = (places, not) {
                return Some((*only, !list.is_ejected(0)));
            }
            let not = not.and_then(|slot| places.iter().position(|at| self.slot_at(*at) == slot));
            let chosen = balance::choose(policy, &list, turn, random, not)?;
            Some((places[chosen], Some(chosen) != not && !list.is_ejected(chosen)))
        };
        // A Maglev table refers to positions in `first`.
        let places =
            if matches!(policy, Policy::Key(_)) { members.first } else { members.weighted };
        let (mut place, is_healthy) = of(places, policy)?;
        if !is_healthy {
            let tiers = self.members.reserve_tiers(backend);
            let mut choices = tiers.filter_map(|tier| of(tier, Policy::LeastLoad));
            place = choices.find(|(_, is_healthy)| *is_healthy).map_or(place, |(other, _)| other);
        }

        Some(Target { key, is_timed, failed, ..self.target(place, rule, backend) })
    }

    fn slot_at(&self, place: u32) -> u32 {
        self.endpoints[place as usize].slot
    }
}

/// A backend's candidate endpoints, with the load, slow start and failure data that the load
/// balancer needs to choose among them.
struct EndpointList<'a> {
    places: &'a [u32],
    served: &'a ActiveConfig,
    pool: &'a UpstreamPool,
    is_timed: bool,
    slow_start: Option<Nanos>,
    random: u64,
    now: Nanos,
    failed: FailedEndpoints,
}

impl EndpointList<'_> {
    fn at(&self, n: usize) -> &Endpoint {
        &self.served.endpoints[self.places[n] as usize]
    }
}

impl EndpointSet for EndpointList<'_> {
    fn len(&self) -> usize {
        self.places.len()
    }

    fn is_ejected(&self, n: usize) -> bool {
        let one = self.at(n);
        let health = &one.shared.health;
        health.is_out(self.now) || health.is_unchecked() || self.failed.contains(one.slot)
    }

    fn fallback_rank(&self, n: usize) -> u8 {
        let one = self.at(n);
        let health = &one.shared.health;
        u8::from(self.failed.contains(one.slot)) << 2
            | u8::from(health.is_down()) << 1
            | u8::from(health.is_out(self.now))
    }

    fn load(&self, n: usize) -> u64 {
        let slot = self.at(n).slot;
        let load = if self.is_timed {
            self.pool.time(slot, self.now)
        } else {
            self.pool.load(slot).into()
        };
        // Halved, so that the penalty also outweighs an endpoint that has never responded.
        load.min(u64::MAX / 2) + self.pool.error_penalty(slot, self.now)
    }

    fn is_skipped(&self, n: usize) -> bool {
        self.slow_start.is_some_and(|span| {
            let one = self.at(n);
            one.shared.health.is_skipped(span, self.now, self.random ^ u64::from(one.slot) << 40)
        })
    }
}
