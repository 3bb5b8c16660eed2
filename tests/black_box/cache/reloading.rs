//! What a node has stored, it loads under the same limit, in a cgroup where an overrun kills it.

use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::Signal;
use support::memory_group::MemoryGroup;
use support::resp::request;
use support::{Client, Node, Options, Value, eventually};

const SOON: Duration = Duration::from_secs(120);
const LIMIT_MEBIBYTES: u64 = 128;
/// The size of a key that fits into the limit once, but not twice.
const HUGE_MEGABYTES: usize = 66;

/// A node with a journal in a container.
struct Container {
    node: Node,
    options: Options,
    group: MemoryGroup,
    _data: DataDirectory,
}

/// A directory beside the binary, since the temporary directory may be a tmpfs, which counts as memory.
struct DataDirectory(PathBuf);

impl Drop for DataDirectory {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

impl Container {
    fn start(name: &str, shards: &str) -> Self {
        let name = format!("{name}-{}", std::process::id());
        let data = DataDirectory(Path::new(env!("CARGO_TARGET_TMPDIR")).join(name));
        let group = MemoryGroup::new(LIMIT_MEBIBYTES);

        let options = Options::default().arg("--data-dir").arg(data.0.display().to_string());
        let options = options.arg("--shards").arg(shards).arg("--key-shards").arg(shards);
        let options = group.confine(options);

        let container =
            Self { node: Node::start_with(options.clone()), options, group, _data: data };
        container.wait_for_keys();
        container
    }

    fn wait_for_keys(&self) {
        eventually("the keys are loaded", SOON, || !self.node.client().call("DBSIZE").is_error());
    }

    fn restart(&mut self) -> Client {
        self.node.signal(Signal::TERM);
        assert!(self.node.wait(SOON).success());

        self.node = Node::start_with(self.options.clone());
        self.wait_for_keys();
        assert_eq!(self.group.kills(), 0);
        self.node.client()
    }

    /// Returns the output of a start that must end with an error, and not with a kill.
    fn fail_to_restart(&mut self) -> String {
        self.node.signal(Signal::TERM);
        self.node.wait(SOON);

        let output = Node::try_start(self.options.clone()).map_or_else(
            |output| output,
            |mut node| {
                assert!(!node.wait(SOON).success());
                node.output()
            },
        );

        assert_eq!(self.group.kills(), 0);
        output
    }
}

/// Sends the requests in small pipelines, and repeats those for which there is no room yet.
fn write_all(client: &mut Client, requests: impl Iterator<Item = Vec<u8>>) {
    let mut requests = requests.peekable();

    while requests.peek().is_some() {
        let mut pending: Vec<_> = requests.by_ref().take(16).collect();

        eventually("the writes are accepted", SOON, || {
            client.send(&pending.concat());
            pending.retain(|_| client.reply().is_error());
            pending.is_empty()
        });
    }
}

#[test]
#[ignore = "ci: needs root"]
fn a_huge_key_loads_under_the_limit_that_held_it() {
    let mut container = Container::start("huge-key", "1");
    let mut client = container.node.client();
    let part = "x".repeat(50_000);
    let parts = HUGE_MEGABYTES * 20;

    write_all(&mut client, (0..parts).map(|_| request(&["RPUSH", "list", &part])));
    assert_eq!(client.call("SAVE"), Value::ok());
    let mut client = container.restart();
    assert_eq!(client.call("LLEN list").int(), parts as i64);

    // The journal gets the string in one batch, and then the snapshot in one record.
    assert_eq!(client.call("DEL list"), Value::Int(1));
    assert_eq!(client.call("SAVE"), Value::ok());
    let mut client = container.restart();
    assert_eq!(client.call("CONFIG SET maxmemory-clients 0"), Value::ok());
    write_all(&mut client, std::iter::once(request(&["SET", "string", &part.repeat(parts)])));

    for _ in ["journal", "snapshot"] {
        let mut client = container.restart();
        assert_eq!(client.call("STRLEN string").int(), (parts * part.len()) as i64);
        assert_eq!(client.call("GETRANGE string -2 -1").text(), "xx");
        assert_eq!(client.call("SAVE"), Value::ok());
    }
}

#[test]
#[ignore = "all: needs root"]
fn a_journal_full_of_deletions_loads_under_the_limit_that_held_it() {
    const SMALL_KEYS: usize = 20_000;
    const LARGE_KEYS: usize = 480;
    let mut container = Container::start("deletions", "4");
    let mut client = container.node.client();

    // The survivors keep each page of the small values in use.
    let small = "s".repeat(3_500);
    let is_deleted = |n: &usize| !n.is_multiple_of(10);
    write_all(&mut client, (0..SMALL_KEYS).map(|n| request(&["SET", &format!("s{n}"), &small])));
    let deleted = (0..SMALL_KEYS).filter(is_deleted);
    write_all(&mut client, deleted.map(|n| request(&["DEL", &format!("s{n}")])));

    // The small values took 67 MiB, and a compacted node can stay at 52 MiB.
    eventually("the node has compacted", SOON, || container.node.anonymous_bytes() < 62 << 20);

    let large = "l".repeat(100_000);
    write_all(&mut client, (0..LARGE_KEYS).map(|n| request(&["SET", &format!("l{n}"), &large])));

    let mut client = container.restart();
    assert_eq!(client.call("DBSIZE").int(), (SMALL_KEYS / 10 + LARGE_KEYS) as i64);
    assert!(client.call("GET s10").text() == small);
}

/// Stores one long element with ample memory, as 0.5.0 could before other keys filled the node.
fn store_elsewhere(container: &mut Container, command: &[&str], is_saved: bool) {
    let unconfined = Options { cgroup: None, ..container.options.clone() };
    container.node.signal(Signal::TERM);
    container.node.wait(SOON);

    container.node = Node::start_with(unconfined);
    container.wait_for_keys();
    let mut client = container.node.client();
    assert!(!client.command(command).is_error());
    if is_saved {
        assert_eq!(client.call("SAVE"), Value::ok());
    }
}

#[test]
#[ignore = "all: needs root"]
fn a_huge_element_loads_with_one_further_copy() {
    let element = "e".repeat(42_000_000);
    let commands: [&[&str]; 5] = [
        &["HSET", "key", "a", "1", "field", &element, "b", "2", "c", "3"],
        &["LPUSH", "key", "a", &element, "b"],
        &["SADD", "key", "a", &element, "b", "c"],
        &["ZADD", "key", "1", "a", "2", &element],
        &["XADD", "key", "*", "field", &element],
    ];

    for (number, command) in commands.into_iter().enumerate() {
        let mut container = Container::start("huge-element", "4");
        store_elsewhere(&mut container, command, number % 2 == 0);

        let mut client = container.restart();
        assert!(client.call("MEMORY USAGE key").int() > 42_000_000, "{}", command[0]);
    }
}

#[test]
#[ignore = "all: needs root"]
fn an_element_that_cannot_load_ends_the_node_with_a_message() {
    let element = "e".repeat(HUGE_MEGABYTES * 1_000_000);

    for is_saved in [false, true] {
        let mut container = Container::start("too-huge-element", "1");
        store_elsewhere(&mut container, &["RPUSH", "key", &element], is_saved);

        let output = container.fail_to_restart();
        assert!(output.contains("raise the memory limit"), "{output}");
    }
}

#[test]
#[ignore = "all: needs root"]
fn keys_beyond_the_limit_end_the_node_with_a_message() {
    let script = "for n = 1, 130000 do redis.call('set', 'key' .. n, string.rep('v', 1000)) end";
    let mut container = Container::start("too-many-keys", "1");
    store_elsewhere(&mut container, &["EVAL", script, "0"], false);

    let output = container.fail_to_restart();
    assert!(output.contains("need more than the container's 128 MiB"), "{output}");
}
