//! The RequestMirror filter. It selects the requests to mirror, and `mirrored_requests` sends the
//! copies.

use routing::config::BackendId;
use routing::config::filters::Share;

use super::{RequestContext, Verdict};

/// Selects a configured fraction of requests for mirroring.
#[derive(Debug)]
pub(crate) struct Mirror {
    pub(super) backend: u32,
    pub(super) share: Share,
}

impl Mirror {
    pub(super) fn on_request(&self, cx: &mut RequestContext<'_>) -> Verdict {
        if self.share.includes(cx.random.next()) {
            cx.state.mirror = Some((BackendId(self.backend), 0));
        }
        Verdict::Continue
    }
}
