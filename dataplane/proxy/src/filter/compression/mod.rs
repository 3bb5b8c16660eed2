//! Compression: decides which responses are encoded, and adjusts their headers.

mod accept;
mod encoder;
mod metered;

use routing::config::extension_filters::{self as config, Encoding};

pub(crate) use accept::AcceptEncoding;
pub(crate) use encoder::{Encoder, EncoderPool};

use http_codec::{Method, Version};

use super::context::list_members;
use super::{RequestContext, ResponseContext, matches_wildcard};

/// The media types that are compressed unless the filter lists its own.
const DEFAULT_TYPES: [&str; 17] = [
    "text/*",
    "application/json",
    "application/javascript",
    "*+json",
    "*+xml",
    "application/xml",
    "application/wasm",
    "application/x-javascript",
    "application/x-ndjson",
    "application/yaml",
    "application/toml",
    "application/vnd.ms-fontobject",
    "font/otf",
    "font/ttf",
    "image/bmp",
    "image/vnd.microsoft.icon",
    "image/x-icon",
];

/// Response headers that describe the uncompressed bytes, and so become invalid when the body is
/// compressed.
const OUTDATED_HEADERS: [&str; 5] =
    ["Accept-Ranges", "Content-Digest", "Content-MD5", "Digest", "Repr-Digest"];

/// Compresses response bodies with the best encoding that the client accepts.
#[derive(Debug)]
pub(crate) struct Compression(config::Compression);

/// The request details that the compression filter needs when the response arrives.
#[derive(Debug, Default)]
pub(super) struct State {
    /// The encoding to apply, or `None` if the response must not be compressed.
    encoding: Option<Encoding>,
    /// Whether the request carries a weak ETag, as when it revalidates a compressed response.
    has_weak_validator: bool,
}

impl From<config::Compression> for Compression {
    fn from(mut config: config::Compression) -> Self {
        if config.types.is_empty() {
            config.types = DEFAULT_TYPES.map(String::from).into();
        }
        Self(config)
    }
}

impl Compression {
    pub(super) fn prepare(&self, cx: &mut RequestContext<'_>) {
        let request = &cx.request;
        // HTTP/1.0 has no chunks, so the connection would have to end with the response.
        let is_possible = request.head.version != Version::Http10
            && request.head.method != Method::Head
            && !forbids_transform(request.headers(b"cache-control"));
        let accepted = AcceptEncoding::parse(request.headers(b"accept-encoding"));
        cx.state.compression = State {
            encoding: accepted.best(self.0.encodings.iter().copied()).filter(|_| is_possible),
            has_weak_validator: request
                .header(b"if-none-match")
                .is_some_and(|tags| tags.starts_with(b"W/")),
        };
    }

    pub(super) fn on_response(&self, cx: &mut ResponseContext<'_>) -> Option<Encoder> {
        let encoding = self.negotiate(cx)?;
        Self::encode(cx, encoding)
    }

    /// Chooses the response's encoding, and adds `Vary` if another request could get another one.
    pub(crate) fn negotiate(&self, cx: &mut ResponseContext<'_>) -> Option<Encoding> {
        let State { encoding, has_weak_validator } = cx.state.compression;
        if cx.status == 304 {
            // RFC 9110 section 15.4.5: it has the Vary and ETag of the response that it validates.
            add_vary(cx);
            if has_weak_validator {
                weaken_etag(cx);
            }
            return None;
        }
        if !self.is_compressible(cx) {
            return None;
        }
        add_vary(cx);
        let is_range = cx.status == 206 || cx.headers(b"content-range").next().is_some();
        encoding.filter(|_| !is_range)
    }

    /// Takes an encoder from the shard's pool, and adjusts the response headers for compression.
    /// Returns `None` if no encoder is available.
    pub(crate) fn encode(cx: &mut ResponseContext<'_>, encoding: Encoding) -> Option<Encoder> {
        let encoder = if is_event_stream(cx) {
            cx.services.encoders.take_for_event_stream(encoding)?
        } else {
            cx.services.encoders.take(encoding)?
        };

        Self::mark_encoded(cx, encoding);
        Some(encoder)
    }

    /// Changes the response's headers to those of its encoded form.
    pub(crate) fn mark_encoded(cx: &mut ResponseContext<'_>, encoding: Encoding) {
        weaken_etag(cx);
        OUTDATED_HEADERS.iter().for_each(|name| cx.state.response.remove(name));
        cx.state.response.set("Content-Encoding", encoding.name().as_bytes());
    }

    /// Whether the response is eligible for compression, regardless of `Accept-Encoding`.
    fn is_compressible(&self, cx: &ResponseContext<'_>) -> bool {
        let content_type = cx.headers(b"content-type").next().unwrap_or_default();
        let media_type = content_type.split(|byte| *byte == b';').next().unwrap_or_default();
        let is_of_type =
            |pattern: &str| matches_wildcard(pattern.as_bytes(), media_type.trim_ascii());
        !matches!(cx.status, 204 | 205)
            && (cx.status == 206 || cx.length.is_none_or(|it| it >= self.0.min_bytes.max(1)))
            && self.0.types.iter().any(|pattern| is_of_type(pattern))
            && !is_of_type("application/grpc")
            && !is_of_type("application/grpc*")
            && cx.headers(b"content-encoding").all(|it| it.eq_ignore_ascii_case(b"identity"))
            && !forbids_transform(cx.headers(b"cache-control"))
    }
}

fn is_event_stream(cx: &ResponseContext<'_>) -> bool {
    const MEDIA_TYPE: &[u8] = b"text/event-stream";

    let content_type = cx.headers(b"content-type").next().unwrap_or_default();
    content_type.get(..MEDIA_TYPE.len()).is_some_and(|it| it.eq_ignore_ascii_case(MEDIA_TYPE))
}

/// Whether `Cache-Control` contains `no-transform` (RFC 9111 sections 5.2.1.6 and 5.2.2.6).
fn forbids_transform<'a>(cache_control: impl Iterator<Item = &'a [u8]>) -> bool {
    list_members(cache_control).any(|directive| directive.eq_ignore_ascii_case(b"no-transform"))
}

fn add_vary(cx: &mut ResponseContext<'_>) {
    let covers = |name: &[u8]| name == b"*" || name.eq_ignore_ascii_case(b"accept-encoding");
    if !list_members(cx.headers(b"vary")).any(covers) {
        cx.state.response.add("Vary", b"Accept-Encoding");
    }
}

/// Makes the response's ETag weak, since a strong ETag promises identical bytes (RFC 9110 section
/// 8.8.1).
fn weaken_etag(cx: &mut ResponseContext<'_>) {
    let mut weak = std::mem::take(&mut cx.services.scratch[0]);
    weak.clear();
    let strong = cx.headers(b"etag").next().filter(|tag| !tag.starts_with(b"W/"));
    if let Some(tag) = strong {
        weak.extend_from_slice(b"W/");
        weak.extend(tag.iter().filter(|byte| !byte.is_ascii_control()));
        cx.state.response.set("ETag", &weak);
    }
    cx.services.scratch[0] = weak;
}
