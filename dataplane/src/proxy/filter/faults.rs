//! Fault injection: the delays and aborts of a TrafficPolicy, before an endpoint is chosen.

#![forbid(unsafe_code)]

use routing::config::BackendId;
use routing::route;
use shards::time::Nanos;

use crate::proxy::HttpProxy;
use crate::proxy::exchange::{ExchangeId, FOREVER, Wait};
use crate::proxy::grpc::GrpcStatus;
use crate::proxy::phases::{Next, Routed};

/// The outcome of fault injection for one request.
pub(in crate::proxy) enum Injected {
    /// No fault. The request continues, to this backend if one has been chosen.
    Nothing(Option<BackendId>),
    Fault(Next),
}

impl HttpProxy {
    /// `delayed` is the backend for which the request has already waited.
    #[inline]
    pub(in crate::proxy) fn inject_fault(
        &mut self,
        routed: &Routed<'_>,
        delayed: Option<BackendId>,
    ) -> Injected {
        let served = self.served.get();
        let plan = &served.rule_plans[routed.rule.0 as usize];
        let Some(filters) = plan.filters.as_ref().filter(|it| !it.faults.is_empty()) else {
            return Injected::Nothing(None);
        };
        let fault_of = |backend: BackendId| filters.faults.iter().find(|(it, _)| *it == backend.0);
        // The configuration may have changed during the delay.
        let backend = delayed
            .filter(|backend| fault_of(*backend).is_some())
            .or_else(|| route::pick(&served.config, routed.rule, self.random.next()).ok());
        let Some((backend, (_, fault))) = backend.and_then(|it| Some((it, fault_of(it)?))) else {
            return Injected::Nothing(backend);
        };
        if let Some((nanos, share)) = fault.delay.filter(|_| delayed.is_none())
            && share.includes(self.random.next())
            && let Some(exchange) = self.exchanges.get(routed.incoming.id)
        {
            // The route's timeout runs during the delay, but no backend is late.
            exchange.deadlines.apply(plan.timeouts);
            exchange.deadlines.idle_timeout = FOREVER;
            let until = self.now.mono.after(Nanos(nanos));
            return Injected::Fault(Next::Wait(Wait::Delay(until, backend)));
        }
        match fault.abort.filter(|(_, share)| share.includes(self.random.next())) {
            Some((status, _)) => Injected::Fault(self.inject_abort(routed.incoming.id, status)),
            None => Injected::Nothing(Some(backend)),
        }
    }

    /// A gRPC call gets status 200, and the `grpc-status` that stands for the HTTP status.
    #[cold]
    fn inject_abort(&mut self, id: ExchangeId, status: u16) -> Next {
        let Some(exchange) = self.exchanges.get(id) else { return Next::Respond(status) };
        exchange.record.is_injected_abort = true;
        if !exchange.request.head.is_grpc {
            return Next::Respond(status);
        }
        exchange.response.grpc_status = Some(GrpcStatus::of_http_status(status));
        Next::Respond(200)
    }
}
