//! Records the last failure of each endpoint for the admin port and the resolver, and logs failures
//! at a limited rate.

#![forbid(unsafe_code)]

use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use base::time::Nanos;
use routing::balance::FAILURES;
use routing::config::BackendId;

use crate::active_config::ActiveConfig;
use crate::backend::target::Target;
use crate::error::ProxyError;

const LOG_TARGET: &str = "dataplane::proxy::endpoint_failure";

/// Minimum interval between failure logs for one endpoint. Without it, intermittent failures would
/// flood the log.
const SILENCE: Nanos = Nanos(10 * Nanos::SECOND.0);
/// Offset that is added to a gRPC status to encode it in the `u32` of an endpoint's last failure.
/// Other ranges encode an HTTP status, [`NOT_SERVING`] or a [`ProxyError`].
const FIRST_GRPC_STATUS: u32 = 1_000;
const NOT_SERVING: u32 = 1_999;
const FIRST_ERROR: u32 = 2_000;

/// Why a request or health check failed at an endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The response had a failure status.
    Status(u16),
    /// A gRPC call ended with this status.
    GrpcStatus(u8),
    /// A gRPC health check returned a status other than SERVING.
    NotServing,
    /// The endpoint sent no valid response.
    Error(ProxyError),
}

impl Failure {
    pub(crate) fn is_timeout(self) -> bool {
        matches!(
            self,
            Self::Error(
                ProxyError::ConnectTimeout | ProxyError::ResponseTimeout | ProxyError::Stalled
            )
        )
    }
}

impl From<ProxyError> for Failure {
    fn from(error: ProxyError) -> Self {
        Self::Error(error)
    }
}

/// Formats the failure as in the access log: `connect_failed`, `status 503`.
impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Status(status) => write!(f, "status {status}"),
            Self::GrpcStatus(code) => write!(f, "grpc-status {code}"),
            Self::NotServing => f.write_str("not_serving"),
            Self::Error(error) => f.write_str(error.label()),
        }
    }
}

/// The last failure of an endpoint.
#[derive(Debug, Default)]
pub(crate) struct LastFailure {
    /// The encoded [`Failure`]; 0 before the first failure.
    number: AtomicU32,
    silent_until: AtomicU64,
    /// Whether the failure has happened since the last [`ActiveConfig::take_failed_names`].
    is_new: AtomicBool,
}

impl LastFailure {
    /// The last failure, if there has been one.
    pub(crate) fn get(&self) -> Option<Failure> {
        match self.number.load(Ordering::Relaxed) {
            0 => None,
            status @ 1..FIRST_GRPC_STATUS => Some(Failure::Status(status as u16)),
            code @ FIRST_GRPC_STATUS..NOT_SERVING => {
                Some(Failure::GrpcStatus((code - FIRST_GRPC_STATUS) as u8))
            }
            NOT_SERVING => Some(Failure::NotServing),
            error => ProxyError::all().nth((error - FIRST_ERROR) as usize).map(Failure::Error),
        }
    }

    pub(crate) fn set(&self, failure: Failure) {
        let number = match failure {
            Failure::Status(status) => status.into(),
            Failure::GrpcStatus(code) => FIRST_GRPC_STATUS + u32::from(code),
            Failure::NotServing => NOT_SERVING,
            Failure::Error(error) => FIRST_ERROR + error.index() as u32,
        };
        self.number.store(number, Ordering::Relaxed);
        self.is_new.store(true, Ordering::Relaxed);
    }

    fn take_new(&self) -> bool {
        // Load first, so that the shards keep the cache line of a healthy endpoint.
        self.is_new.load(Ordering::Relaxed) && self.is_new.swap(false, Ordering::Relaxed)
    }

    /// Rate-limits the log of an endpoint's failures. Returns whether one may be logged now, and if
    /// so suppresses further ones for `SILENCE`.
    fn may_log(&self, now: Nanos) -> bool {
        let (until, order) = (self.silent_until.load(Ordering::Relaxed), Ordering::Relaxed);
        let next = now.after(SILENCE).0;
        until <= now.0 && self.silent_until.compare_exchange(until, next, order, order).is_ok()
    }
}

impl ActiveConfig {
    /// Records a failure of an endpoint. Returns whether that ejected it.
    pub(crate) fn endpoint_failed(&self, target: &Target, failure: Failure, now: Nanos) -> bool {
        let Some(endpoint) = self.find(target) else { return false };
        let (address, state) = (target.address, &endpoint.shared);
        if failure == Failure::Error(ProxyError::NoPort) {
            if state.failure.may_log(now) {
                tracing::warn!(
                    target: LOG_TARGET, %address,
                    "the node has no free local port for a backend (EADDRNOTAVAIL); widen \
                     net.ipv4.ip_local_port_range"
                );
            }
            return false;
        }

        state.failure.set(failure);
        if state.health.failures() == 0 && state.failure.may_log(now) {
            tracing::warn!(target: LOG_TARGET, %address, cause = %failure, "a request to a backend has failed");
        }
        let is_ejected = state.health.failed(now);
        if is_ejected {
            tracing::warn!(
                target: LOG_TARGET, %address,
                cause = %failure,
                "an endpoint has failed {FAILURES} times in a row. For a while it only gets requests if \
                 no other endpoint of its Service works"
            );
        }
        is_ejected
    }

    /// The DNS names of the backends at which a request or a health check has failed since the last
    /// call. Their addresses may be outdated.
    pub fn take_failed_names(&self) -> BTreeSet<&str> {
        let mut names = BTreeSet::new();
        // Backends share endpoints, and a failure can only be taken once.
        let mut failed_endpoints = BTreeSet::new();

        for backend in (0..self.config.backends()).map(BackendId) {
            let view = self.config.backend(backend);
            if view.names().len() == 0 {
                continue;
            }

            for index in self.members(backend) {
                let state = &self.endpoints[index as usize].shared;
                if state.failure.take_new() | state.failed_check.take_new() {
                    failed_endpoints.insert(index);
                }
            }

            if self.members(backend).any(|index| failed_endpoints.contains(&index)) {
                names.extend(view.names().map(|(name, _)| name));
            }
        }

        names
    }

    /// Records a success (a response or an accepted connection) in an endpoint's health state.
    /// `sent_at` is when the request started.
    #[inline]
    pub(crate) fn endpoint_succeeded(&self, target: &Target, sent_at: Nanos) {
        if let Some(endpoint) = self.find(target) {
            endpoint.shared.health.succeeded(sent_at);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use routing::config::RuleId;
    use routing::config::input::{Backend, ConfigInput};

    use super::*;
    use crate::{ActiveInputs, EndpointRegistry, ResolvedName};

    #[test]
    fn a_failure_reports_the_names_of_its_endpoint_once() {
        let backend = |name: &str| Backend {
            name: name.into(),
            names: vec![(name.into(), 80)],
            ..Backend::default()
        };
        let mut config = ConfigInput::default();
        let mut inputs = ActiveInputs::default();
        for (name, host) in [("app.test", 1), ("alias.test", 1), ("other.test", 2)] {
            let first = vec![(SocketAddr::from(([192, 0, 2, host], 80)), 1)];
            inputs.resolved.insert((name.into(), 80), ResolvedName { first, reserve: Vec::new() });
            config.backends.push(backend(name));
        }

        let config = config.compile().unwrap();
        let served = EndpointRegistry::new(1).activate_with(config, &[], &inputs).unwrap();
        assert!(served.take_failed_names().is_empty());

        let target = served.target(0, RuleId(0), BackendId(0));
        served.endpoint_failed(&target, ProxyError::ConnectFailed.into(), Nanos::SECOND);
        assert_eq!(served.take_failed_names(), BTreeSet::from(["alias.test", "app.test"]));
        assert!(served.take_failed_names().is_empty());
    }

    #[test]
    fn last_failure_is_stored_and_logging_is_rate_limited() {
        let last = LastFailure::default();
        assert_eq!(last.get(), None);
        for (failure, text) in [
            (Failure::Status(503), "status 503"),
            (ProxyError::SlowHead.into(), "slow_head"),
            (ProxyError::ConnectFailed.into(), "connect_failed"),
        ] {
            last.set(failure);
            assert_eq!((last.get(), failure.to_string()), (Some(failure), text.into()));
        }
        let second = Nanos::SECOND.0;
        let logged = [1, 2, 10, 11, 12].map(|at| last.may_log(Nanos(at * second)));
        assert_eq!(logged, [true, false, false, true, false]);
    }
}
