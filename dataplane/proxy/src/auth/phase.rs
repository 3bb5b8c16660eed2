//! Takes a request through the methods of its AuthPolicies, and resumes it after each wait.

use base::time::{Nanos, Now};
use credentials::TokenError;
use driver::Driver;
use http_codec::Fields;

use super::workers::{Job, VerificationResult};
use super::{
    Attempt, AuthPlan, AuthRuntime, Authentication, Method, MethodProgress, Outcome, Rejection,
    RuleAuth, forward,
};
use crate::ActiveConfig;
use crate::error::ProxyError;
use crate::exchange::{Exchange, ExchangeId, Exchanges, Wait};
use crate::filtering::FilterRuntime;
use crate::phases::{Incoming, Stop};
use crate::rule_phases::{PhaseContext, PhaseResult};
use crate::subrequest::Subrequests;
use crate::views::RequestTarget;

/// How long a request waits for its token's signing key to be fetched.
const KEYS_TIMEOUT: Nanos = Nanos(3 * Nanos::SECOND.0);
const KEYS_POLL_INTERVAL: Nanos = Nanos(20 * Nanos::MILLISECOND.0);

/// Why a request does not proceed past authentication: it must wait, or it is rejected.
pub(super) enum AuthInterrupt {
    Wait(Wait),
    /// The forward authentication service of the current policy must be asked.
    NeedsSubrequest,
    /// The request is rejected for this reason, or for having no credentials.
    Reject(Option<Rejection>),
}

impl RuleAuth {
    /// Whether the request is a CORS preflight that a filter answers itself, and that therefore
    /// needs no credentials.
    #[inline]
    pub(crate) fn exempts(
        &self,
        method: http_codec::Method,
        bytes: &[u8],
        fields: &Fields,
    ) -> bool {
        let has = |name: &[u8]| fields.forwarded(bytes, name).next().is_some();
        self.answers_preflights
            && method == http_codec::Method::Options
            && has(b"origin")
            && has(b"access-control-request-method")
    }
}

/// The authentication resources of a shard, as one request uses them.
pub(crate) struct Authenticator<'a> {
    runtime: &'a mut AuthRuntime,
    subrequests: &'a mut Subrequests,
    /// Whether the result goes into the access log.
    is_logged: bool,
}

impl<'a> Authenticator<'a> {
    #[inline]
    pub(crate) fn new(
        runtime: &'a mut AuthRuntime,
        subrequests: &'a mut Subrequests,
        is_logged: bool,
    ) -> Self {
        Self { runtime, subrequests, is_logged }
    }

    /// Forgets the caller from an earlier rule, if the request's rule authenticates it again.
    #[inline]
    pub(crate) fn enter(&mut self, cx: &mut PhaseContext<'_>) {
        let Incoming { bytes, head, .. } = cx.routed.incoming;
        if let Some(auth) = cx.exchange.routing.auth.as_ref().filter(|_| cx.routed.is_rerouted)
            && let Some(rule) = cx.served.auth(cx.routed.rule)
            && auth.is_superseded_by(rule, cx.routed.path == head.target.path(bytes))
        {
            self.runtime.end(cx.exchange, self.subrequests);
        }
    }

    /// Whether the rule has checks with `beforeAuthentication`. If so, drops the headers that only
    /// an authentication service may set, which those checks must not see.
    #[inline]
    pub(crate) fn prepare_early_checks(&self, cx: &mut PhaseContext<'_>) -> bool {
        let auth = cx.served.auth(cx.routed.rule).filter(|auth| auth.has_early_checks);
        auth.inspect(|it| it.omit_forged_headers(&mut cx.scratch.fields, cx.routed.incoming.bytes))
            .is_some()
    }

    /// Runs the AuthPolicies on the client's view of the request, until all have accepted it.
    #[inline]
    pub(crate) fn authenticate(
        &mut self,
        cx: &mut PhaseContext<'_>,
        filters: &mut FilterRuntime,
    ) -> PhaseResult {
        if !cx.served.has_access_policies {
            return Ok(());
        }
        let Incoming { bytes, head, .. } = cx.routed.incoming;
        let rule = cx.served.auth(cx.routed.rule);
        if cx.exchange.routing.auth.as_mut().is_some_and(|auth| auth.is_verdict_outdated(rule)) {
            self.runtime.end(cx.exchange, self.subrequests);
        }
        let Some(rule) = rule else { return Ok(()) };
        rule.omit_forged_headers(&mut cx.scratch.fields, bytes);
        let spare = &mut self.runtime.spare;
        let mut auth = cx.exchange.routing.auth.take().or_else(|| spare.pop()).unwrap_or_default();
        if !cx.exchange.request.is_complete {
            auth.identity_headers.clone_from(&rule.identity_headers);
        }
        auth.is_preflight = rule.exempts(head.method, bytes, &cx.scratch.fields);
        let policies = if auth.is_preflight { &[] } else { &rule.policies[..] };
        let stop = self.try_policies(cx, policies, &mut auth).err().map(|it| (auth.passed, it));
        if self.is_logged {
            auth.write_log_fields(&rule.logged_claims, None);
        }
        cx.exchange.routing.auth = Some(auth);
        stop.map_or(Ok(()), |stop| Err(self.interrupt(cx, filters, stop, None)?))
    }

    /// Asks the forward authentication services about a rewritten path and query, until all of them
    /// have allowed it.
    pub(crate) fn check_rewrite(
        &mut self,
        cx: &mut PhaseContext<'_>,
        filters: &mut FilterRuntime,
        target: RequestTarget<'_>,
    ) -> PhaseResult {
        let rule = cx.served.auth(cx.routed.rule).filter(|rule| rule.has_forward());
        let auth = cx.exchange.routing.auth.as_mut().filter(|_| target != cx.routed.target());
        let stop = rule.zip(auth).and_then(|(rule, it)| it.check_rewrite(rule, target).err());
        stop.map_or(Ok(()), |stop| Err(self.interrupt(cx, filters, stop, Some(target))?))
    }

    /// Makes the request wait for the policy at `position`, or rejects it. `rewritten` is the
    /// target in question, unless that is the client's.
    fn interrupt(
        &mut self,
        cx: &mut PhaseContext<'_>,
        filters: &mut FilterRuntime,
        (position, stop): (usize, AuthInterrupt),
        rewritten: Option<RequestTarget<'_>>,
    ) -> Result<Stop, ProxyError> {
        cx.apply_timeouts();
        let rejection = match stop {
            AuthInterrupt::Wait(wait) => return Ok(Stop::Wait(wait)),
            AuthInterrupt::NeedsSubrequest => {
                return forward::ask(cx, position, rewritten, self.subrequests.begin_head());
            }
            AuthInterrupt::Reject(rejection) => rejection,
        };
        let (rule, auth) = (cx.served.auth(cx.routed.rule), cx.exchange.routing.auth.as_mut());
        let (rule, auth) = rule.zip(auth).ok_or(ProxyError::AuthUnavailable)?;
        let (policy, headers) = (&rule.policies[position], &mut cx.exchange.response.extra_headers);
        if self.is_logged {
            auth.write_log_fields(&rule.logged_claims, Some(policy));
        }
        if rejection == Some(Rejection::Forward) {
            if auth.response.lacks_challenge() {
                policy.write_challenges(None, headers);
            }
            filters.begin(cx);
            return forward::relay_rejection(cx.exchange);
        }
        let error = rejection.map_or(ProxyError::NoCredentials, Rejection::error);
        if error.status() == 401 {
            policy.write_challenges(rejection, headers);
        }
        Err(error)
    }

    /// Evaluates the request's AuthPolicies, resuming at the first authentication method that has
    /// not been tried.
    #[inline]
    fn try_policies(
        &mut self,
        cx: &PhaseContext<'_>,
        policies: &[AuthPlan],
        auth: &mut Authentication,
    ) -> Result<(), AuthInterrupt> {
        let Incoming { id, bytes, .. } = cx.routed.incoming;
        while let Some(policy) = policies.get(auth.passed) {
            let presented = policy.presented(bytes, &cx.scratch.fields);
            let presented =
                presented.map_err(|rejection| AuthInterrupt::Reject(Some(rejection)))?;
            let attempt = match (auth.progress.outcome.take(), Method::ALL.get(auth.progress.tried))
            {
                (Some(outcome), _) => Attempt::Decided(outcome),
                (None, Some(method)) => {
                    let cache = (Some(&self.runtime.tokens), cx.now.wall_us);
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
                    auth.progress.await_keys(&mut job, cx.now.mono)?;
                    if self.runtime.workers.enqueue(id, &job, cx.exchange.client_ip, cx.now.mono) {
                        auth.job = Some(job);
                        return Err(AuthInterrupt::Wait(Wait::Verification));
                    }
                    Outcome::Rejected(Rejection::Busy)
                }
            };
            auth.record(policy, outcome)?;
        }
        Ok(())
    }
}

impl AuthRuntime {
    /// Whether a worker thread has finished verifying credentials.
    #[inline]
    pub(crate) fn has_results(&self) -> bool {
        self.workers.has_done()
    }

    /// Applies the next result of a worker thread, and returns the request that has waited for it.
    #[inline]
    pub(crate) fn next_verified(
        &mut self,
        exchanges: &mut Exchanges,
        now: Now,
    ) -> Option<ExchangeId> {
        let (id, done) = self.workers.pop_done()?;
        if let Some(auth) = exchanges.get(id).and_then(|it| it.routing.auth.as_mut()) {
            auth.job = None;
            match done.outcome(now.wall_us, &mut auth.identity) {
                Outcome::Rejected(Rejection::Token(TokenError::KeysPending { issuer })) => {
                    auth.progress.keys_wait = Some((issuer, now.mono.after(KEYS_TIMEOUT)));
                }
                outcome => auth.progress.outcome = Some(outcome),
            }
        }
        if let VerificationResult::Token { verifier, token, content: Ok(content) } = done {
            if exchanges.peek(id).is_some_and(|it| it.peer.direction.is_some()) {
                self.tokens.limit_for_sidecar();
            }
            self.tokens.insert(verifier, token, content, now.wall_us);
        }
        Some(id)
    }

    /// Whether any credentials are waiting for a thread, or are being verified.
    pub(crate) fn has_jobs(&self) -> bool {
        self.workers.has_jobs()
    }

    /// Submits the credentials queued in this event loop iteration to the worker threads for
    /// verification.
    #[inline]
    pub(crate) fn submit_verifications(
        &mut self,
        driver: &impl Driver,
        exchanges: &mut Exchanges,
        now: Nanos,
    ) {
        let take_job = |id| {
            let routing = &mut exchanges.get(id)?.routing;
            routing.wait.and(routing.auth.as_mut()?.job.take())
        };
        self.workers.submit(driver, now, take_job);
    }

    /// Prepares a request that begins again under the new configuration `served`. It keeps the
    /// response of a forward authentication service, because asking again would never end while
    /// configurations change faster than the service responds.
    pub(crate) fn restart(
        &mut self,
        exchange: &mut Exchange,
        served: &ActiveConfig,
        subrequests: &mut Subrequests,
    ) {
        let auth = exchange.routing.auth.as_mut().filter(|_| served.has_access_policies);
        match auth.map(|auth| (auth.keep_verdict(), auth)) {
            Some((true, _)) => {}
            Some((false, auth)) if auth.earlier.is_some() => auth.forget_rewrite(subrequests),
            _ => self.end(exchange, subrequests),
        }
    }

    /// Releases an exchange's authentication state and abandons its subrequest.
    #[inline]
    pub(crate) fn end(&mut self, exchange: &mut Exchange, subrequests: &mut Subrequests) {
        if let Some(auth) = exchange.routing.auth.take() {
            subrequests.abandon(auth.call.as_ref().and_then(|call| call.subrequest));
            self.recycle(auth);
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
        if let (Some((issuer, deadline)), Job::Token { verifier, may_refetch, .. }) =
            (self.keys_wait, job)
        {
            if verifier.keys().nth(issuer).is_some_and(|(_, keys)| keys.is_fetching())
                && now < deadline
            {
                return Err(AuthInterrupt::Wait(Wait::Delay(now.after(KEYS_POLL_INTERVAL))));
            }
            *may_refetch = false;
        }
        Ok(())
    }
}
