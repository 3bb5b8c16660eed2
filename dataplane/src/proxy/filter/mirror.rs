//! RequestMirror. The filter selects the requests, and `mirrored_requests` sends their copies.

use routing::config::BackendId;
use routing::config::filters::Share;

use super::{RequestContext, Verdict};

/// Asks for a copy of a share of the requests.
#[derive(Debug)]
pub(in crate::proxy) struct Mirror {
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
