//! The DirectResponse filter, which returns a fixed response without contacting a backend.

use std::sync::Arc;

use routing::config::extension_filters as config;

use super::{RequestContext, Verdict};
use crate::body_stream::Source;

/// Responds to every request with the same status and body.
#[derive(Debug)]
pub(crate) struct DirectResponse {
    status: u16,
    content_type: Option<String>,
    body: Option<Arc<[u8]>>,
}

impl From<config::DirectResponse> for DirectResponse {
    fn from(config::DirectResponse { status, body, content_type }: config::DirectResponse) -> Self {
        let body = (!body.is_empty()).then(|| body.as_bytes().into());
        let plain_text = body.as_ref().map(|_| "text/plain; charset=utf-8".into());
        Self { status, content_type: content_type.or(plain_text), body }
    }
}

impl DirectResponse {
    pub(super) fn on_request(&self, cx: &mut RequestContext<'_>) -> Verdict {
        if let Some(content_type) = &self.content_type {
            cx.state.response.add_default("Content-Type", content_type.as_bytes());
        }
        Verdict::Respond(self.status, self.body.clone().map(Source::whole))
    }
}
