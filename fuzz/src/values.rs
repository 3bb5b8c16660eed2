//! Fuzzes client-supplied value encodings: RESTORE payloads and HyperLogLog strings.

use std::sync::Arc;

use shards::command::{OwnedArgs, Shard};
use shards::ids::ClientId;
use shards::session::Session;
use shards::settings::Settings;
use shards::time::{Nanos, Now};
use store::rdb::seal_payload;

use crate::commands::{alone, execute};

/// Runs the command `store`, which creates the key `k`, and then each command in `lines`. Each must
/// give a well-formed reply.
fn run(store: &[&[u8]], lines: &[&str]) {
    let settings = Settings { maxmemory: 64 << 20, ..Settings::default() };
    let now = Now { mono: Nanos(1_000_000_000), wall_us: 1_700_000_000_000_000 };
    let (mut shard, mut node) = (Shard::new(settings, 42, Arc::default()), alone());
    let mut session = Session::new(ClientId(1), true, now);
    let lines = lines.iter().map(|line| line.split(' ').map(str::as_bytes).collect());
    for words in [store.to_vec()].into_iter().chain(lines) {
        execute(&mut shard, &mut session, &mut node, OwnedArgs::of(&words).as_args(), now);
    }
}

/// Runs RESTORE on `data` with a valid checksum appended, then runs commands of every type on the
/// key.
pub fn restore(data: &[u8]) {
    #[rustfmt::skip]
    const USES: &[&str] = &[
        "DUMP k", "COPY k c", "SORT k ALPHA", "HGETALL k", "ZPOPMIN k 3", "LPOP k 3", "SPOP k 3",
        "XINFO STREAM k FULL", "XAUTOCLAIM k g c 0 0", "XADD k MAXLEN 1 * f v", "BF.MADD k a b c",
        "BF.INFO k", "CMS.INCRBY k a 1", "CMS.MERGE k 2 k c", "DEL k c",
    ];
    run(&[b"RESTORE", b"k", b"0", &seal_payload(data.to_vec())], USES);
}

/// Fuzz target: runs HyperLogLog commands on a value that consists of the HyperLogLog magic number
/// followed by `data`.
pub fn hyperloglog(data: &[u8]) {
    const USES: &[&str] =
        &["PFCOUNT k", "PFADD o a", "PFCOUNT k o", "PFMERGE o k", "PFADD k a b c", "PFMERGE k o"];
    run(&[b"SET", b"k", &[b"HYLL", data].concat()], USES);
}
