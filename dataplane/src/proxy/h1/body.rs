//! Contents on their way: out of one connection's bytes into the other's, framed anew.

#![forbid(unsafe_code)]

use std::ops::Range;

use shards::time::Nanos;

use super::conns::{Client, Upstream};
use crate::driver::{ConnKey, RetainedBuffer};
use crate::http::{self, Body, BodyEvent, Framing};
use crate::proxy::HttpProxy;
use crate::proxy::buffers::{Buffers, LARGE_BUFFER_BYTES};
use crate::proxy::error::ProxyError;
use crate::proxy::exchange::Exchange;
use crate::proxy::output::{Mark, Output};

/// Content from this length on is sent from where it was received. Measured: below it, a copy
/// into the one send of a turn is cheaper.
pub(crate) const SPLICE_FROM_BYTES: usize = 8 << 10;
/// Bytes of a request's content that are kept so that it can be sent a second time.
const MAX_REPLAY_BYTES: usize = 64 << 10;
/// Bytes of a content that are read for nothing after our own answer, so that the connection
/// can go on; beyond them it ends.
pub(crate) const MAX_DISCARD_BYTES: u64 = 64 << 10;

impl HttpProxy {
    /// Passes on a piece of a request's content; says how many bytes it took.
    pub(crate) fn forward_request_body(
        &mut self,
        client: &mut Client,
        bytes: &[u8],
        held: Retained<'_>,
    ) -> Result<usize, ProxyError> {
        let credit = self.credit();
        let Some(exchange) = self.exchanges.get(client.exchange) else { return Ok(bytes.len()) };
        let key = exchange.server();
        let mut upstream = key.and_then(|key| self.upstreams.get(key));
        let mut before = Mark::default();
        if let Some(upstream) = &mut upstream {
            if upstream.send_failed || upstream.out.pending() > credit {
                return Ok(0);
            }
            self.buffers.fill(&mut upstream.out.bytes);
            before = upstream.out.mark();
        }
        let chunked = matches!(exchange.request, Body::Chunked(_));
        let mut at = 0;
        loop {
            let rest = &bytes[at..];
            let (took, event) = exchange.request.next(rest).map_err(ProxyError::Malformed)?;
            let from = at;
            at += took;
            match event {
                BodyEvent::More => break,
                BodyEvent::Data(data) => {
                    exchange.request_bytes += data.len() as u64;
                    if let Some(upstream) = &mut upstream {
                        // In chunks, whose sum nobody knows before.
                        if exchange.request_bytes > self.settings.max_body_bytes {
                            return Err(ProxyError::BodyTooLarge);
                        }
                        let (buffers, out) = (&mut self.buffers, &mut upstream.out);
                        put(buffers, out, chunked, rest, data, held.at(from));
                        if upstream.out.pending() > credit {
                            break;
                        }
                    } else {
                        exchange.discarded += data.len() as u64;
                        if exchange.discarded > MAX_DISCARD_BYTES {
                            return Err(ProxyError::ClientGone);
                        }
                    }
                }
                BodyEvent::End { trailers } => {
                    if let Some(upstream) = upstream.as_mut().filter(|_| chunked) {
                        let hops = &exchange.request_hops;
                        http::write::last_chunk(&mut upstream.out.bytes, &rest[trailers], hops);
                    }
                    break;
                }
            }
            if exchange.request.is_done() && !chunked {
                break;
            }
        }
        if let Some(upstream) = upstream {
            keep(&mut self.buffers, upstream, before);
            Self::make_dirty_upstream(&mut self.dirty, upstream);
        }
        self.content_came(client);
        Ok(at)
    }

    /// A part of a request's content has come; when it was the last, the answer is awaited.
    fn content_came(&mut self, client: &mut Client) {
        let now = self.now.mono;
        let Some(exchange) = self.exchanges.get(client.exchange) else { return };
        exchange.progress = now;
        let runs_again = exchange.stop_awaiting_client(now) && exchange.backend < FOR_EVER;
        if exchange.request.is_done() {
            if exchange.upstream.is_none() {
                self.finish_client(client);
            } else {
                self.alarm_exchange(client);
            }
        } else if runs_again {
            self.alarm_exchange(client);
        }
    }

    /// Passes on a piece of an answer's content; how many bytes it took, and whether the answer
    /// is whole.
    pub(crate) fn forward_response_body(
        &mut self,
        upstream: &mut Upstream,
        client: &mut Client,
        bytes: &[u8],
        held: Retained<'_>,
    ) -> Result<(usize, bool), ProxyError> {
        let Some(exchange) = self.exchanges.get(client.exchange) else {
            return Ok((bytes.len(), false));
        };
        let Some(body) = &mut upstream.response else { return Ok((0, false)) };
        self.buffers.fill(&mut client.out.bytes);
        let out = &mut client.out;
        let chunked = exchange.response == Framing::Chunked;
        exchange.progress = self.now.mono;
        let mut at = 0;
        loop {
            let rest = &bytes[at..];
            let (took, event) = body.next(rest).map_err(|_| ProxyError::Truncated)?;
            let from = at;
            at += took;
            match event {
                BodyEvent::More => return Ok((at, false)),
                BodyEvent::Data(data) => {
                    exchange.response_bytes += data.len() as u64;
                    put(&mut self.buffers, out, chunked, rest, data, held.at(from));
                }
                BodyEvent::End { trailers } => {
                    if chunked {
                        let all = &rest[trailers];
                        let sent = if exchange.trailers { all } else { &[] };
                        http::write::last_chunk(&mut out.bytes, sent, &exchange.response_hops);
                    }
                    return Ok((at, true));
                }
            }
        }
    }

    /// Which server's connection a client's request has.
    pub(crate) fn upstream_of(&self, client: &Client) -> Option<ConnKey> {
        self.exchanges.peek(client.exchange).and_then(Exchange::server)
    }
}

/// Longer than anybody waits, and not so long that it overflows.
pub(crate) const FOR_EVER: Nanos = Nanos(u64::MAX / 4);

/// Received bytes that may stay where they are, and where the slice at hand begins in them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Retained<'a>(pub(crate) Option<&'a RetainedBuffer>, pub(crate) usize);

impl Retained<'_> {
    fn at(self, offset: usize) -> Self {
        Self(self.0, self.1 + offset)
    }
}

/// Bytes around a chunk, at most.
const FRAME: usize = 24;

/// Adds content: from where it is when it is long, else a copy.
#[inline]
fn put(
    buffers: &mut Buffers,
    out: &mut Output,
    chunked: bool,
    bytes: &[u8],
    data: Range<usize>,
    held: Retained<'_>,
) {
    match held {
        Retained(Some(kept), at) if data.len() >= SPLICE_FROM_BYTES => {
            if chunked {
                http::write::chunk_size(&mut out.bytes, data.len() as u64);
            }
            buffers.fill_list(&mut out.kept);
            out.splice(kept.slice(at + data.start..at + data.end));
            if chunked {
                out.bytes.extend_from_slice(b"\r\n");
            }
        }
        _ => {
            buffers.make_room(&mut out.bytes, data.len() + FRAME, LARGE_BUFFER_BYTES);
            if chunked {
                http::write::chunk(&mut out.bytes, &bytes[data]);
            } else {
                out.bytes.extend_from_slice(&bytes[data]);
            }
        }
    }
}

/// Keeps what has been added to a request, in case the connection dies before an answer comes;
/// the whole of it, or nothing.
pub(crate) fn keep(buffers: &mut Buffers, upstream: &mut Upstream, before: Mark) {
    if !upstream.replayable {
        return;
    }
    buffers.fill(&mut upstream.kept);
    let kept = &mut upstream.kept;
    upstream.out.each_since(before, |bytes| {
        if kept.len() <= MAX_REPLAY_BYTES {
            kept.extend_from_slice(bytes);
        }
    });
    if kept.len() > MAX_REPLAY_BYTES {
        upstream.replayable = false;
        buffers.put(&mut upstream.kept);
    }
}
