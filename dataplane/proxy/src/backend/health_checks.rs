//! Schedules active health checks, and publishes their results. `probe` runs a single check.
//!
//! Each endpoint is checked by one shard, chosen by the endpoint's number. All shards see the
//! result.

use std::collections::HashSet;
use std::sync::Arc;

use base::time::Nanos;
use base::timer_wheel::TimerWheel;
use driver::Driver;
use driver::telemetry::ProxyStats;
use routing::balance::{CheckStreak, Outcome};
use routing::config::{BackendId, RuleId};

use super::endpoint_failure::Failure;
use super::target::Target;
use crate::Context;
use crate::HttpProxy;
use crate::active_config::{ActiveConfig, EndpointState};
use crate::error::ProxyError;
use crate::exchange::ExchangeId;

const LOG_TARGET: &str = "dataplane::proxy::health_checks";

/// Maximum number of health checks started per event loop iteration. Each takes about 20 us.
const PER_TURN: usize = 8;
/// Interval at which a sidecar probes its local application until that application starts
/// listening.
const PROGRAM_START_INTERVAL: Nanos = Nanos(100 * Nanos::MILLISECOND.0);

/// An endpoint that this shard checks.
#[derive(Debug)]
struct Check {
    target: Target,
    shared: Arc<EndpointState>,
    streak: CheckStreak,
    is_running: bool,
}

#[derive(Debug)]
pub(crate) struct HealthChecks {
    /// The endpoints that this shard health-checks, sorted by their node-wide endpoint number.
    list: Vec<Check>,
    /// Timers of the next health checks, keyed by index into `list`.
    due: TimerWheel<usize>,
    fired: Vec<usize>,
    /// Health check results that have not been applied yet. Only the first result per exchange is
    /// used.
    results: Vec<(ExchangeId, Result<(), Failure>)>,
}

impl HealthChecks {
    pub(crate) fn new(now: Nanos) -> Self {
        Self {
            list: Vec::new(),
            due: TimerWheel::new(now.0),
            fired: Vec::new(),
            results: Vec::new(),
        }
    }

    #[inline]
    pub(crate) fn next_deadline(&self) -> Option<u64> {
        self.due.next_deadline()
    }

    /// Queues the result of a health check. It is applied after the response parser has returned.
    pub(crate) fn report(&mut self, id: ExchangeId, result: Result<(), Failure>) {
        self.results.push((id, result));
    }

    pub(crate) fn has_results(&self) -> bool {
        !self.results.is_empty()
    }

    /// Adopts a new configuration. Endpoints that are still checked keep their counts of
    /// consecutive successes and failures.
    pub(crate) fn follow(
        &mut self,
        served: &ActiveConfig,
        (me, shards): (usize, usize),
        stats: &ProxyStats,
        now: Nanos,
    ) {
        let before = std::mem::take(&mut self.list);
        let rules = (0..served.config.rules()).map(|rule| served.config.rule(RuleId(rule)));
        let grpc_rules = rules.filter(|rule| rule.is_grpc());
        let grpc_backends: HashSet<_> =
            grpc_rules.flat_map(|rule| rule.backends().flatten().map(|id| id.0)).collect();
        let backends = (0..served.config.backends()).map(BackendId);
        for backend in backends.filter(|id| served.config.backend(*id).health_check().is_some()) {
            for place in served.members(backend) {
                let endpoint = &served.endpoints[place as usize];
                if endpoint.slot as usize % shards == me {
                    let mut target = served.target(place, RuleId(u32::MAX), backend); // of no rule
                    target.is_http2 |= grpc_backends.contains(&backend.0);
                    self.list.push(Check {
                        target,
                        shared: endpoint.shared.clone(),
                        streak: CheckStreak::default(),
                        is_running: false,
                    });
                }
            }
        }
        self.list.sort_by_key(|check| check.target.slot);
        self.list.dedup_by_key(|check| check.target.slot);
        for old in before {
            match self.find(old.target.slot) {
                Some(check) => (check.streak, check.is_running) = (old.streak, old.is_running),
                None => old.shared.health.set_down(false),
            }
        }
        self.due = TimerWheel::new(now.0);
        for index in 0..self.list.len() {
            self.due.insert(now.0, index);
        }
        stats.endpoints_down.set(self.count_down());
    }

    /// Counts the result of a check, and publishes the health of its endpoint. `None` says that the
    /// check could not run.
    fn record(
        &mut self,
        slot: u32,
        result: Option<Result<(), Failure>>,
        (served, stats): (&ActiveConfig, &ProxyStats),
        now: Nanos,
    ) {
        let Some(check) = self.find(slot) else { return };
        check.is_running = false;
        let (Some(result), Some(view)) =
            (result, served.config.backend(check.target.backend).health_check())
        else {
            return;
        };
        (if result.is_ok() { &stats.checks_passed } else { &stats.checks_failed }).add(1);
        if let Err(failure) = result {
            check.shared.failed_check.set(failure);
        }
        let (health, address) = (&check.shared.health, check.target.address);
        match check.streak.note(result.is_ok(), view.failures, view.passes) {
            Some(Outcome::Down) => {
                let reason = result.err().map_or_else(String::new, |failure| failure.to_string());
                let mut others = served
                    .members(check.target.backend)
                    .map(|place| &served.endpoints[place as usize]);
                match others.any(|it| it.slot != slot && !it.shared.health.is_down()) {
                    _ if served.is_sidecar() => {
                        tracing::warn!(target: LOG_TARGET, %address, why = reason, "the program fails its health check");
                    }
                    true => tracing::warn!(
                        target: LOG_TARGET, %address, why = reason, "an endpoint fails its health checks and gets no requests"
                    ),
                    false => tracing::warn!(
                        target: LOG_TARGET, %address, why = reason, "an endpoint fails its health checks; it still gets requests, since its \
                        Service has no other that passes them"
                    ),
                }
            }
            Some(Outcome::Up) => {
                tracing::info!(target: LOG_TARGET, %address, "an endpoint passes its health checks again");
                health.succeeded(now); // its earlier failures no longer count
                health.begins(now);
            }
            None if health.is_unchecked() => {}
            None => return,
        }
        health.set_down(check.streak.is_down());
        stats.endpoints_down.set(self.count_down());
    }

    fn find(&mut self, slot: u32) -> Option<&mut Check> {
        let index = self.list.binary_search_by_key(&slot, |check| check.target.slot).ok()?;
        Some(&mut self.list[index])
    }

    fn count_down(&self) -> u64 {
        self.list.iter().filter(|check| check.streak.is_down()).count() as u64
    }
}

impl HttpProxy {
    /// Starts the health checks that are due.
    pub(crate) fn begin_checks<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let (now, checks) = (self.now.mono, &mut self.backends.checks);
        if self.draining || checks.due.next_deadline().is_none_or(|next| next > now.0) {
            return;
        }
        checks.due.expire(now.0, PER_TURN, |index| checks.fired.push(index));
        checks.fired.reverse();
        while let Some(index) = self.backends.checks.fired.pop() {
            let check = &mut self.backends.checks.list[index];
            let target = check.target;
            let Some(view) = self.served.get().config.backend(target.backend).health_check() else {
                continue;
            };
            let health = &check.shared.health;
            let awaits_program = (health.is_down() || health.is_unchecked())
                && view.target.is_empty()
                && self.served.get().is_sidecar();
            let interval = if awaits_program {
                view.interval.min(PROGRAM_START_INTERVAL)
            } else {
                view.interval
            };
            self.backends.checks.due.insert(now.after(interval).0, index);
            if !std::mem::replace(&mut check.is_running, true)
                && let Err(error) = self.begin_probe(cx, target)
            {
                // A lack of descriptors, ports or memory says nothing of the endpoint.
                let is_shortage = matches!(
                    error,
                    ProxyError::NoDescriptor | ProxyError::NoPort | ProxyError::NoMemory
                );
                let result = (!is_shortage).then_some(Err(error.into()));
                self.backends.checks.record(
                    target.slot,
                    result,
                    (self.served.get(), &self.stats),
                    now,
                );
            }
        }
    }

    /// Applies the queued health check results, and closes their exchanges.
    #[inline]
    pub(crate) fn conclude_checks<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        for (id, result) in std::mem::take(&mut self.backends.checks.results) {
            let Some(target) = self.exchanges.peek(id).and_then(|it| it.attempt.target) else {
                continue;
            };
            let context = (self.served.get(), &*self.stats);
            let result = Some(result).filter(|it| *it != Err(ProxyError::NoPort.into()));
            self.backends.checks.record(target.slot, result, context, self.now.mono);
            self.detach_upstream(cx, id);
            self.exchanges.close(id, &mut self.io.buffers);
        }
    }
}
