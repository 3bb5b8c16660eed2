//! The timeouts of one exchange.

use base::time::Nanos;
use routing::config::Timeouts;

use super::upload_credit::UploadCredit;

/// An effectively infinite duration that is still safe to add to the current time.
pub(crate) const FOREVER: Nanos = Nanos(u64::MAX / 4);

/// The timeouts of a rule. [`FOREVER`] means no limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RuleTimeouts {
    request: Nanos,
    attempt: Nanos,
    /// The idle timeout for the backend's response: the `responseTimeout` setting, or the rule's
    /// own timeout if that is longer.
    idle: Nanos,
}

#[derive(Debug, Default)]
pub(crate) struct Deadlines {
    /// When the request's head was complete.
    pub(crate) started: Nanos,
    /// When the request reached its rule, from which that rule's timeout counts.
    pub(crate) routed: Nanos,
    /// Deadline of the whole request, including retries.
    pub(crate) request: Nanos,
    /// The client's own deadline, from `grpc-timeout`.
    pub(crate) client: Nanos,
    /// Deadline of the current attempt. Extended by the time spent waiting for the client.
    pub(crate) attempt: Nanos,
    pub(crate) attempt_timeout: Nanos,
    /// How long the backend may go without making progress before it counts as stalled.
    pub(crate) idle_timeout: Nanos,
    pub(crate) last_progress: Nanos,
    /// When the proxy began to wait for more of the request body, having forwarded all of it so
    /// far.
    pub(crate) awaiting_client_since: Option<Nanos>,
    /// When the response was paused because the client reads slowly.
    pub(crate) paused_since: Option<Nanos>,
    /// Start of the interval over which the request body's transfer rate is measured.
    pub(crate) body_checked_at: Nanos,
    pub(crate) body_checked_bytes: u64,
    /// Limits slow uploads unless `bodyTimeout` is set.
    pub(crate) upload_credit: UploadCredit,
}

impl RuleTimeouts {
    pub(crate) fn new(timeouts: Timeouts, response_timeout: Nanos) -> Self {
        let limit = |timeout: Option<Nanos>| timeout.filter(|it| *it > Nanos(0)).unwrap_or(FOREVER);
        let configured = [timeouts.request, timeouts.backend].into_iter().filter(Option::is_some);
        Self {
            request: limit(timeouts.request),
            attempt: limit(timeouts.backend),
            idle: configured.map(limit).fold(response_timeout, Nanos::max),
        }
    }
}

impl Deadlines {
    /// The deadlines of a request whose rule is not known yet.
    #[inline]
    pub(crate) fn new(now: Nanos, client_timeout: Nanos, idle_timeout: Nanos) -> Self {
        Self {
            started: now,
            routed: now,
            request: now.after(client_timeout),
            client: now.after(client_timeout),
            attempt: now.after(FOREVER),
            attempt_timeout: FOREVER,
            idle_timeout,
            last_progress: now,
            body_checked_at: now,
            ..Self::default()
        }
    }

    /// Ends the timeouts of a rule that the request leaves. The client's own deadline stays.
    pub(crate) fn restart(&mut self, now: Nanos) {
        let Self { started, client, .. } = *self;
        *self = Self { started, client, request: client, ..Self::new(now, FOREVER, FOREVER) };
    }

    /// Applies a rule's timeouts.
    #[inline]
    pub(crate) fn apply(&mut self, timeouts: RuleTimeouts) {
        self.request = self.routed.after(timeouts.request).min(self.client);
        (self.attempt_timeout, self.idle_timeout) = (timeouts.attempt, timeouts.idle);
    }

    #[inline]
    pub(crate) fn start_attempt(&mut self, now: Nanos) {
        self.attempt = now.after(self.attempt_timeout);
        (self.awaiting_client_since, self.paused_since) = (None, None);
    }

    /// The duration of the current attempt, excluding time spent waiting for the client.
    pub(crate) fn attempt_duration(&self, now: Nanos) -> Nanos {
        now.since(self.attempt.since(self.attempt_timeout))
    }

    /// Appends a `Server-Timing` header line for a response head that arrived at `now`.
    #[cold]
    pub(crate) fn write_server_timing(&self, now: Nanos, out: &mut Vec<u8>) {
        use std::io::Write;

        let total = now.since(self.started);
        let backend = self.attempt_duration(now).min(total);
        let [proxy, backend] = [total.since(backend), backend].map(|time| time.0 as f64 / 1e6);
        // Writing to a vector cannot fail.
        let _ = write!(out, "Server-Timing: proxy;dur={proxy:.3}, backend;dur={backend:.3}\r\n");
    }

    /// Records that the client has sent more of the body. Returns whether the attempt's timeout
    /// resumes.
    #[inline]
    pub(crate) fn client_has_sent(&mut self, now: Nanos) -> bool {
        self.last_progress = now;
        let Some(since) = self.awaiting_client_since.take() else { return false };
        self.attempt = self.attempt.after(now.since(since));
        self.attempt_timeout < FOREVER
    }

    /// Records that the client has read enough for the response to resume.
    pub(crate) fn client_has_read(&mut self, now: Nanos) {
        self.last_progress = now;
        if let Some(since) = self.paused_since.take() {
            self.attempt = self.attempt.after(now.since(since));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_or_zero_timeout_is_no_limit() {
        let (second, minute, long) =
            (Nanos::SECOND, Nanos(60 * Nanos::SECOND.0), Nanos(90 * Nanos::SECOND.0));
        for (request, backend, expected) in [
            (None, None, (FOREVER, FOREVER, minute)),
            (Some(second), Some(Nanos(0)), (second, FOREVER, FOREVER)),
            (Some(second), None, (second, FOREVER, minute)),
            (Some(long), Some(second), (long, second, long)),
        ] {
            let timeouts = RuleTimeouts::new(Timeouts { request, backend }, minute);
            assert_eq!((timeouts.request, timeouts.attempt, timeouts.idle), expected);
        }
    }
}
