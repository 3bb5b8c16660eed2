//! Fuzzes the command layer: every request, in any order, gets exactly one well-formed reply.

use std::sync::Arc;

use shards::command::{
    Args, ClusterNode, CommandError, ConnStats, Flow, NodeApi, NodeInfo, OwnedArgs, Shard,
    dispatch, lookup,
};
use shards::ids::{ClientId, ShardId};
use shards::partition::Partition;
use shards::reply::Reply;
use shards::session::{ReplyMode, ServerMode, Session};
use shards::settings::Settings;
use shards::time::{Nanos, Now};

use crate::resp_parser::requests;

/// A mock node without other clients.
pub(crate) struct Alone {
    info: NodeInfo,
    settings: Settings,
}

impl NodeApi for Alone {
    fn info(&self) -> &NodeInfo {
        &self.info
    }
    fn each_client(&self, _: &mut dyn FnMut(&Session, ConnStats)) {}
    fn own_stats(&self) -> ConnStats {
        ConnStats::default()
    }
    fn change_settings(
        &mut self,
        change: &mut dyn FnMut(&Settings) -> Result<Settings, CommandError>,
    ) -> Result<Settings, CommandError> {
        self.settings = change(&self.settings)?;
        Ok(self.settings.clone())
    }
    fn connections_accepted(&self) -> u64 {
        1
    }
    fn connections_refused(&self) -> u64 {
        0
    }
    fn resident_bytes(&self) -> u64 {
        0
    }
    fn monotonic(&self) -> Nanos {
        Nanos(0)
    }
    fn wall_clock_us(&self) -> u64 {
        0
    }
}

fn node(port: u16) -> ClusterNode {
    ClusterNode { id: "1".repeat(40), shard_id: "2".repeat(40), port, tls_port: None }
}

pub(crate) fn alone() -> Alone {
    let info = NodeInfo {
        version: "0".into(),
        driver: "none",
        port: 0,
        pid: 1,
        run_id: "0".repeat(40),
        started: 0,
        executable: String::new(),
        os: String::new(),
        shards: 1,
        cluster: Arc::from([node(7000), node(7001)]),
    };
    Alone { info, settings: Settings::default() }
}

/// Runs the requests in `data` on two alternating clients. The first byte sets how fast time
/// advances. Its high bit enables cluster mode, with this shard as the second of two nodes.
pub fn commands(data: &[u8]) {
    let Some((&pace, input)) = data.split_first() else { return };
    let limits = dataplane::resp::ParserLimits {
        args: 64,
        bulk: 4096,
        large: u32::MAX,
        unauthenticated: false,
    };
    let (requests, _) = requests(input, &[input.len()], limits);
    let settings =
        Settings { proto_max_bulk_len: 1 << 20, maxmemory: 64 << 20, ..Settings::default() };
    let mut now = Now { mono: Nanos(1_000_000_000), wall_us: 1_700_000_000_000_000 };
    let mut shard = Shard::new(settings, 42, Arc::default());
    let mut sessions = [1, 2].map(|id| Session::new(ClientId(id), true, now));
    if pace & 0x80 != 0 {
        shard = shard.in_node(ShardId(1), Partition::new(2).expect("two shards"));
        sessions.iter_mut().for_each(|session| session.mode = ServerMode::Cluster);
    }
    let mut node = alone();
    for (turn, request) in requests.iter().filter(|request| !request.is_empty()).enumerate() {
        let session = &mut sessions[turn / 3 % 2];
        let parts: Vec<&[u8]> = request.iter().map(Vec::as_slice).collect();
        let owned = OwnedArgs::of(&parts);
        execute(&mut shard, session, &mut node, owned.as_args(), now);
        now.mono.0 += u64::from(pace) * 1_000_000;
        now.wall_us += u64::from(pace) * 1_000;
        shard.store.tick(now, 16);
        shard.limiter.borrow().tick(now.mono);
    }
}

pub(crate) fn execute(
    shard: &mut Shard,
    session: &mut Session,
    node: &mut Alone,
    args: Args<'_>,
    now: Now,
) {
    let name = args.get(0).expect("a request that is not empty");
    let spec = lookup(name);
    // Prefetch the first key's entry, as the data plane does.
    let first = spec.map_or(0, |spec| usize::from(spec.keys.first as u8));
    let args = match args.get(first).filter(|_| first > 0) {
        Some(key) => {
            let at = shard.store.hasher().key(key).at;
            shard.store.prefetch_line(session.db, at);
            let hint = shard.store.prefetch_entry(session.db, at);
            args.with_key(first as u32, at, hint)
        }
        None => args,
    };
    let mut reply = Reply::new(session.protocol);
    let before = session.replies == ReplyMode::On;
    if let Flow::Pending(mut op) = dispatch(shard, session, node, spec, &args, now, &mut reply) {
        while !op.step(shard, now, 7, &mut reply) {}
    }
    let spoken = before && session.replies == ReplyMode::On;
    if reply.blobs.is_empty() {
        let mut rest = reply.bytes.as_slice();
        let mut count = 0;
        while !rest.is_empty() {
            rest = skip(rest);
            count += 1;
        }
        assert!(count == 1 || (!spoken && count == 0), "one reply each, not {count}");
    }
}

/// Returns the bytes after the first RESP value. Panics if that value is malformed.
fn skip(bytes: &[u8]) -> &[u8] {
    let end = bytes.windows(2).position(|pair| pair == b"\r\n").expect("a line that ends");
    let (line, rest) = (&bytes[..end], &bytes[end + 2..]);
    let number = || -> i64 {
        let text = std::str::from_utf8(&line[1..]).expect("ASCII");
        text.parse().expect("a number")
    };
    match line[0] {
        b'+' | b'-' | b'_' | b',' | b'#' | b'(' => {
            assert!(!line.contains(&b'\n') && !line.contains(&b'\r'), "one line");
            rest
        }
        b':' => {
            number();
            rest
        }
        b'$' | b'=' if number() >= 0 => {
            let len = number() as usize;
            assert_eq!(&rest[len..len + 2], b"\r\n", "a bulk of its length");
            &rest[len + 2..]
        }
        b'*' | b'~' | b'>' if number() >= 0 => (0..number()).fold(rest, |rest, _| skip(rest)),
        b'%' => (0..2 * number()).fold(rest, |rest, _| skip(rest)),
        b'$' | b'*' if number() == -1 => rest,
        other => panic!("no value begins with {:?}", other as char),
    }
}
