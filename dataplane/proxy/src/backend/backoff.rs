//! The backoff between two attempts under a rule's `retry` policy.

use base::time::Nanos;
use driver::Driver;

use super::target::Target;
use crate::Context;
use crate::HttpProxy;
use crate::exchange::{ExchangeId, FOREVER, Wait};

impl HttpProxy {
    /// Ends the current attempt, and sends the request to `target` after `backoff`.
    pub(super) fn back_off<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        id: ExchangeId,
        target: Target,
        backoff: Nanos,
    ) {
        self.detach_upstream(cx, id);
        let Some(exchange) = self.exchanges.get(id) else { return };
        let until = self.now.mono.after(backoff);
        (exchange.routing.wait, exchange.attempt.target) =
            (Some(Wait::Backoff(until)), Some(target));
        // Only the timeout of the whole request runs meanwhile.
        exchange.deadlines.attempt = until.after(FOREVER);
        exchange.deadlines.last_progress = until;
        self.arm_exchange(id);
    }

    pub(crate) fn backoff_ended<D: Driver>(&mut self, cx: &mut Context<'_, D>, id: ExchangeId) {
        let Some(exchange) = self.exchanges.get(id) else { return };
        let Some(target) = exchange.attempt.target else { return };
        exchange.routing.wait = None;
        exchange.restart_body_check(self.now.mono);
        if let Err(error) = self.connect(cx, id, target, false) {
            return self.abort_exchange(cx, id, error);
        }
        self.send_again(id);
    }
}
