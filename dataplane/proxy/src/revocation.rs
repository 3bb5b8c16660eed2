//! Ends the requests and streams in a sidecar that a changed policy denies. `tcp::mesh` does the same
//! for relays.

#![forbid(unsafe_code)]

use driver::Driver;
use routing::config::access::Caller;
use routing::identity::ANONYMOUS;
use routing::route;

use crate::active_config::ActiveConfig;
use crate::auth::Authentication;
use crate::buffers::Buffers;
use crate::error::ProxyError;
use crate::exchange::Exchange;
use crate::grpc::GrpcStatus;
use crate::policy::judged_paths::other_readings;
use crate::{Context, HttpProxy};

/// The method and the normalized path of an inbound request that the policies have admitted. Empty
/// for other requests.
#[derive(Debug, Default)]
pub(crate) struct AdmittedRequest {
    text: Vec<u8>,
    method_len: usize,
}

/// The kind of policy that denies an open request.
enum Denial {
    /// The AccessPolicy with this index in the rule's plan.
    Access(routing::config::RuleId, usize),
    /// An AuthPolicy that the request has never passed.
    Auth,
}

impl AdmittedRequest {
    pub(crate) fn keep(&mut self, request: &route::Request<'_>, buffers: &mut Buffers) {
        buffers.fill(&mut self.text);
        self.text.clear();
        self.text.extend_from_slice(request.method);
        self.text.extend_from_slice(request.path);
        self.method_len = request.method.len();
    }

    #[inline]
    pub(crate) fn release(&mut self, buffers: &mut Buffers) {
        buffers.put(&mut self.text);
    }

    /// Inbound rules match only paths, so the other parts stay empty.
    fn request(&self) -> Option<route::Request<'_>> {
        let (method, path) = self.text.split_at_checked(self.method_len)?;
        (!method.is_empty()).then_some(route::Request { host: b"", path, query: b"", method })
    }
}

impl ActiveConfig {
    /// Judges an open request by this configuration, if an earlier one has admitted it.
    fn denial_of(&self, exchange: &Exchange) -> Option<Denial> {
        let request = exchange.routing.admitted.request()?;
        exchange.routing.matched.filter(|(it, _)| *it != self.config.generation())?;

        let port = self.ports.get(usize::from(exchange.peer.listener)).copied().flatten()?;
        let rule = route::find(&self.config, port, &request, &()).ok()?;
        let plan = self.rule_plans[rule.0 as usize].filters.as_ref()?;

        let auth = exchange.routing.auth.as_deref();
        if auth.is_none() && plan.auth.policies.iter().any(|it| !it.config.is_optional) {
            return Some(Denial::Auth);
        }

        let caller = Caller {
            ip: exchange.client_ip,
            identity: auth.map_or(&ANONYMOUS, Authentication::identity),
            identities: exchange.peer.identities(),
            method: request.method,
            path: request.path,
            original_path: request.path,
        };
        let mut paths = other_readings(request.path, None);
        paths.push(request.path.to_vec());
        let index = plan.access.iter().position(|access| {
            let is_exempt =
                access.is_dry_run || exchange.is_exempt_preflight() && access.uses_identity();
            !is_exempt && paths.iter().any(|path| !access.allows(&Caller { path, ..caller }))
        })?;
        Some(Denial::Access(rule, index))
    }
}

impl HttpProxy {
    /// Ends the open inbound requests that a new configuration denies.
    pub(super) fn end_denied_streams<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        if !self.served.get().is_sidecar() {
            return;
        }

        for id in self.exchanges.open_ids() {
            let served = self.served.get();
            let Some(exchange) = self.exchanges.get(id) else { continue };
            let Some(denial) = served.denial_of(exchange) else { continue };

            if let Denial::Access(rule, index) = denial {
                let plan = served.rule_plans[rule.0 as usize].filters.clone();
                exchange.record.denied_by = plan.map(|plan| (plan, index));
            }
            if exchange.request.head.is_grpc && exchange.response.status == 200 {
                exchange.response.grpc_status = Some(GrpcStatus::PERMISSION_DENIED);
            }

            if !self.reset_tunnel(cx, id, ProxyError::Denied) {
                self.abort_exchange(cx, id, ProxyError::Denied);
            }
        }
    }
}
