//! Fuzzes JSON texts and paths through the JSON commands.

use std::sync::Arc;

use shards::command::{OwnedArgs, Shard, dispatch, lookup};
use shards::ids::ClientId;
use shards::reply::Reply;
use shards::session::Session;
use shards::settings::Settings;
use shards::time::{Nanos, Now};

use crate::commands::alone;

/// Fuzz target for the JSON commands. The first line of `data` is a path, and the rest a document.
/// Checks that after any edits at the path, the document's text parses back to the same document.
pub fn json(data: &[u8]) {
    let (path, text) = data.split_at(data.iter().position(|byte| *byte == b'\n').unwrap_or(0));
    let now = Now { mono: Nanos(1), wall_us: 1_700_000_000_000_000 };
    let settings = Settings { maxmemory: 64 << 20, ..Settings::default() };
    let (mut shard, mut node) = (Shard::new(settings, 42, Arc::default()), alone());
    let mut session = Session::new(ClientId(1), true, now);
    let mut run = |words: &[&[u8]]| {
        let (args, mut reply) = (OwnedArgs::of(words), Reply::new(session.protocol));
        let spec = lookup(words[0]);
        dispatch(&mut shard, &mut session, &mut node, spec, &args.as_args(), now, &mut reply);
        reply.bytes
    };
    run(&[b"JSON.SET", b"k", b"$", text]);
    for name in ["GET", "TYPE", "RESP", "TOGGLE", "ARRPOP", "OBJKEYS"] {
        run(&[format!("JSON.{name}").as_bytes(), b"k", path]);
    }
    for (name, value) in [("NUMMULTBY", &b"3"[..]), ("ARRAPPEND", text), ("MERGE", text)] {
        run(&[format!("JSON.{name}").as_bytes(), b"k", path, value]);
    }
    let reply = run(&[b"JSON.GET", b"k"]);
    let start = reply.iter().position(|byte| *byte == b'\n').map_or(0, |end| end + 1);
    if let Some(printed) = reply[start..].strip_suffix(b"\r\n") {
        run(&[b"JSON.SET", b"copy", b"$", printed]);
        assert_eq!(run(&[b"JSON.GET", b"copy"]), reply);
    }
    run(&[b"JSON.DEL", b"k", path]);
}
