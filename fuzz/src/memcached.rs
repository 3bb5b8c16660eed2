//! Fuzzes the memcached protocols: the responses do not depend on how the input is split.

use std::sync::Arc;

use shards::command::{Flow, Frame, Framer, OwnedArgs, Shard, Span, dispatch};
use shards::ids::ClientId;
use shards::reply::{Protocol, Reply};
use shards::session::Session;
use shards::settings::Settings;
use shards::time::{Nanos, Now};

use crate::commands::alone;

/// Fuzz target: feeds `data` as a memcached client's input, both at once and in chunks of three
/// bytes, and checks that the responses are the same.
pub fn memcached(data: &[u8]) {
    assert_eq!(responses(data, data.len()), responses(data, 3));
}

fn arguments(bytes: &[u8], spans: &[Span]) -> OwnedArgs {
    let slice = |span: &Span| &bytes[span.start as usize..][..span.len as usize];
    OwnedArgs::of(&Vec::from_iter(spans.iter().map(slice)))
}

fn responses(data: &[u8], step: usize) -> Vec<u8> {
    let now = Now { mono: Nanos(1), wall_us: 1_700_000_000_000_000 };
    let (mut shard, mut node) = (Shard::new(Settings::default(), 42, Arc::default()), alone());
    let mut session = Session::new(ClientId(1), true, now);
    session.protocol = Protocol::Memcached;
    let (mut framer, mut at, mut end, mut out) = (Framer::default(), 0, 0, Vec::new());
    loop {
        let input = &data[..end];
        let (spec, args) =
            match framer.next(input, &mut at, &mut session, &shard.settings.memcached) {
                Frame::Incomplete if end == data.len() => return out,
                Frame::Incomplete => {
                    end = data.len().min(end + step);
                    continue;
                }
                Frame::Borrowed(spec, spans, len) => (spec, arguments(input, &spans[..len])),
                Frame::Owned(spec, bytes, spans) => (spec, arguments(&bytes, &spans)),
            };
        let (args, mut reply) = (args.as_args(), Reply::new(session.protocol));
        let flow =
            dispatch(&mut shard, &mut session, &mut node, Some(spec), &args, now, &mut reply);
        out.extend(reply.bytes);
        if !matches!(flow, Flow::Done) {
            return out;
        }
    }
}
