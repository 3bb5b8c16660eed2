//! The ErrorPages filter, which replaces the bodies of error responses. Files are read when the
//! configuration is activated, so that an error needs no I/O.

use std::sync::Arc;

use routing::config::extension_filters::{self as config, PageSource};

use super::{Origin, PlanInputs, ResponseContext};
use crate::error::ProxyError;
use crate::files;

/// The headers of a backend's error that still apply when its body is replaced.
const KEPT_HEADERS: [&str; 5] =
    ["Allow", "Content-Range", "Retry-After", "Set-Cookie", "WWW-Authenticate"];

/// Replaces the bodies of error responses.
#[derive(Debug)]
pub(crate) struct ErrorPages {
    pages: Vec<Page>,
    replaces_backend_errors: bool,
}

#[derive(Debug)]
struct Page {
    statuses: Vec<u16>,
    content_type: String,
    body: Arc<[u8]>,
}

impl ErrorPages {
    /// Loads the configured error pages. An unreadable file is skipped, so that clients get the
    /// default error body.
    pub(super) fn new(
        config: config::ErrorPages,
        inputs: &mut PlanInputs<'_>,
    ) -> Result<Self, ProxyError> {
        let mut pages = Vec::new();
        for config::ErrorPage { statuses, source, content_type } in config.pages {
            let (body, default_type) = match source {
                PageSource::Text(text) => (text.as_bytes().into(), "text/html; charset=utf-8"),
                PageSource::File(path) => {
                    inputs.check_path(&path)?;
                    match files::read_page(&path, inputs.paths) {
                        Ok(body) => (body, files::media_type(path.as_bytes())),
                        Err(error) => {
                            inputs.report(format_args!("cannot read {path}: {error}"));
                            continue;
                        }
                    }
                }
            };
            let content_type = content_type.unwrap_or_else(|| default_type.into());
            pages.push(Page { statuses, content_type, body });
        }
        Ok(Self { pages, replaces_backend_errors: config.replaces_backend_errors })
    }

    /// Whether a page replaces a backend's response with this status.
    pub(super) fn replaces_status(&self, status: u16) -> bool {
        self.replaces_backend_errors
            && self.pages.iter().any(|page| page.statuses.contains(&status))
    }

    pub(super) fn replace_response(&self, cx: &mut ResponseContext<'_>) -> Option<Arc<[u8]>> {
        let page = self.pages.iter().find(|page| page.statuses.contains(&cx.status))?;
        let headers = &mut cx.state.response;
        match cx.origin {
            Origin::Backend(..) if !self.replaces_backend_errors => return None,
            Origin::Backend(fields, bytes) => {
                for name in KEPT_HEADERS {
                    let values = fields.forwarded(bytes, name.as_bytes()).map(|it| it.of(bytes));
                    // A folded value would add a line.
                    let values = values.filter(|value| !value.contains(&b'\n'));
                    values.for_each(|value| headers.add_default(name, value));
                }
            }
            Origin::Cache(_) => return None,
            Origin::Filter if cx.length != Some(0) => return None,
            Origin::Filter => {}
            Origin::Proxy => headers.add_default("Cache-Control", b"no-store"),
        }
        headers.set("Content-Type", page.content_type.as_bytes());
        Some(page.body.clone())
    }
}
