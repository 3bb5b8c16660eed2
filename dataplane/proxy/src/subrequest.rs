//! Requests that the proxy makes on behalf of a client's request, which waits for their end.
//!
//! A subrequest is an exchange without a client, so it uses the same pools, retries and timeouts as any
//! other. Its response goes to `auth::forward`.

#![forbid(unsafe_code)]

use std::rc::Rc;

use driver::Driver;
use http_codec::Method;
use routing::config::{BackendId, RuleId};

use super::HttpProxy;
use super::auth::Authentication;
use super::backend::reuse::Reuse;
use super::buffers::Buffers;
use super::error::ProxyError;
use super::exchange::{Deadlines, Downstream, ExchangeId, Exchanges, ResumeQueue, Wakeup};
use super::peer::Peer;
use crate::Context;

const LOG_TARGET: &str = "dataplane::proxy::auth::forward";

/// An ID that no rule has. Subrequests use it, so that no setting of the parent's rule applies to them.
const NO_RULE: RuleId = RuleId(u32::MAX);

/// A shard's subrequests that are waiting to be sent or cancelled.
#[derive(Debug, Default)]
pub(super) struct Subrequests {
    /// Buffer in which the request head of the next subrequest is built before the subrequest is
    /// opened.
    head: Vec<u8>,
    /// Subrequests to send at the end of the event loop iteration, each with its backend and the
    /// configuration version in which that backend ID is valid.
    unsent: Vec<(ExchangeId, BackendId, u64)>,
    /// Subrequests to cancel, because the client requests that made them have ended.
    abandoned: Vec<ExchangeId>,
    resumable: ResumeQueue,
    /// The placeholder client connection state shared by all subrequests, which have no real
    /// client.
    peer: Option<Rc<Peer>>,
}

impl Subrequests {
    pub(super) fn new(resumable: ResumeQueue) -> Self {
        Self { resumable, ..Self::default() }
    }

    /// The empty buffer for the head of the next subrequest.
    pub(super) fn begin_head(&mut self) -> &mut Vec<u8> {
        self.head.clear();
        &mut self.head
    }

    /// Opens a subrequest whose head was written into the buffer from [`Self::begin_head`].
    /// `backend` is valid in the configuration version `generation`. The `parent` exchange must then
    /// wait with [`super::exchange::Wait::Subrequest`].
    pub(super) fn open(
        &mut self,
        (parent, exchanges): (ExchangeId, &mut Exchanges),
        (backend, generation): (BackendId, u64),
        deadlines: Deadlines,
        buffers: &mut Buffers,
    ) {
        let peer = self.peer.get_or_insert_with(Peer::none).clone();
        let (id, exchange) = exchanges.open(Downstream::Subrequest(parent), peer);
        let request = &mut exchange.request;
        (request.head.method, request.head.is_idempotent, request.is_complete) =
            (Method::Get, true, true);
        exchange.deadlines = deadlines;
        exchange.attempt.reuse = Reuse::of_head(&self.head);
        exchange.attempt.replay.start(buffers, |out| out.extend_from_slice(&self.head));
        self.unsent.push((id, backend, generation));
        if let Some(auth) = exchanges.authentication(parent) {
            auth.subrequest_opened(id);
        }
    }

    /// Passes the end of a subrequest to the authentication state of its parent, and lets the parent
    /// continue. `error` is the reason for an incomplete response.
    pub(super) fn ended(
        &mut self,
        parent: ExchangeId,
        auth: Option<&mut Authentication>,
        error: Option<ProxyError>,
        may_warn: impl FnOnce() -> bool,
    ) {
        if let Some(cause) = auth.and_then(|auth| auth.subrequest_ended(error)).map(|it| it.label())
            && may_warn()
        {
            tracing::warn!(target: LOG_TARGET, cause, "a forward authentication service has failed; requests get 403");
        }
        self.resumable.push(parent, Wakeup::Subrequest);
    }

    /// Cancels a subrequest, if there is one.
    #[inline]
    pub(super) fn abandon(&mut self, subrequest: Option<ExchangeId>) {
        self.abandoned.extend(subrequest);
    }

    #[inline]
    pub(super) fn has_work(&self) -> bool {
        !(self.unsent.is_empty() && self.abandoned.is_empty())
    }
}

impl HttpProxy {
    /// Sends new subrequests, and cancels abandoned ones.
    #[inline]
    pub(super) fn send_subrequests<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        while let Some(id) = self.subrequests.abandoned.pop() {
            self.cancel_exchange(cx, id, ProxyError::ClientGone);
        }
        while let Some((id, backend, generation)) = self.subrequests.unsent.pop() {
            if self.exchanges.peek(id).is_none()
                || generation != self.served.get().config.generation()
            {
                self.close_exchange(id); // its parent has ended, or is routed again
                continue;
            }
            // A subrequest has no hash key, and one key would send all subrequests to one endpoint.
            let key = self.random.next();
            let balancer =
                self.backends.balancer(self.served.get(), &mut self.random, self.now.mono);
            match balancer.endpoint((NO_RULE, backend), key).and_then(|mut target| {
                self.prefer_authenticated_endpoint(id, &mut target);
                self.connect(cx, id, target, true)
            }) {
                Ok(_) => {
                    self.replay_request(id);
                    self.arm_exchange(id);
                }
                Err(error) => self.cancel_exchange(cx, id, error),
            }
        }
    }
}
