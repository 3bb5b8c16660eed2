//! Long requests on a real node, whose allocator reports memory that was taken without asking for room.
//!
//! The audit of `shards` covers each command. This one covers their way between sockets, shards and the
//! journal. Only a binary with debug assertions has that allocator.

use std::io::Write;
use std::thread;

use support::http_node::Folder;
use support::node::fresh_dir;
use support::resp::{Value, request};
use support::{Client, Node, Options};

/// Well above what the audit tolerates.
const VALUE_BYTES: usize = 3 << 20;
const ELEMENT_BYTES: usize = 1_000;
const ELEMENTS: usize = VALUE_BYTES / ELEMENT_BYTES;

/// Pipelines, in which `@` stands for keys of several shards. `VALUE` is one long argument, and
/// `ELEMENTS`, `KEYS` and `PAIRS` are many short ones.
const PIPELINES: [&str; 16] = [
    // The long elements are gone again before the journal is long enough for a snapshot.
    "HSET f@ field VALUE; HGET f@ field; DEL f@",
    "SADD m@ VALUE; SMOVE m@ t@ VALUE; SPOP t@",
    "RPUSH q@ VALUE; LMOVE q@ qa LEFT LEFT; LPOP qa",
    "XADD x@ * field VALUE; XRANGE x@ - +; DEL x@",
    "SET s@ VALUE; GET s@; RENAME s@ t; COPY t s@ REPLACE; GET s@; APPEND s@ x",
    "RPUSH l@ ELEMENTS; LRANGE l@ 0 -1; SORT l@ ALPHA STORE t; LPOP l@ 1500",
    "HSET h@ PAIRS; HGETALL h@; DUMP h@; RENAME h@ t",
    "SADD e@ ELEMENTS; SUNION e@ ea; SUNIONSTORE t e@ ea; SREM e@ ELEMENTS",
    "MSET PAIRS; MGET KEYS; EXISTS ELEMENTS; DEL KEYS",
    "MULTI; MSET PAIRS; LRANGE l@ 0 -1; SET s@ VALUE; EXEC",
    "WATCH w; MULTI; MSET PAIRS; MGET KEYS; EXEC",
    "PUBLISH news@ VALUE",
    "EVAL return(redis.call('lrange',KEYS[1],0,-1)) 1 l@",
    "EVAL return(redis.call('set',KEYS[1],ARGV[1])) 1 s@ VALUE",
    "BITOP OR t s@ sa",
    "PING VALUE; ECHO VALUE",
];

/// Like [`PIPELINES`], with `NAME@` for the long name of a key. They journal too little between two
/// SAVEs for an automatic snapshot.
const NAME_PIPELINES: [&str; 7] = [
    "CONFIG SET notify-keyspace-events KEA",
    "SET NAME@ 1; GET NAME@; SCAN 0; RANDOMKEY; RENAME NAME@ t; RENAME t NAME@",
    "SAVE; DEL NAME@",
    "RPUSH NAME@ KEYS; RPUSH NAME@ ELEMENTS; SAVE; DEL NAME@; SADD NAME@ KEYS; DEL NAME@",
    "MULTI; SET NAME@ 1; INCR NAME@; DEL NAME@; EXEC",
    "EVAL return(redis.call('set',KEYS[1],1)) 1 NAME@",
    // The key expires while the client waits.
    "PEXPIRE NAME@ 1; BLPOP missing 0.1",
];

fn arguments(line: &str) -> Vec<String> {
    let key = |n| format!("key{n}");
    let element = |n| format!("{n:ELEMENT_BYTES$}");

    let expand = |word: &str| match word {
        "VALUE" => vec!["v".repeat(VALUE_BYTES)],
        "KEYS" => (0..ELEMENTS).map(key).collect(),
        "ELEMENTS" => (0..ELEMENTS).map(element).collect(),
        "PAIRS" => (0..ELEMENTS).flat_map(|n| [key(n), element(n)]).collect(),
        _ if word.starts_with("NAME") => vec![word.repeat(VALUE_BYTES / word.len())],
        _ => vec![word.to_owned()],
    };
    line.split(' ').flat_map(expand).collect()
}

fn run(client: &mut Client, pipeline: &str) {
    let lines: Vec<_> = pipeline.split("; ").collect();
    let requests: Vec<_> = lines.iter().flat_map(|line| request(&arguments(line))).collect();
    let mut stream = client.stream.try_clone().expect("a descriptor");

    thread::scope(|scope| {
        scope.spawn(move || stream.write_all(&requests).expect("the node reads on"));

        for line in lines {
            let reply = client.reply();

            // On a disk with little space, an automatic snapshot starts early.
            let is_saving = line == "SAVE"
                && matches!(&reply, Value::Error(text) if text.ends_with(b"already in progress"));
            assert!(!reply.is_error() || is_saving, "{line}: {reply:?}");
        }
    });
}

#[test]
#[ignore = "all: slow"]
fn no_long_request_takes_memory_without_asking() {
    audit(&PIPELINES);
}

#[test]
#[ignore = "all: slow"]
fn no_long_key_name_takes_memory_without_asking() {
    audit(&NAME_PIPELINES);
}

/// Runs `pipelines` on a fresh node, and fails at the first finding of its allocator.
fn audit(pipelines: &[&str]) {
    let data = Folder(fresh_dir());
    let findings = data.0.join("audit");

    let flags = ["--shards", "4", "--memory-limit", "1gb", "--data-dir"];
    let options = flags.into_iter().fold(Options::default(), Options::arg);
    let env = vec![("CORELANE_TEST_AUDIT".to_owned(), findings.display().to_string())];
    let node =
        Node::start_with(Options { env, ..options.arg(data.0.join("node").display().to_string()) });

    let mut subscriber = node.client();
    subscriber.call("PSUBSCRIBE news*");
    let mut client = node.client();

    for pipeline in pipelines {
        for name in ["a", "b", "c"] {
            run(&mut client, &pipeline.replace('@', name));
        }

        let findings = std::fs::read_to_string(&findings).expect("the binary has the audit");
        assert!(findings.is_empty(), "{pipeline}\n{findings}");
    }
}
