//! Turns the streams of HTTP/2 clients into exchanges.

use std::rc::Rc;

use driver::{ConnKey, Driver};
use http_codec::Version;
use http_codec::h2::{Event, Role, StreamId};

use super::{Conn, Side, new_codec};
use crate::Context;
use crate::HttpProxy;
use crate::error::ProxyError;
use crate::exchange::ExchangeId;
use crate::exchange::upload_credit::UploadProgress;
use crate::input::Located;
use crate::output::Output;
use crate::peer::Peer;
use crate::stream_requests::StreamRequest;

impl HttpProxy {
    /// Serves a connection as HTTP/2. `input` is all that the client has sent so far.
    pub(crate) fn serve_http2<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        peer: Rc<Peer>,
        input: Located<'_>,
    ) {
        let mut out = Output::default();
        let codec =
            new_codec(Role::Server, self.profiles.of(&peer), out.prepare(key, &mut self.io));
        let side = Side::Client { peer, goaway_deadline: None, uploads: UploadProgress::default() };
        self.h2.table.put(Conn::new(key, codec, side, out, self.now.mono));
        self.read_frames(cx, key, input);
    }

    /// Handles a codec event of a client connection. `text` holds the event's head or trailers.
    #[inline]
    pub(super) fn h2_client_event<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        event: Event<ExchangeId>,
        input: Located<'_>,
        text: &[u8],
    ) {
        match event {
            Event::Request { stream, end } => self.begin_h2_request(cx, key, stream, text, end),
            Event::Data { context: id, range, end } => {
                let data = &input.get(cx.driver)[range];
                self.h2.count_upload(key, data.len(), self.now.mono);
                if let Err(error) = self.request_body_received(id, data, end.then_some(&[])) {
                    self.abort_exchange(cx, id, error);
                }
                self.continue_rls_request(cx, id);
            }
            Event::Trailers { context: id } => {
                if let Err(error) = self.request_body_received(id, &[], Some(text)) {
                    self.abort_exchange(cx, id, error);
                }
                self.continue_rls_request(cx, id);
            }
            Event::Reset { context: id, by_peer: true, .. } => {
                self.cancel_exchange(cx, id, ProxyError::ClientGone)
            }
            Event::Reset { context: id, .. } => {
                self.cancel_exchange(cx, id, ProxyError::StreamError)
            }
            Event::Response { .. } | Event::Ready | Event::GoAway => {}
        }
    }

    fn begin_h2_request<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        stream: StreamId,
        text: &[u8],
        is_complete: bool,
    ) {
        let Some(Conn { side: Side::Client { peer, .. }, idle_since, .. }) = self.h2.table.get(key)
        else {
            return;
        };
        *idle_since = None;

        let peer = peer.clone();
        let request = StreamRequest { key, stream, peer, version: Version::Http2, is_complete };
        self.begin_stream_request(cx, request, text);
    }

    /// Starts the graceful shutdown (GOAWAY) of an HTTP/2 client connection.
    pub(crate) fn shut_down_h2_client(&mut self, key: ConnKey) {
        let Some(conn) = self.h2.table.get(key) else { return };
        if let Side::Client { goaway_deadline: deadline @ None, .. } = &mut conn.side {
            *deadline = Some(self.now.mono.after(self.terms.closing.goaway_interval));
            let (codec, out) = conn.writer(&mut self.io, 0);
            codec.announce_shutdown(out);
        }
    }

    /// Begins the graceful shutdown of the selected client connections.
    pub(crate) fn shut_down_h2_clients(&mut self, is_selected: impl Fn(&Peer) -> bool) {
        let open = self
            .h2
            .table
            .iter()
            .filter(|it| matches!(&it.side, Side::Client { goaway_deadline: None, peer, .. } if is_selected(peer)));
        for key in open.map(|conn| conn.key).collect::<Vec<_>>() {
            self.shut_down_h2_client(key);
        }
    }
}
