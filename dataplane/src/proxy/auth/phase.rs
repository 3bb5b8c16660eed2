//! Takes a request through the methods of its AuthPolicies, and resumes it after each wait.

use credentials::TokenError;
use shards::time::Nanos;

use super::workers::{Job, VerificationResult};
use super::{
    Attempt, AuthPlan, Authentication, Method, MethodProgress, Outcome, Rejection, RuleAuth,
};
use crate::driver::Driver;
use crate::http::{self, Fields};
use crate::proxy::HttpProxy;
use crate::proxy::error::ProxyError;
use crate::proxy::exchange::{ExchangeId, Wait};
use crate::proxy::phases::{Incoming, RequestAction, Resume, Routed};
use crate::shard::Context;

/// How long a request waits for its token's signing key to be fetched.
const KEYS_TIMEOUT: Nanos = Nanos(3 * Nanos::SECOND.0);
const KEYS_POLL_INTERVAL: Nanos = Nanos(20 * Nanos::MILLISECOND.0);

/// Why a request does not proceed past authentication: it must wait, or it is rejected.
enum AuthInterrupt {
    Wait(Wait),
    /// The forward authentication service of the current policy must be asked.
    NeedsSubrequest,
    /// The request is rejected for this reason, or for having no credentials.
    Reject(Option<Rejection>),
}

impl RuleAuth {
    /// Whether the request is a CORS preflight that a filter answers itself, and that therefore
    /// needs no credentials.
    pub(in crate::proxy) fn exempts(
        &self,
        method: http::Method,
        bytes: &[u8],
        fields: &Fields,
    ) -> bool {
        let has = |name: &[u8]| fields.forwarded(bytes, name).next().is_some();
        self.answers_preflights
            && method == http::Method::Options
            && has(b"origin")
            && has(b"access-control-request-method")
    }
}

impl HttpProxy {
    /// Runs the request's AuthPolicies. Returns `None` once all of them have accepted the request.
    pub(in crate::proxy) fn authenticate(
        &mut self,
        routed: &Routed<'_>,
    ) -> Result<Option<RequestAction>, ProxyError> {
        let Incoming { id, bytes, head, .. } = routed.incoming;
        self.discard_outdated_verdict(routed);
        let served = self.served.get();
        let (Some(rule), Some(exchange)) = (served.auth(routed.rule), self.exchanges.get(id))
        else {
            return Ok(None);
        };
        rule.omit_forged_headers(&mut self.scratch.fields, bytes);
        let spare = &mut self.auth.spare;
        let mut auth = exchange.routing.auth.take().or_else(|| spare.pop()).unwrap_or_default();
        if !exchange.request.is_complete {
            auth.identity_headers.clone_from(&rule.identity_headers);
        }
        auth.is_preflight = rule.exempts(head.method, bytes, &self.scratch.fields);
        let stop =
            if auth.is_preflight { None } else { self.try_policies(routed, &mut auth).err() };
        let served = self.served.get();
        let (Some(rule), Some(exchange)) = (served.auth(routed.rule), self.exchanges.get(id))
        else {
            return Ok(None);
        };
        let auth = exchange.routing.auth.insert(auth);
        if self.observers.log.is_on() {
            let denier = rule
                .policies
                .get(auth.passed)
                .filter(|_| matches!(stop, Some(AuthInterrupt::Reject(_))));
            auth.write_log_fields(&rule.logged_claims, denier);
        }
        let Some(stop) = stop else { return Ok(None) };
        exchange.deadlines.apply(served.rule_plans[routed.rule.0 as usize].timeouts);
        let (policy, headers) = (&rule.policies[auth.passed], &mut exchange.response.extra_headers);
        match stop {
            AuthInterrupt::Wait(wait) => Ok(Some(RequestAction::Wait(wait))),
            AuthInterrupt::NeedsSubrequest => {
                self.ask_forward_service(routed).map(|()| Some(RequestAction::Wait(Wait::Filter)))
            }
            AuthInterrupt::Reject(Some(Rejection::Forward)) => {
                if auth.response.lacks_challenge() {
                    policy.write_challenges(None, headers);
                }
                self.relay_forward_response(routed).map(Some)
            }
            AuthInterrupt::Reject(rejection) => {
                let error = rejection.map_or(ProxyError::NoCredentials, Rejection::error);
                if error.status() == 401 {
                    policy.write_challenges(rejection, headers);
                }
                Err(error)
            }
        }
    }

    /// Lets a request begin its authentication again if its policies have changed during a subrequest.
    #[inline]
    fn discard_outdated_verdict(&mut self, routed: &Routed<'_>) {
        let id = routed.incoming.id;
        let auth = self.exchanges.get(id).and_then(|it| it.routing.auth.as_mut());
        let Some(plan) = auth.and_then(|auth| auth.asking_plan.take()) else { return };
        if !self.served.get().auth(routed.rule).is_some_and(|it| it.has_same_policies(&plan.auth)) {
            self.end_authentication(id);
        }
    }

    /// Evaluates the request's AuthPolicies, resuming at the first authentication method that has
    /// not been tried.
    #[inline]
    fn try_policies(
        &mut self,
        routed: &Routed<'_>,
        auth: &mut Authentication,
    ) -> Result<(), AuthInterrupt> {
        let policies = self.served.get().auth(routed.rule).map_or(&[][..], |rule| &rule.policies);
        while let Some(policy) = policies.get(auth.passed) {
            let presented = policy.presented(routed.incoming.bytes, &self.scratch.fields);
            let presented =
                presented.map_err(|rejection| AuthInterrupt::Reject(Some(rejection)))?;
            let attempt = match (auth.progress.outcome.take(), Method::ALL.get(auth.progress.tried))
            {
                (Some(outcome), _) => Attempt::Decided(outcome),
                (None, Some(method)) => {
                    let cache = (Some(&self.auth.tokens), self.now.wall_us);
                    policy.attempt(*method, presented, cache, &mut auth.identity)
                }
                (None, None) if policy.config.is_optional && auth.progress.rejection.is_none() => {
                    Attempt::Decided(Outcome::Accepted)
                }
                (None, None) => return Err(AuthInterrupt::Reject(auth.progress.rejection)),
            };
            let outcome = match attempt {
                Attempt::Decided(outcome) => outcome,
                Attempt::NeedsSubrequest => return Err(AuthInterrupt::NeedsSubrequest),
                Attempt::Verify(mut job) => {
                    let (id, now) = (routed.incoming.id, self.now.mono);
                    auth.progress.await_keys(&mut job, now)?;
                    let client =
                        self.exchanges.peek(id).map_or(routed.incoming.peer.ip, |it| it.client_ip);
                    if self.auth.workers.enqueue(id, &job, client, now) {
                        auth.job = Some(job);
                        return Err(AuthInterrupt::Wait(Wait::Filter));
                    }
                    Outcome::Rejected(Rejection::Busy)
                }
            };
            auth.record(policy, outcome)?;
        }
        Ok(())
    }

    /// Whether a worker thread has finished verifying credentials. This must be polled, since a
    /// result wakes the shard without an I/O event.
    #[inline]
    pub(crate) fn has_verified_credentials(&self) -> bool {
        self.auth.workers.has_done()
    }

    /// Continues the requests that have waited for a worker thread.
    pub(in crate::proxy) fn complete_verifications<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        while let Some((id, done)) = self.auth.workers.pop_done() {
            let now = self.now;
            if let Some(auth) = self.exchanges.get(id).and_then(|it| it.routing.auth.as_mut()) {
                auth.job = None;
                match done.outcome(now.wall_us, &mut auth.identity) {
                    Outcome::Rejected(Rejection::Token(TokenError::KeysPending)) => {
                        auth.progress.keys_deadline = Some(now.mono.after(KEYS_TIMEOUT));
                    }
                    outcome => auth.progress.outcome = Some(outcome),
                }
            }
            if let VerificationResult::Token { verifier, token, content: Ok(content) } = done {
                if self.exchanges.peek(id).is_some_and(|it| it.peer.direction.is_some()) {
                    self.auth.tokens.limit_for_sidecar();
                }
                self.auth.tokens.insert(verifier, token, content, now.wall_us);
            }
            self.resume_request(cx, id, Wait::Filter, Resume::Start);
        }
    }

    /// Submits the credentials queued in this event loop iteration to the worker threads for
    /// verification.
    #[inline]
    pub(in crate::proxy) fn submit_verifications(&mut self, driver: &impl Driver) {
        let take_job = |id| {
            let routing = &mut self.exchanges.get(id)?.routing;
            routing.wait.and(routing.auth.as_mut()?.job.take())
        };
        self.auth.workers.submit(driver, self.now.mono, take_job);
    }

    /// Releases an exchange's authentication state and abandons its subrequest, when the exchange
    /// ends or is routed again.
    #[inline]
    pub(in crate::proxy) fn end_authentication(&mut self, id: ExchangeId) {
        if let Some(auth) = self.exchanges.get(id).and_then(|it| it.routing.auth.take()) {
            self.subrequests.abandon(auth.subrequest);
            self.auth.recycle(auth);
        }
    }
}

impl Authentication {
    /// Records a method's outcome, and advances to the next policy or the next method.
    #[inline]
    fn record(&mut self, policy: &AuthPlan, outcome: Outcome) -> Result<(), AuthInterrupt> {
        match outcome {
            Outcome::Accepted => {
                (self.passed, self.progress) = (self.passed + 1, MethodProgress::default())
            }
            Outcome::Absent => self.progress.tried += 1,
            Outcome::Rejected(Rejection::Forward)
                if policy.config.is_optional && self.response.asks_for_login() =>
            {
                self.progress.tried += 1;
            }
            Outcome::Rejected(last @ (Rejection::Forward | Rejection::ForwardFailed)) => {
                return Err(AuthInterrupt::Reject(Some(last)));
            }
            Outcome::Rejected(rejection) => {
                self.progress.rejection.get_or_insert(rejection);
                self.progress.tried += 1;
            }
        }
        Ok(())
    }
}

impl MethodProgress {
    /// Delays a request whose token has an unknown signing key while the issuer's keys are being
    /// fetched. The token is then verified once more, without another fetch.
    fn await_keys(&self, job: &mut Job, now: Nanos) -> Result<(), AuthInterrupt> {
        if let (Some(deadline), Job::Token { verifier, may_refetch, .. }) =
            (self.keys_deadline, job)
        {
            if verifier.keys().is_fetching() && now < deadline {
                return Err(AuthInterrupt::Wait(Wait::Delay(now.after(KEYS_POLL_INTERVAL))));
            }
            *may_refetch = false;
        }
        Ok(())
    }
}
