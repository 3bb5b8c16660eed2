//! The header filters: RequestHeaderModifier, ResponseHeaderModifier and HeaderTemplate.

use routing::config::extension_filters as config;
use routing::config::filters::HeaderChange;
use routing::config::template::Template;

use super::context::list_members;
use super::template::{Syntax, lacks_identity, render};
use super::{HeaderEdits, RequestContext, Verdict};
use crate::error::ProxyError;
use crate::matching::MAX_HOPS;
use crate::views::ClientRequest;

/// Changes headers to literal values.
#[derive(Debug)]
pub(crate) struct HeaderModifier(HeaderEdits);

/// Sets headers to values that depend on the request.
#[derive(Debug)]
pub(crate) struct HeaderTemplate(pub(super) config::HeaderTemplate);

impl From<Vec<HeaderChange>> for HeaderModifier {
    fn from(changes: Vec<HeaderChange>) -> Self {
        let mut edits = HeaderEdits::default();
        for change in &changes {
            match change {
                // A request has only one X-Real-IP, so adding one replaces that of the proxy.
                HeaderChange::Add(name, _) if !name.eq_ignore_ascii_case("x-real-ip") => {}
                HeaderChange::Add(name, _)
                | HeaderChange::Set(name, _)
                | HeaderChange::Remove(name) => edits.remove_original(name),
            }
            if let HeaderChange::Set(name, value) | HeaderChange::Add(name, value) = change {
                edits.add(name, value.as_bytes());
            }
        }
        Self(edits)
    }
}

impl HeaderModifier {
    pub(super) fn apply(&self, edits: &mut HeaderEdits) {
        edits.extend(&self.0);
    }

    pub(super) fn on_request(&self, cx: &mut RequestContext<'_>) -> Verdict {
        if self.detects_loop(&cx.request) {
            return Verdict::Fail(ProxyError::Loop);
        }

        self.apply(&mut cx.state.request.headers);
        Verdict::Continue
    }

    /// Whether the request already has the `CDN-Loop` entry (RFC 8586) that this filter adds too
    /// often. That header stands in for a `Via` that the filter removes.
    fn detects_loop(&self, request: &ClientRequest<'_>) -> bool {
        self.0.added_values(b"cdn-loop").any(|own| {
            let entries = list_members(request.headers(b"cdn-loop"));
            entries.filter(|entry| *entry == own).count() >= MAX_HOPS
        })
    }
}

impl HeaderTemplate {
    pub(super) fn prepare(&self, cx: &mut RequestContext<'_>) {
        for header in &self.0.response {
            set(&mut cx.state.response, header, &cx.request, &mut cx.services.scratch[0]);
        }
        for (name, template) in &self.0.added_response {
            let value = &mut cx.services.scratch[0];
            value.clear();
            render(template, (&cx.request, Syntax::HeaderValue), |_| b"", value);
            if !value.trim_ascii().is_empty() {
                cx.state.response.add(name, value.trim_ascii());
            }
        }
    }

    pub(super) fn on_request(&self, cx: &mut RequestContext<'_>) -> Verdict {
        let edits = &mut cx.state.request;
        for header @ (name, template) in &self.0.request {
            if name.eq_ignore_ascii_case("host") {
                if lacks_identity(template, &cx.request, cx.auth) {
                    return Verdict::Fail(ProxyError::MissingIdentity);
                }
                edits.authority.clear();
                render(template, (&cx.request, Syntax::Authority), |_| b"", &mut edits.authority);
            } else {
                set(&mut edits.headers, header, &cx.request, &mut cx.services.scratch[0]);
            }
        }
        Verdict::Continue
    }
}

/// Removes request headers whose names contain an underscore, which CGI-style backends treat as a
/// dash.
pub(super) fn drop_underscores(cx: &mut RequestContext<'_>) -> Verdict {
    cx.state.request.drops_underscores = true;
    Verdict::Continue
}

/// Sets a header to its rendered template, or removes the header if the result is empty.
fn set(
    edits: &mut HeaderEdits,
    (name, template): &(String, Template),
    request: &ClientRequest<'_>,
    scratch: &mut Vec<u8>,
) {
    scratch.clear();
    render(template, (request, Syntax::HeaderValue), |_| b"", scratch);
    match scratch.trim_ascii() {
        [] => edits.remove(name),
        value => edits.set(name, value),
    }
}
