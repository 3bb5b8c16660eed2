//! Fault injection: the delays and aborts of a TrafficPolicy, as the last filter of its backend.

use base::time::Nanos;
use routing::config::filters as config;

use super::{RequestContext, Verdict};

/// Delays or aborts a share of the requests to one backend.
#[derive(Debug)]
pub(crate) struct Fault(pub(super) config::Fault);

impl Fault {
    pub(super) fn on_request(&self, cx: &mut RequestContext<'_>) -> Verdict {
        if let Some((nanos, share)) = self.0.delay.filter(|_| !cx.is_delayed)
            && share.includes(cx.random.next())
        {
            return Verdict::Delay(Nanos(nanos));
        }
        match self.0.abort {
            Some((status, share)) if share.includes(cx.random.next()) => Verdict::Abort(status),
            _ => Verdict::Continue,
        }
    }
}
