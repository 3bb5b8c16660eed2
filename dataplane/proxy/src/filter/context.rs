//! The views of the request, the response and the shard's resources that filter hooks receive.

use base::time::Now;
use http_codec::Fields;
use routing::config::BackendId;
use routing::route::rewrite::SearchCache;

use super::compression::{self, EncoderPool};
use super::edits::{HeaderEdits, RequestEdits};
use super::lua::{ResponseScripts, ScriptRuntime};
use super::{fastcgi, header_rules, reroute, static_files};
use crate::auth::RuleAuth;
use crate::buffering::BufferedBody;
use crate::cache::{self, Lines};
use crate::exchange::ExchangeId;
use crate::files::Files;
use crate::observe::request_id::Random;
use crate::policy::session::Session;
use crate::views::ClientRequest;

/// The context passed to a filter's request hooks.
pub(crate) struct RequestContext<'a> {
    pub(crate) request: ClientRequest<'a>,
    pub(crate) auth: &'a RuleAuth,
    pub(crate) state: &'a mut FilterState,
    /// Header lines for the response that no filter can remove, except for those of rate limits.
    pub(crate) extra_headers: &'a mut Vec<u8>,
    pub(crate) services: &'a mut Services,
    pub(crate) random: &'a mut Random,
    /// The request's exchange, to which the results of its jobs are delivered.
    pub(crate) exchange: ExchangeId,
    pub(crate) now: Now,
    /// Whether the filter is being called again after the delay that it requested with
    /// [`super::Verdict::Delay`].
    pub(crate) is_delayed: bool,
}

/// The producer of a response.
#[derive(Clone, Copy)]
pub(crate) enum Origin<'a> {
    /// The response comes from a backend. Holds its parsed headers and the bytes of its head.
    Backend(&'a Fields, &'a [u8]),
    /// The response comes from the response cache. Holds its stored headers.
    Cache(Lines<'a>),
    Filter,
    /// The proxy has generated an error response.
    Proxy,
}

/// The context passed to a filter's response hooks.
pub(crate) struct ResponseContext<'a> {
    pub(crate) status: u16,
    pub(crate) origin: Origin<'a>,
    /// The length of the response body, if known. For HEAD, the length that a GET would return.
    pub(crate) length: Option<u64>,
    pub(crate) state: &'a mut FilterState,
    pub(crate) services: &'a mut Services,
}

/// The results of the filters for one request. Its buffers are reused.
#[derive(Debug, Default)]
pub(crate) struct FilterState {
    pub(crate) request: RequestEdits,
    /// The filters' changes to the headers of a backend's response, or all headers of a response
    /// that a filter generates.
    pub(crate) response: HeaderEdits,
    /// The backend that gets a copy of the request, and the request's hash key for it.
    pub(crate) mirror: Option<(BackendId, u64)>,
    pub(crate) session: Session,
    pub(crate) cache: cache::State,
    pub(crate) files: static_files::State,
    /// An alternative path of the file that StaticFiles is about to serve, such as the path of a
    /// directory's index file.
    pub(crate) file_path: Vec<u8>,
    pub(crate) sibling: static_files::Sibling,
    /// Whether dry runs must pass before a file is served, even if it has no alternative path.
    pub(crate) has_pending_dry_runs: bool,
    pub(crate) reroute: reroute::State,
    pub(crate) fastcgi: fastcgi::State,
    pub(crate) buffered: Option<BufferedBody>,
    pub(super) header_rules: header_rules::State,
    pub(super) compression: compression::State,
    pub(crate) scripts: ResponseScripts,
}

/// The resources of a shard that its filters share.
#[derive(Debug)]
pub(crate) struct Services {
    pub(crate) files: Files,
    pub(crate) encoders: EncoderPool,
    pub(super) search: SearchCache,
    /// Scratch buffers for filters. Clear them before use.
    pub(crate) scratch: [Vec<u8>; 2],
    /// The interpreters of Lua filters, if the event loop provides any.
    pub(crate) scripts: Option<Box<ScriptRuntime>>,
}

impl ResponseContext<'_> {
    /// The values of a header, as the client will get them.
    pub(super) fn headers<'s>(&'s self, name: &'s [u8]) -> impl Iterator<Item = &'s [u8]> {
        let edits = &self.state.response;
        let own = match self.origin {
            Origin::Backend(fields, bytes) if !edits.removes(name) => Some((fields, bytes)),
            _ => None,
        };
        let own = own.into_iter().flat_map(move |(fields, bytes)| {
            fields.forwarded(bytes, name).map(move |value| value.of(bytes))
        });
        let stored = match self.origin {
            Origin::Cache(lines) if !edits.removes(name) => lines,
            _ => Lines(b""),
        };
        own.chain(stored.named(name)).chain(edits.added_values(name))
    }
}

impl FilterState {
    /// Prepares the state for another request.
    pub(crate) fn reset(&mut self) {
        let Self {
            request,
            response,
            mirror,
            session,
            cache,
            files,
            file_path: _,
            sibling,
            has_pending_dry_runs,
            reroute,
            fastcgi,
            buffered,
            header_rules,
            compression,
            scripts,
        } = self;
        *has_pending_dry_runs = false;
        sibling.path.clear();
        sibling.is_closed = false;
        scripts.reset();
        request.clear();
        response.clear();
        cache.reset();
        reroute.reset();
        fastcgi.reset();
        header_rules.reset();
        (*mirror, *session, *files, *buffered, *compression) = Default::default();
    }
}

impl Services {
    /// Creates a shard's filter resources.
    pub(crate) fn new(files: Files) -> Self {
        let (encoders, search, scratch) = Default::default();
        Self { files, encoders, search, scratch, scripts: None }
    }
}

/// The members of comma-separated header values (RFC 9110 section 5.6.1).
pub(super) fn list_members<'a>(
    values: impl Iterator<Item = &'a [u8]>,
) -> impl Iterator<Item = &'a [u8]> {
    values.flat_map(|value| value.split(|byte| *byte == b',')).map(<[u8]>::trim_ascii)
}
