//! The log of commands that flush keys, or change users or settings.

use std::fs::File;
use std::io::{ErrorKind, Read};
use std::net::Shutdown;
use std::process::Command;
use std::time::Duration;

use rustix::fs::{CWD, FileType, Mode, OFlags};
use support::daemon::Daemon;
use support::http_node::Folder;
use support::node::binary;
use support::peer::free_address;
use support::{Client, Node, Options, eventually};

const LIMIT: Duration = Duration::from_secs(20);

/// The lines of the target `audit`, once there are `count` of them.
#[track_caller]
fn await_lines(node: &Node, count: usize) -> Vec<String> {
    let mut lines = Vec::new();

    eventually(&format!("the log has {count} commands"), LIMIT, || {
        lines = node.output().lines().filter(|it| it.contains(" user=")).map(Into::into).collect();
        lines.len() >= count
    });
    lines
}

#[test]
fn each_command_is_logged_once_with_its_user_and_without_secrets() {
    let memcached = free_address();
    let flags = ["--shards", "4", "--key-shards", "4", "--memcached-flush-all", "--memcached"];
    let options = flags.into_iter().fold(Options::default(), Options::arg);
    let node = Node::start_with(options.arg(memcached.to_string()));

    let mut admin = node.client();
    admin.call("ACL SETUSER ann on >hunter2 ~* +@all");
    let mut expected = vec![("ACL SETUSER ann", "default")];
    await_lines(&node, 1);

    // The connections go to different shards.
    let mut clients: Vec<Client> = (0..4).map(|_| node.client()).collect();
    for client in &mut clients {
        client.call("AUTH ann hunter2");

        for (commands, logged) in [
            (&["FLUSHALL"][..], "FLUSHALL"),
            (&["CONFIG SET masterauth hunter2"], "CONFIG SET masterauth"),
            (&["MULTI", "SET a 1", "FLUSHDB", "EXEC"], "FLUSHDB"),
            (&["FLUSHDB NONSENSE", "EVAL return(redis.call('flushall')) 0"], "FLUSHALL"),
            (&["ACL DELUSER nobody"], "ACL DELUSER nobody"),
        ] {
            let replies: Vec<_> = commands.iter().map(|command| client.call(command)).collect();
            assert!(!replies.last().unwrap().is_error(), "{replies:?}");

            expected.push((logged, "ann"));
            await_lines(&node, expected.len());
        }
    }

    for _ in 0..4 {
        let mut hasty = node.client();
        hasty.send(b"AUTH ann hunter2\r\nFLUSHALL\r\n");
        hasty.stream.shutdown(Shutdown::Write).unwrap();

        expected.push(("FLUSHALL", "ann"));
        await_lines(&node, expected.len());
    }

    let mut flusher = Client::connect(memcached);
    flusher.send(b"flush_all\r\n");
    expected.push(("flush_all", "default"));
    await_lines(&node, expected.len());

    admin.call("ACL DELUSER ann");
    expected.push(("ACL DELUSER ann", "default"));

    let lines = await_lines(&node, expected.len());
    assert_eq!(lines.len(), expected.len(), "{lines:#?}");
    for (line, (command, user)) in lines.iter().zip(expected) {
        assert!(line.contains(command) && line.contains(user), "{command} of {user}: {lines:#?}");
    }
    assert!(lines[0].contains(&admin.stream.local_addr().unwrap().to_string()), "{}", lines[0]);
    assert!(!node.output().contains("hunter2"));
}

#[test]
#[ignore = "ci: slow"]
fn no_command_waits_for_a_stalled_log_and_its_dropped_lines_are_counted() {
    /// Several times the lines that the pipe and the node's queues hold.
    const COMMANDS: usize = 10_000;
    const COMMAND: &str = "ACL DELUSER nobody";

    let dir = Folder::new();
    let pipe = dir.path("log");
    rustix::fs::mknodat(CWD, &pipe, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0).expect("a pipe");
    let reader =
        rustix::fs::open(&pipe, OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty());
    let mut reader = File::from(reader.expect("its reader"));

    let address = free_address();
    let flags =
        "--admin off --http off --cluster off --durability none --log-level warn,audit=info";
    let mut command = Command::new(binary());
    command.args(["serve", "--resp", &address.to_string(), "--shards", "1"]);
    let _node = Daemon::start(command.args(flags.split(' ')), pipe, &[address]);

    let mut client = Client::connect(address);
    eventually("the node serves", LIMIT, || !client.call(COMMAND).is_error());
    for _ in 0..COMMANDS / 100 {
        client.send(format!("{COMMAND}\r\n").repeat(100).as_bytes());
        assert!(client.replies(100).iter().all(|reply| !reply.is_error()));
    }

    let mut log = Vec::new();
    eventually("the log has commands, and counts the dropped ones", LIMIT, || {
        client.call(COMMAND);
        let end = reader.read_to_end(&mut log).expect_err("the pipe stays open");
        assert_eq!(end.kind(), ErrorKind::WouldBlock);

        let text = String::from_utf8_lossy(&log);
        text.contains(COMMAND) && text.contains("log lines were dropped")
    });
}
