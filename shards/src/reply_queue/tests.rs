//! Tests of the reply queue, including a comparison with a naive model.

use std::sync::Arc;

use proptest::prelude::*;
use store::{Store, StoreConfig};

use super::*;

fn store() -> Store {
    Store::new(StoreConfig { databases: 1, seed: 1, stats: Arc::default() })
}

fn blob(store: &Store, bytes: &[u8]) -> Blob {
    let mut builder = store.blob(bytes.len()).unwrap();
    builder.extend(bytes);
    builder.freeze()
}

/// The bytes that a client would receive.
fn flatten(bytes: &[u8], blobs: &[(usize, Blob)]) -> Vec<u8> {
    assert!(blobs.is_sorted_by_key(|(at, _)| *at), "as sends want them");
    let (mut whole, mut from) = (Vec::new(), 0);
    for (at, blob) in blobs {
        whole.extend_from_slice(&bytes[from..*at]);
        whole.extend_from_slice(blob.bytes());
        from = *at;
    }
    whole.extend_from_slice(&bytes[from..]);
    whole
}

/// Runs `script` against a reply queue and compares the output with `expect`. An uppercase letter
/// is a request whose reply is pending, a lowercase one is answered at once, `=X` completes `X`,
/// and `|` flushes the output.
#[track_caller]
fn check(script: &str, expect: &str) {
    let (mut queue, mut ready, mut seen) = (ReplyQueue::default(), Reply::default(), String::new());
    let mut pending = std::collections::BTreeMap::new();
    let mut chars = script.chars().filter(|c| *c != ' ');
    while let Some(c) = chars.next() {
        match c {
            '|' => {
                seen += std::str::from_utf8(&std::mem::take(&mut ready.bytes)).unwrap();
                seen.push('|');
            }
            '=' => {
                let name = chars.next().unwrap();
                let seq = pending[&name];
                queue.complete(
                    seq,
                    name.to_string().into_bytes().as_mut_slice().into(),
                    &mut ready,
                );
            }
            c if c.is_uppercase() => _ = pending.insert(c, queue.reserve()),
            c => queue.buffer(&mut ready).bytes.push(c as u8),
        }
    }
    assert_eq!(seen, expect);
}

#[test]
fn replies_wait_for_those_before_them() {
    check("a b |", "ab|");
    check("a B | =B |", "a|B|");
    check("a B c | =B | d |", "a|Bc|d|");
    check("A b C d =C | =A |", "|AbCd|");
    check("A B C =B =C | =A | D e =D |", "|ABC|De|");
    check("A b C =A | d =C |", "Ab|Cd|");
    check("A B =A c D =D | =B |", "A|BcD|");
}

#[test]
fn numbers_of_pending_replies_wrap() {
    let (mut queue, mut ready) = (ReplyQueue::default(), Reply::default());
    (queue.first, queue.next) = (u32::MAX - 1, u32::MAX - 1);
    let pending = [0; 4].map(|_| queue.reserve());
    assert_eq!(queue.pending(), 4);
    for (seq, reply) in pending.iter().zip(b"abcd").rev() {
        queue.complete(*seq, [*reply].as_mut_slice().into(), &mut ready);
    }
    assert_eq!(ready.bytes, b"abcd");
    assert!(queue.is_empty());
}

#[test]
#[should_panic(expected = "a pending reply is completed once")]
fn a_reply_completed_early_is_not_completed_again() {
    let (mut queue, mut ready) = (ReplyQueue::default(), Reply::default());
    let (_, late) = (queue.reserve(), queue.reserve());
    queue.complete(late, b"1".to_vec().as_mut_slice().into(), &mut ready);
    queue.complete(late, b"2".to_vec().as_mut_slice().into(), &mut ready);
}

#[test]
#[should_panic(expected = "a pending reply is completed once")]
fn a_completed_reply_is_not_completed_again() {
    let (mut queue, mut ready) = (ReplyQueue::default(), Reply::default());
    let (first, _) = (queue.reserve(), queue.reserve());
    queue.complete(first, b"1".to_vec().as_mut_slice().into(), &mut ready);
    queue.complete(first, b"2".to_vec().as_mut_slice().into(), &mut ready);
}

#[test]
fn a_change_of_protocol_reaches_ready() {
    let (mut queue, mut ready) = (ReplyQueue::default(), Reply::new(Protocol::Resp3));
    let seq = queue.reserve();
    assert_eq!(queue.buffer(&mut ready).protocol, Protocol::Resp3);
    queue.buffer(&mut ready).protocol = Protocol::Resp2; // as by RESET
    assert_eq!(queue.buffer(&mut ready).protocol, Protocol::Resp2);
    queue.buffer(&mut ready).protocol = Protocol::Resp3;
    queue.complete(seq, EncodedReply::default(), &mut ready);
    assert_eq!(ready.protocol, Protocol::Resp3);
    ready.protocol = Protocol::Resp2;
    queue.reserve();
    assert_eq!(queue.buffer(&mut ready).protocol, Protocol::Resp2);
}

/// Checks that a reply queue that always has requests in flight does not grow, and allocates
/// nothing after a warm-up, whether or not replies complete in order.
#[test]
fn buffers_stay_small_though_it_is_never_empty() {
    let (mut queue, mut ready) = (ReplyQueue::default(), Reply::default());
    let mut owed = VecDeque::new();
    let mut warm = None;
    for turn in 0..5_000 {
        owed.extend([queue.reserve(), queue.reserve(), queue.reserve()]);
        queue.buffer(&mut ready).bulk(&[b'k'; 50]);
        // The last reply comes first, the two before it in the next turn only.
        let fills: &[usize] = if turn == 0 { &[2] } else { &[4, 0, 0] };
        for &i in fills {
            let seq = owed.remove(i).unwrap();
            queue.complete(seq, [b'e'; 90].as_mut_slice().into(), &mut ready);
        }
        ready.bytes.clear();
        let waiting = queue.waiting.as_ref().unwrap();
        assert!(queue.pending() > 0 && waiting.early.live > 0 && waiting.encoded.len() > 0);
        assert!(waiting.footprint() < 5 * COMPACT_FROM, "{} bytes", waiting.footprint());
        if turn == 1_000 {
            warm = Some(waiting.footprint());
        }
    }
    assert_eq!(warm, queue.waiting.as_ref().map(|waiting| waiting.footprint()));
}

#[test]
fn an_empty_queue_frees_large_buffers_at_once_and_small_ones_on_release() {
    let (mut queue, mut ready) = (ReplyQueue::default(), Reply::default());
    for (bytes, keeps) in [(100, true), (RETAINED_BYTES, false), (100, true)] {
        let seq = queue.reserve();
        queue.buffer(&mut ready).bytes.resize(bytes, b'x');
        queue.release();
        assert_eq!(queue.len(), bytes, "what is kept is not given back");
        queue.complete(seq, EncodedReply::default(), &mut ready);
        assert_eq!(queue.waiting.is_some(), keeps, "{bytes} bytes");
    }
    queue.release();
    assert!(queue.waiting.is_none());
    assert_eq!(ready.bytes.len(), 100 + RETAINED_BYTES + 100);
}

#[derive(Clone, Debug)]
enum Op {
    Local(Body),
    Null,
    Remote,
    Complete(prop::sample::Index, Body),
    Send,
    Hello(bool),
}

/// The shape of a test reply: lengths of plain byte runs, each optionally followed by a large
/// value.
type Body = Vec<(usize, Option<usize>)>;

fn bodies() -> impl Strategy<Value = Body> {
    let len = prop_oneof![4 => 0..20usize, 1 => 0..3000usize];
    prop::collection::vec((len, prop::option::weighted(0.3, 0..5usize)), 0..3)
}

fn ops() -> impl Strategy<Value = Op> {
    prop_oneof![
        4 => bodies().prop_map(Op::Local),
        1 => Just(Op::Null),
        6 => Just(Op::Remote),
        5 => (any::<prop::sample::Index>(), bodies()).prop_map(|(i, body)| Op::Complete(i, body)),
        1 => Just(Op::Send),
        1 => any::<bool>().prop_map(Op::Hello),
    ]
}

/// Encodes a reply with the shape `body`, whose bytes differ from those of any other reply.
fn encode(reply: &mut Reply, body: &Body, tag: &mut u8, store: &Store) {
    for (len, long) in body {
        *tag = tag.wrapping_add(1);
        reply.bytes.resize(reply.bytes.len() + len, *tag);
        if let Some(len) = long {
            *tag = tag.wrapping_add(1);
            reply.blobs.push((reply.bytes.len(), blob(store, &vec![*tag; *len])));
        }
    }
}

/// The reference model: one buffer per reply, in request order.
#[derive(Default)]
struct Model {
    replies: Vec<Option<Vec<u8>>>,
    resp3: bool,
}

impl Model {
    /// The output that the client should have been sent so far: all replies before the first
    /// incomplete one.
    fn ready(&self) -> Vec<u8> {
        self.replies.iter().map_while(|reply| reply.clone()).flatten().collect()
    }

    fn done(&self) -> usize {
        self.replies.iter().take_while(|reply| reply.is_some()).count()
    }

    fn open(&self) -> Vec<usize> {
        (0..self.replies.len()).filter(|i| self.replies[*i].is_none()).collect()
    }

    fn check(&self, queue: &ReplyQueue, sent: &[u8], ready: &Reply) -> Result<(), TestCaseError> {
        let out = [sent, &flatten(&ready.bytes, &ready.blobs)].concat();
        prop_assert_eq!(out, self.ready());
        let waiting = &self.replies[self.done()..];
        prop_assert_eq!(queue.len(), waiting.iter().flatten().map(Vec::len).sum::<usize>());
        prop_assert_eq!(queue.is_empty(), waiting.is_empty());
        Ok(())
    }
}

proptest! {
    #[test]
    #[ignore = "all: slow"]
    fn ready_output_is_the_longest_complete_prefix(
        ops in prop::collection::vec(ops(), 0..150),
    ) {
        let store = store();
        let (mut queue, mut ready, mut sent) = (ReplyQueue::default(), Reply::default(), Vec::new());
        let (mut model, mut seqs, mut tag) = (Model::default(), Vec::new(), 0u8);
        for op in ops {
            match op {
                Op::Local(body) => {
                    let mut alone = Reply::default();
                    encode(&mut alone, &body, &mut tag.clone(), &store);
                    model.replies.push(Some(flatten(&alone.bytes, &alone.blobs)));
                    seqs.push(None);
                    encode(queue.buffer(&mut ready), &body, &mut tag, &store);
                }
                Op::Null => {
                    let null = if model.resp3 { "_\r\n" } else { "$-1\r\n" };
                    model.replies.push(Some(null.into()));
                    seqs.push(None);
                    queue.buffer(&mut ready).null();
                }
                Op::Remote => {
                    model.replies.push(None);
                    seqs.push(Some(queue.reserve()));
                }
                Op::Complete(index, body) => {
                    let open = model.open();
                    if open.is_empty() {
                        continue;
                    }
                    let i = *index.get(&open);
                    let mut reply = Reply::default();
                    encode(&mut reply, &body, &mut tag, &store);
                    model.replies[i] = Some(flatten(&reply.bytes, &reply.blobs));
                    let part = EncodedReply { bytes: &mut reply.bytes.clone(), blobs: reply.blobs };
                    queue.complete(seqs[i].take().unwrap(), part, &mut ready);
                }
                Op::Send => {
                    sent.extend(flatten(&ready.bytes, &ready.blobs));
                    ready.bytes.clear();
                    ready.blobs.clear();
                }
                Op::Hello(resp3) => {
                    model.resp3 = resp3;
                    queue.buffer(&mut ready).protocol =
                        if resp3 { Protocol::Resp3 } else { Protocol::Resp2 };
                }
            }
            model.check(&queue, &sent, &ready)?;
        }
        for i in model.open().into_iter().rev() {
            model.replies[i] = Some(vec![b'.']);
            queue.complete(seqs[i].take().unwrap(), b".".to_vec().as_mut_slice().into(), &mut ready);
            model.check(&queue, &sent, &ready)?;
        }
        prop_assert!(queue.is_empty());
        let blobs = ready.blobs;
        drop(blobs);
        prop_assert!(queue.waiting.is_none_or(|waiting| waiting.encoded.reply.blobs.is_empty()));
    }
}

#[test]
fn long_replies_of_other_shards_are_copied_in_pieces() {
    use base::quota::{Clock, Quota, with_pause, with_quota};
    use base::time::Nanos;

    const PIECES: usize = 32;
    let long = vec![b'x'; PIECES * pace::PIECE_BYTES];
    let mut queue = ReplyQueue::default();
    let mut ready = Reply::default();
    let first = queue.reserve();
    let second = queue.reserve();

    let mut count_pauses = |seq| {
        let mut pauses = 0;
        let mut pause = || {
            pauses += 1;
            Nanos(0)
        };
        let quota = Quota { time: Nanos(0), clock: Clock::Estimates };
        let complete = || queue.complete(seq, long.clone().as_mut_slice().into(), &mut ready);

        with_quota(quota, || with_pause(&mut pause, complete));
        pauses
    };

    // The second reply is set aside, and then follows the first.
    assert!(count_pauses(second) >= PIECES);
    assert!(count_pauses(first) >= 2 * PIECES);
    assert_eq!(ready.bytes.len(), 2 * long.len());
}
