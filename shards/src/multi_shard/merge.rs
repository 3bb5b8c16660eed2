//! Merges the encoded replies of several shards into one.
//!
//! Only output of our own encoder is parsed. If any reply is an error, the first error is the
//! result.

#![forbid(unsafe_code)]

use base::room;
use store::number;
use store::pace;

use crate::command::CommandError;
use crate::reply::{LONG_BYTES, MAX_NUMBER_BYTES, Protocol, Reply, small_work_bytes};

/// Removes and returns the first error reply.
pub(super) fn first_error(replies: &mut Vec<Reply>) -> Option<Reply> {
    let at = replies.iter().position(|reply| reply.bytes.first() == Some(&b'-'))?;
    Some(replies.swap_remove(at))
}

/// Parses the number after a reply's type byte. Returns it with the offset after its line.
pub(super) fn head(bytes: &[u8]) -> Option<(i64, usize)> {
    let end = bytes.iter().position(|byte| *byte == b'\r')?;
    Some((number::integer(bytes.get(1..end)?)?, end + 2))
}

/// Sums integer replies.
pub(super) fn sum(mut replies: Vec<Reply>, protocol: Protocol) -> Reply {
    if let Some(error) = first_error(&mut replies) {
        return error;
    }
    let mut reply = Reply::new(protocol);
    reply.integer(replies.iter().filter_map(|reply| Some(head(&reply.bytes)?.0)).sum());
    reply
}

/// Merges the shards' replies into the first error among them, or else the first reply.
pub(super) fn all(mut replies: Vec<Reply>) -> Reply {
    first_error(&mut replies).or_else(|| replies.into_iter().next()).unwrap_or_default()
}

/// Concatenates array replies.
pub(super) fn arrays(mut replies: Vec<Reply>, protocol: Protocol) -> Reply {
    if let Some(error) = first_error(&mut replies) {
        return error;
    }
    let heads: Vec<(i64, usize)> =
        pace::each(&replies).map(|reply| head(&reply.bytes).unwrap_or((0, 0))).collect();
    let mut uninterrupted = Reply::new(protocol);
    uninterrupted.array(heads.iter().map(|(n, _)| *n as usize).sum());
    for (mut reply, (_, skip)) in pace::each(replies).zip(heads) {
        reply.bytes.drain(..skip);
        reply.blobs.iter_mut().for_each(|(at, _)| *at -= skip);
        uninterrupted.append(reply);
    }
    uninterrupted
}

/// Merges the shards' array replies back into key order, as for MGET. `order` gives the index of
/// the reply that each output element comes from.
pub(super) fn in_order(mut replies: Vec<Reply>, order: &[u16], protocol: Protocol) -> Reply {
    if let Some(error) = first_error(&mut replies) {
        return error;
    }

    let len = replies.iter().map(|reply| reply.bytes.len()).sum();
    let mut merged = Reply::new(protocol);
    if len >= LONG_BYTES && len >= small_work_bytes() && !room::take(len) {
        merged.error(CommandError::NO_ROOM.as_bytes());
        return merged;
    }

    let mut arrays: Vec<Strings<'_>> = replies.iter().map(Strings::of).collect();
    merged.bytes.reserve(len + MAX_NUMBER_BYTES);
    merged.array(order.len());
    order.iter().for_each(|at| arrays[usize::from(*at)].copy_next(&mut merged));
    merged
}

/// A cursor over an encoded array of strings and nulls.
struct Strings<'a> {
    reply: &'a Reply,
    at: usize,
    next_blob: usize,
}

impl<'a> Strings<'a> {
    fn of(reply: &'a Reply) -> Self {
        Self { reply, at: head(&reply.bytes).map_or(0, |(_, start)| start), next_blob: 0 }
    }

    fn copy_next(&mut self, to: &mut Reply) {
        pace::item();

        let rest = &self.reply.bytes[self.at..];
        let len = match head(rest) {
            Some((len @ 0.., start)) => match self.reply.blobs.get(self.next_blob) {
                // The string's bytes are in a blob.
                Some((at, blob)) if *at == self.at + start => {
                    to.blobs.push((to.bytes.len() + start, blob.clone()));
                    self.next_blob += 1;
                    start + 2
                }
                _ => start + len as usize + 2,
            },
            Some((_, start)) => start,
            None => b"_\r\n".len(),
        };
        pace::extend(&mut to.bytes, &rest[..len]);
        self.at += len;
    }
}

/// Picks one shard's RANDOMKEY reply, weighted by the DBSIZE reply that follows it.
pub(super) fn random_key(replies: Vec<Reply>, protocol: Protocol, random: u64) -> Reply {
    let null = {
        let mut reply = Reply::new(protocol);
        reply.null();
        reply
    };
    let mut pairs = Vec::new();
    let mut replies = replies.into_iter();
    while let (Some(key), Some(count)) = (replies.next(), replies.next()) {
        let weight = head(&count.bytes).map_or(0, |(n, _)| n.max(0) as u64);
        if key.bytes != null.bytes {
            pairs.push((key, weight.max(1)));
        }
    }
    let total: u64 = pairs.iter().map(|(_, weight)| weight).sum();
    let mut left = if total == 0 { 0 } else { random % total };
    for (key, weight) in pairs {
        if left < weight {
            return key;
        }
        left -= weight;
    }
    null
}

/// The payload of an encoded bulk string or verbatim string reply.
fn text(reply: &Reply) -> &[u8] {
    let Some((_, start)) = head(&reply.bytes) else { return b"" };
    let text = &reply.bytes[start..reply.bytes.len().saturating_sub(2).max(start)];
    text.strip_prefix(b"txt:").unwrap_or(text)
}

/// Merges the INFO replies of all shards.
pub(super) fn info(mut replies: Vec<Reply>, protocol: Protocol) -> Reply {
    if let Some(error) = first_error(&mut replies) {
        return error;
    }
    let texts: Vec<String> =
        replies.iter().map(|reply| String::from_utf8_lossy(text(reply)).into_owned()).collect();
    let texts: Vec<&str> = texts.iter().map(String::as_str).collect();
    let mut uninterrupted = Reply::new(protocol);
    uninterrupted.verbatim(crate::command::joined_info(&texts).as_bytes());
    uninterrupted
}

/// Merges the MEMORY STATS replies of all shards.
pub(super) fn memory(mut replies: Vec<Reply>, protocol: Protocol) -> Reply {
    if let Some(error) = first_error(&mut replies) {
        return error;
    }
    let mut joined = Reply::new(protocol);
    crate::command::joined_memory(&replies, &mut joined);
    joined
}

/// Merges CLIENT LIST replies, sorted by client ID.
pub(super) fn clients(mut replies: Vec<Reply>, protocol: Protocol) -> Reply {
    if let Some(error) = first_error(&mut replies) {
        return error;
    }
    let mut lines: Vec<(i64, &[u8])> = Vec::new();
    for reply in &replies {
        for line in text(reply).split_inclusive(|byte| *byte == b'\n') {
            pace::lookup();
            let id = line.strip_prefix(b"id=").and_then(|rest| rest.split(|b| *b == b' ').next());
            lines.push((id.and_then(number::integer).unwrap_or(0), line));
        }
    }
    pace::sort_by(&mut lines, |a, b| a.0.cmp(&b.0));

    let mut text = Vec::new();
    pace::each(lines).for_each(|(_, line)| pace::extend(&mut text, line));
    let mut uninterrupted = Reply::new(protocol);
    uninterrupted.verbatim(&text);
    uninterrupted
}

/// Merges CLIENT KILL replies: sums the counts, or for the old syntax returns any OK.
pub(super) fn kills(replies: Vec<Reply>, protocol: Protocol) -> Reply {
    if let Some(done) = replies.iter().position(|reply| reply.bytes.first() == Some(&b'+')) {
        let mut replies = replies;
        return replies.swap_remove(done);
    }
    sum(replies, protocol)
}

/// Merges SCRIPT KILL replies. Prefers OK, then UNKILLABLE, then BUSY, over NOTBUSY.
pub(super) fn script_kills(mut replies: Vec<Reply>) -> Reply {
    let best = ["+", "-UNKILLABLE", "-BUSY"].iter().find_map(|start| {
        replies.iter().position(|reply| reply.bytes.starts_with(start.as_bytes()))
    });
    match best {
        Some(at) => replies.swap_remove(at),
        None => all(replies),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replies(texts: &[&str]) -> Vec<Reply> {
        let one = |text: &&str| Reply { bytes: text.as_bytes().to_vec(), ..Reply::default() };
        texts.iter().map(one).collect()
    }

    #[track_caller]
    fn check(merge: fn(Vec<Reply>) -> Reply, texts: &[&str], expect: &str) {
        assert_eq!(String::from_utf8_lossy(&merge(replies(texts)).bytes), expect);
    }

    const R2: Protocol = Protocol::Resp2;

    #[test]
    fn numbers_and_errors() {
        check(|r| sum(r, R2), &[":2\r\n", ":40\r\n"], ":42\r\n");
        check(|r| sum(r, R2), &[":2\r\n", "-ERR no\r\n"], "-ERR no\r\n");
        check(all, &["+OK\r\n", "+OK\r\n"], "+OK\r\n");
        check(all, &["+OK\r\n", "-OOM no\r\n"], "-OOM no\r\n");
    }

    #[test]
    fn arrays_and_lines() {
        let parts = ["*1\r\n$1\r\na\r\n", "*0\r\n", "*2\r\n$1\r\nb\r\n$-1\r\n"];
        check(|r| arrays(r, R2), &parts, "*3\r\n$1\r\na\r\n$1\r\nb\r\n$-1\r\n");
        let lines = ["$18\r\nid=12 b\nid=3 a\n\r\n", "$0\r\n\r\n", "$7\r\nid=7 c\n\r\n"];
        check(|r| clients(r, R2), &lines, "$22\r\nid=3 a\nid=7 c\nid=12 b\n\r\n");
    }

    #[test]
    fn values_in_the_order_of_their_keys() {
        let parts = ["*3\r\n$1\r\na\r\n$-1\r\n$0\r\n\r\n", "*2\r\n_\r\n$3\r\n\r\nb\r\n"];
        let whole = "*5\r\n_\r\n$1\r\na\r\n$-1\r\n$3\r\n\r\nb\r\n$0\r\n\r\n";
        check(|r| in_order(r, &[1, 0, 0, 1, 0], R2), &parts, whole);
        check(|r| in_order(r, &[1, 0], R2), &["-ERR no\r\n", "*1\r\n_\r\n"], "-ERR no\r\n");
    }

    #[test]
    fn random_key_is_weighted_by_shard_size() {
        let parts = ["$1\r\na\r\n", ":1\r\n", "$-1\r\n", ":0\r\n", "$1\r\nb\r\n", ":3\r\n"];
        let picked: Vec<u8> =
            (0..4).map(|random| random_key(replies(&parts), R2, random).bytes[4]).collect();
        assert_eq!(picked, b"abbb");
        check(|r| random_key(r, R2, 9), &["$-1\r\n", ":0\r\n"], "$-1\r\n");
    }

    #[test]
    fn client_kill_succeeds_if_any_shard_does() {
        check(|r| kills(r, R2), &["-ERR No such client\r\n", "+OK\r\n"], "+OK\r\n");
        check(|r| kills(r, R2), &["-ERR No such client\r\n"], "-ERR No such client\r\n");
        check(|r| kills(r, R2), &[":1\r\n", ":0\r\n"], ":1\r\n");
    }
}
