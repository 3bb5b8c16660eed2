//! Files stay whole when reads and writes transfer less than requested. `short_io.c` injects that into
//! the calls of the C library, so the nodes run without io_uring.

use std::fs;
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;
use support::daemon::Daemon;
use support::http_node::Folder;
use support::node::{binary, shards};
use support::peer::free_address;
use support::{Client, Node, Options, Value, eventually, http, resp, root, tools};

use super::transfer::must;

const LIMIT: Duration = Duration::from_secs(120);

/// A directory whose files get short reads and writes from programs with [`Self::env`].
struct ShortDir(Folder);

impl ShortDir {
    fn new() -> Self {
        let dir = Self(Folder::new());
        let mut cc = Command::new("cc");
        cc.args(["-shared", "-fPIC", "-Wall", "-Werror", "-o", &dir.path("short_io.so")]);
        tools::must(cc.arg(root().join("tests/black_box/cache/short_io.c")), LIMIT);
        dir
    }

    fn path(&self, name: &str) -> String {
        self.0.0.canonicalize().expect("a directory").join(name).display().to_string()
    }

    fn env(&self) -> Vec<(String, String)> {
        vec![
            ("LD_PRELOAD".into(), self.path("short_io.so")),
            ("SHORT_IO_DIR".into(), self.path("")),
        ]
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(binary());
        command.args(args).envs(self.env());
        command
    }

    fn node(&self, args: &[&str]) -> Node {
        let args = args.iter().map(ToString::to_string).collect();
        let node = Node::start_with(Options {
            args,
            env: self.env(),
            forbid_uring: true,
            ..Options::default()
        });
        wait_for_keys(&mut node.client());
        node
    }

    #[track_caller]
    fn assert_injected(&self) {
        fs::remove_file(self.path("injected")).expect("the library has seen a file");
    }
}

fn wait_for_keys(client: &mut Client) {
    eventually("the keys are loaded", LIMIT, || !client.call("DBSIZE").is_error());
}

/// A text of many blocks, no two of which are equal.
fn long_text() -> String {
    (0..200_000).map(|n| format!("{n} ")).collect()
}

#[test]
#[ignore = "ci: slow"]
fn keys_survive_a_restart() {
    let (dir, text) = (ShortDir::new(), long_text());
    let args = ["--data-dir", &dir.path("data"), "--durability", "always"];
    let mut node = dir.node(&args);
    let mut client = node.client();
    assert_eq!(client.command(&["SET", "in the snapshot", &text]), Value::ok());
    assert_eq!(client.call("SAVE"), Value::ok());
    assert_eq!(client.command(&["SET", "in the journal", &text]), Value::ok());
    node.signal(Signal::KILL);
    node.wait(LIMIT);
    dir.assert_injected();

    let node = dir.node(&args);
    for key in ["in the snapshot", "in the journal"] {
        assert!(node.client().command(&["GET", key]).text() == text, "{key}");
    }
    dir.assert_injected();
}

#[test]
fn static_files_are_served_whole() {
    let (dir, text) = (ShortDir::new(), long_text());
    let node = dir.node(&["--proxy", &format!("file://{}", dir.path(""))]);
    for (name, text) in [("small", &text[..1000]), ("large", &text)] {
        dir.0.write(name, text);
        let (status, _, body) = http::get(node.http[0], &format!("/{name}"));
        assert!(status == 200 && body == text, "{name}: {status}");
    }
    dir.assert_injected();
}

#[test]
fn keys_survive_an_export_and_an_import() {
    let (dir, text) = (ShortDir::new(), long_text());
    let (node, file) = (Node::start_with(Options::default()), dir.path("dump.rdb"));
    let (mut client, address) = (node.client(), node.resp.to_string());
    assert_eq!(client.command(&["SET", "key", &text]), Value::ok());
    tools::must(&mut dir.command(&["export", &file, "--from", &address]), LIMIT);
    dir.assert_injected();
    assert_eq!(client.call("FLUSHALL"), Value::ok());
    tools::must(&mut dir.command(&["import", &file, "--to", &address]), LIMIT);
    dir.assert_injected();
    assert!(client.call("GET key").text() == text);
}

#[test]
#[ignore = "ci: slow"]
fn the_preamble_of_an_append_only_file_is_recognised() {
    let (dir, node) = (ShortDir::new(), Node::start_with(Options::default()));
    assert_eq!(node.client().call("SET first 1"), Value::ok());
    must(&["export", &dir.path("preamble"), "--from", &node.resp.to_string()]);
    let parts = [fs::read(dir.path("preamble")).unwrap(), resp::request(&["SET", "second", "2"])];
    fs::write(dir.path("appendonly.aof"), parts.concat()).unwrap();

    let address = free_address();
    let mut server = dir.command(&["redis-server", "--appendonly", "yes", "--shards", &shards()]);
    server.args(["--bind", "127.0.0.1", "--port", &address.port().to_string()]);
    let _server = Daemon::start(server.current_dir(dir.path("")), dir.0.path("log"), &[address]);
    let mut client = Client::connect(address);
    wait_for_keys(&mut client);
    assert_eq!(client.call("EXISTS first second").int(), 2);
    dir.assert_injected();
}
