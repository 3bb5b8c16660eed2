//! Frames the requests of the binary protocol, and validates their lengths.

use super::binary::{HEADER_BYTES, Op, Request, Status};
use super::frame::{Frame, Framer, MAX_CREDENTIALS_BYTES};
use super::{MAX_KEY_BYTES, VERSION};
use crate::command::table::memcached::Call;
use crate::reply::Reply;
use crate::settings::MemcachedSettings;

pub(super) fn next(
    framer: &mut Framer,
    input: &[u8],
    at: &mut usize,
    is_authenticated: bool,
    settings: &MemcachedSettings,
) -> Frame {
    let (start, rest) = (*at, &input[*at..]);
    if rest[0] != 0x80 {
        *at = input.len();
        return Frame::owned(Call::Quit, &[b""]);
    }
    let Some(header) = rest.get(..HEADER_BYTES) else { return Frame::Incomplete };
    let (request, op) = (Request(header), Request(header).op());
    let (extras, key, body) = request.lengths();
    let value = body
        .checked_sub(extras + key)
        .filter(|value| key <= MAX_KEY_BYTES && has_shape(op, extras, key, *value));
    let is_public = matches!(op, Op::Version | Op::Mechanisms | Op::Auth);
    let Some(value) = value.filter(|_| is_authenticated || is_public) else {
        *at = input.len();
        return respond(
            Call::Quit,
            request,
            if value.is_some() { Status::Auth } else { Status::Invalid },
            b"",
        );
    };

    let value_start = HEADER_BYTES + extras + key;
    let Some(received) = rest.len().checked_sub(value_start) else { return Frame::Incomplete };
    let is_skipped =
        op == Op::Unknown || op != Op::Auth && framer.refuses_value(value, received, settings);
    let len = value_start + if is_skipped { 0 } else { value };
    let Some(bytes) = rest.get(..len) else { return Frame::Incomplete };
    *at += len;
    framer.skip = if is_skipped { value as u32 } else { 0 };
    let (head, body) = bytes.split_at(HEADER_BYTES + extras);
    let (key, value) = body.split_at(key);
    match op {
        Op::Get { touches: false, .. } => {
            Frame::borrowed(Call::BinaryRead, input, [head, key, value], 3)
        }
        Op::Get { .. } | Op::Touch | Op::Store(_) | Op::Delete | Op::Arithmetic { .. } => {
            Frame::borrowed(Call::BinaryWrite, input, [head, key, value], 3)
        }
        Op::Noop => respond(Call::Respond, request, Status::Ok, b""),
        Op::Version => respond(Call::Respond, request, Status::Ok, VERSION.as_bytes()),
        Op::Mechanisms => respond(Call::Respond, request, Status::Ok, b"PLAIN"),
        Op::Auth if key == b"PLAIN" => Frame::owned(Call::Auth, &[head, value]),
        Op::Auth => respond(Call::Respond, request, Status::Auth, b""),
        Op::Quit => respond(Call::Quit, request, Status::Ok, b""),
        Op::Stats => framer.stats(&[head, key], at, start),
        Op::Flush if !settings.allows_flush_all => {
            respond(Call::Respond, request, Status::Auth, b"flush_all not allowed")
        }
        Op::Flush if head[HEADER_BYTES..].iter().all(|byte| *byte == 0) => {
            Frame::owned(Call::Flush, &[head])
        }
        Op::Flush => respond(Call::Respond, request, Status::Invalid, b"a delay is not supported"),
        Op::Unknown => respond(Call::Respond, request, Status::Unknown, b""),
    }
}

/// Whether a request's extras, key and value have the lengths that its opcode requires.
fn has_shape(op: Op, extras: usize, key: usize, value: usize) -> bool {
    let (key_only, is_keyless) = (key > 0 && value == 0, key == 0 && value == 0);
    match op {
        Op::Get { touches: true, .. } | Op::Touch => extras == 4 && key_only,
        Op::Get { .. } | Op::Delete => extras == 0 && key_only,
        Op::Store(mode) => extras == if mode.joins() { 0 } else { 8 } && key > 0,
        Op::Arithmetic { .. } => extras == 20 && key_only,
        Op::Noop | Op::Version | Op::Mechanisms | Op::Quit => extras == 0 && is_keyless,
        Op::Flush => matches!(extras, 0 | 4) && is_keyless,
        Op::Stats => extras == 0 && value == 0,
        Op::Auth => extras == 0 && value <= MAX_CREDENTIALS_BYTES,
        Op::Unknown => true,
    }
}

fn respond(call: Call, request: Request<'_>, status: Status, text: &[u8]) -> Frame {
    let mut reply = Reply::default();
    request.respond(&mut reply, status, 0, text);
    Frame::owned(call, &[&reply.bytes])
}
