//! `corelane redis-server`: the configuration files, command lines and data files of Redis.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::{MetadataExt, chown};
use std::process::Command;
use std::time::Duration;

use support::daemon::Daemon;
use support::http_node::Folder;
use support::node::{binary, shards};
use support::peer::free_address;
use support::{Client, Node, Options, Value, eventually, tools};

use super::transfer::must;

pub(super) const LIMIT: Duration = Duration::from_secs(20);

/// A server that runs in a temporary directory, and a client connected to it.
pub(super) struct Server {
    pub(super) client: Client,
    pub(super) process: Daemon,
    address: SocketAddr,
}

impl Server {
    fn start(mut command: Command, dir: &Folder, address: SocketAddr) -> Self {
        command.args(["--bind", "127.0.0.1", "--port", &address.port().to_string()]);
        let process = Daemon::start(command.current_dir(dir.path("")), dir.path("log"), &[address]);
        let mut client = Client::connect(address);
        eventually(
            "the keys are loaded",
            LIMIT,
            || !matches!(client.call("DBSIZE"), reply if reply.is_error() && reply.text().contains("LOADING")),
        );
        Self { client, process, address }
    }

    pub(super) fn corelane(dir: &Folder, args: &[&str]) -> Self {
        let mut command = Command::new(binary());
        command.arg("redis-server").args(args).args(["--shards", &shards()]);
        Self::start(command, dir, free_address())
    }

    pub(super) fn valkey(dir: &Folder, args: &[&str]) -> Self {
        let mut command = Command::new(tools::valkey_server());
        command.args(args);
        Self::start(command, dir, free_address())
    }

    #[track_caller]
    pub(super) fn run(&mut self, lines: &[&str]) {
        lines.iter().for_each(|line| assert!(!self.client.call(line).is_error(), "{line}"));
    }
}

#[test]
fn a_configuration_with_includes_and_users_works_under_the_name_of_redis() {
    let dir = Folder::new();
    dir.write("users.acl", "user default off\nuser app on >secret ~app:* +@all\n");
    dir.write("more.conf", "maxmemory 100MB\ntcp-backlog 511\n");
    let text =
        "\u{feff}# comment\r\nINCLUDE more.conf\r\naclfile \"users.acl\"\r\ntcp-backlog 9\r\n";
    dir.write("redis.conf", text);
    std::os::unix::fs::symlink(binary(), dir.path("redis-server")).expect("a link");
    let mut command = Command::new(dir.path("redis-server"));
    command.args(["redis.conf", "--save", "", "--shards", "1"]);
    let Server { client, .. } = &mut Server::start(command, &dir, free_address());
    assert!(client.call("GET app:1").text().starts_with("NOAUTH"));
    assert_eq!(client.call("AUTH app secret"), Value::ok());
    assert!(client.call("GET other").text().starts_with("NOPERM"));
    assert_eq!(client.call("CONFIG GET maxmemory").items()[1].text(), "104857600");
    let log = fs::read_to_string(dir.path("log")).expect("the log");
    assert_eq!(log.matches("tcp-backlog").count(), 1, "{log}");
    assert!(!log.contains("http://"), "no admin or HTTP port: {log}");
}

#[test]
fn errors_name_the_file_and_the_line() {
    let dir = Folder::new();
    for line in [
        "rename-command FLUSHALL GET",
        "maxmemory lots",
        "nonsense 1",
        "dir \"open",
        "include redis.conf",
    ] {
        dir.write("redis.conf", &format!("port 0\n\n{line}\n"));
        let mut command = Command::new(binary());
        let output = tools::run(
            command.args(["redis-server", "redis.conf"]).current_dir(dir.path("")),
            LIMIT,
        );
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && error.contains("redis.conf:3"), "{line}: {error}");
    }
}

#[test]
#[ignore = "ci: needs Valkey"]
fn renamed_commands_are_gone_for_clients_and_scripts() {
    let dir = Folder::new();
    let renames = ["FLUSHALL \"\"", "get Read", "DEBUG \"\"", "SYNC \"\"", "CLIENT c"];
    dir.write("redis.conf", &renames.map(|it| format!("rename-command {it}\n")).concat());
    let mut server = protected(&dir, &["redis.conf"]);
    wait_until_loaded(&mut server);
    server.run(&["SET key 1"]);
    assert_eq!(server.client.call("READ key").text(), "1");
    for line in ["FLUSHALL", "GET key", "SYNC", "EVAL redis.call('flushall') 0"] {
        assert!(server.client.call(line).text().contains("nknown command"), "{line}");
    }
    assert!(server.client.call("PSYNC ? -1").text().starts_with("NOMASTERLINK"));
    server.client.send(b"SHUTDOWN\r\n");
    eventually("the server exits", LIMIT, || server.process.has_exited());
    assert_eq!(Server::valkey(&dir, &[]).client.call("GET key").text(), "1");
}

#[test]
fn shutdown_nosave_does_not_wait_for_a_busy_script() {
    let dir = Folder::new();
    let flags = ["--busy-reply-threshold", "10", "--drain-timeout", "3600"];
    let mut server = protected(&dir, &flags);
    wait_until_loaded(&mut server);
    let mut looping = Client::connect(server.address);
    looping.send(b"EVAL \"redis.call('set', KEYS[1], 1) while true do end\" 1 key\r\n");
    eventually("the script is busy", LIMIT, || server.client.call("GET key").is_error());
    server.client.send(b"SHUTDOWN NOSAVE\r\n");
    eventually("the server exits", LIMIT, || server.process.has_exited());
}

#[test]
#[ignore = "ci: needs Valkey"]
fn the_first_start_loads_a_dump_and_save_writes_one() {
    let dir = Folder::new();
    Server::valkey(&dir, &[]).run(&["SET old 1", "HSET hash a b", "SAVE"]);
    let original = fs::read(dir.path("dump.rdb")).expect("a dump");
    let mut server = Server::corelane(&dir, &[]);
    assert_eq!(server.client.call("HGET hash a").text(), "b");
    server.run(&["DEL old", "SET new 1", "WAITAOF 1 0 0"]);
    drop(server);

    let mut server = Server::corelane(&dir, &[]);
    assert_eq!(fs::read(dir.path("dump.rdb")).expect("a dump"), original);
    assert_eq!(server.client.call("EXISTS old").int(), 0, "only the first start reads the dump");
    server.run(&["SAVE"]);
    drop(server);
    assert_eq!(Server::valkey(&dir, &[]).client.call("EXISTS new hash").int(), 2);
}

/// Debian's Redis has no field TTLs, so the reader of `import` checks the file. Its unit tests read
/// the same format from a file of Redis 8.8.
#[test]
#[ignore = "ci: needs Redis"]
fn a_dump_from_redis_gets_field_ttls_in_the_format_of_redis() {
    const LATER: i64 = 4_000_000_000_000;
    let dir = Folder::new();
    Server::start(Command::new("redis-server"), &dir, free_address()).run(&["SET old 1", "SAVE"]);
    let mut server = Server::corelane(&dir, &[]);
    let value = "v".repeat(10_000);
    let sizes = [("small", 2), ("large", 300)];
    for (key, fields) in sizes {
        for field in 0..fields {
            server.run(&[&format!("HSET {key} {field} {}", &value[..fields * 30])]);
        }
        server.run(&[&format!("HPEXPIREAT {key} {LATER} FIELDS 1 1")]);
    }

    server.run(&["SAVE"]);

    let file = dir.path("dump.rdb");
    assert!(fs::read(&file).expect("a dump").starts_with(b"REDIS0012"));
    let node = Node::start_with(Options::default());
    must(&["import", &file.display().to_string(), "--to", &node.resp.to_string()]);
    let mut client = node.client();
    for (key, fields) in sizes {
        assert_eq!(client.call(&format!("HLEN {key}")).int(), fields as i64);
        let expiries = client.call(&format!("HPEXPIRETIME {key} FIELDS 2 0 1"));
        assert_eq!(expiries.items(), [Value::Int(-1), Value::Int(LATER)]);
    }
}

#[test]
#[ignore = "ci: needs Valkey"]
fn a_shutdown_writes_the_dump_if_there_are_save_points() {
    // SHUTDOWN FORCE takes the path of SIGTERM.
    for (command, writes) in
        [("SHUTDOWN", true), ("SHUTDOWN FORCE", true), ("SHUTDOWN NOSAVE", false)]
    {
        let dir = Folder::new();
        let mut server = Server::corelane(&dir, &[]);
        eventually("the start is complete", LIMIT, || {
            fs::read_to_string(dir.path("log")).is_ok_and(|log| log.contains("Ready to accept"))
        });
        server.run(&["SET key 1"]);
        server.client.send(format!("{command}\r\n").as_bytes());
        eventually("the server exits", LIMIT, || server.process.has_exited());
        assert_eq!(Server::valkey(&dir, &[]).client.call("EXISTS key").int(), i64::from(writes));
    }
}

#[test]
#[ignore = "ci: slow"]
fn a_server_starts_empty_only_if_the_dump_of_a_clean_stop_is_gone() {
    let dir = Folder::new();
    let socket = dir.path("resp.sock");
    fs::write(&socket, "").expect("an empty file, as from mktemp");
    let args = ["--unixsocket", socket.to_str().expect("a path")];

    let mut server = Server::corelane(&dir, &args);
    for (stop, keys) in [("SHUTDOWN", 0), ("SHUTDOWN NOSAVE", 1)] {
        server.run(&["SET key 1", "SAVE"]);
        server.client.send(format!("{stop}\r\n").as_bytes());
        eventually("the server exits", LIMIT, || server.process.has_exited());
        fs::remove_file(dir.path("dump.rdb")).expect("a dump");

        server = Server::corelane(&dir, &args);
        assert_eq!(server.client.call("DBSIZE").int(), keys, "{stop}");
    }
    assert!(dir.path("corelane-data/dump.rdb.replaced").exists());
}

#[test]
fn a_failed_last_save_shows_in_the_exit_status() {
    let dir = Folder::new();
    let mut server = Server::corelane(&dir, &[]);
    eventually("the start is complete", LIMIT, || {
        fs::read_to_string(dir.path("log")).is_ok_and(|log| log.contains("Ready to accept"))
    });
    server.run(&["SET key 1"]);
    fs::create_dir_all(dir.path("dump.rdb/occupied")).expect("a directory");
    server.client.send(b"SHUTDOWN FORCE\r\n");
    eventually("the server exits", LIMIT, || server.process.has_exited());
    assert_eq!(server.process.exit_code(), Some(1));
    fs::remove_dir_all(dir.path("dump.rdb")).expect("the directory is removed");
    assert_eq!(Server::corelane(&dir, &[]).client.call("EXISTS key").int(), 1);
}

#[test]
#[ignore = "ci: needs Valkey"]
fn the_first_start_loads_append_only_files() {
    let (dir, flags) = (Folder::new(), ["--appendonly", "yes", "--appendfsync", "always"]);
    let mut old = Server::valkey(&dir, &flags);
    old.run(&["RPUSH list a", "BGREWRITEAOF"]);
    eventually("the base file is written", LIMIT, || {
        old.client.call("INFO persistence").text().contains("aof_rewrite_in_progress:0")
    });
    old.run(&["MULTI", "RPUSH list b", "SELECT 3", "SET ttl 1 EX 1000", "EXEC"]);
    drop(old);
    let Server { client, .. } = &mut Server::corelane(&dir, &flags);
    assert_eq!(client.call("LLEN list").int(), 2);
    client.call("SELECT 3");
    assert!(client.call("TTL ttl").int() > 0);
}

#[test]
#[ignore = "ci: needs Valkey"]
fn a_server_without_a_journal_loads_and_writes_its_dump() {
    let dir = Folder::new();
    Server::valkey(&dir, &[]).run(&["SET old 1", "SAVE"]);
    let mut server = Server::corelane(&dir, &["--save", ""]);
    server.run(&["SET new 1"]);
    server.client.send(b"SHUTDOWN SAVE\r\n");
    assert_eq!(server.client.until_closed(), b"");
    assert_eq!(Server::valkey(&dir, &[]).client.call("EXISTS old new").int(), 2);
    assert!(dir.path("corelane-data/dump.rdb.original").exists());
}

/// Removes the data directory, as the restore of a backup does.
fn remove_data(dir: &Folder) {
    fs::remove_dir_all(dir.path("corelane-data")).expect("a data directory");
    if dir.path("appendonlydir").exists() {
        fs::remove_dir_all(dir.path("appendonlydir")).expect("a directory");
    }
}

#[test]
fn config_rewrite_writes_every_setting_to_the_file() {
    const PASSWORD: &str = "a \"new\"\none";
    let dir = Folder::new();
    dir.write("more.conf", "save 900 1\nrequirepass included\n");
    dir.write("redis.conf", "# mine\nprotected-mode no\nrequirepass old\ninclude more.conf");
    let mut server = Server::corelane(&dir, &["redis.conf"]);
    server.run(&["AUTH included"]);
    wait_until_loaded(&mut server);
    let settings = |server: &mut Server| {
        let reply = server.client.call("CONFIG GET *");
        let pairs = reply.items().chunks(2).map(|pair| (pair[0].text(), pair[1].text()));
        pairs.filter(|(name, _)| name != "port").collect::<Vec<_>>()
    };
    let texts = [
        ("requirepass", PASSWORD),
        ("save", "60 5"),
        ("appendfsync", "always"),
        ("availability-zone", "east 1"),
        ("client-output-buffer-limit", "pubsub 1 2 3"),
        ("latency-tracking-info-percentiles", ""),
        ("notify-keyspace-events", "Ex"),
    ];
    for (name, value) in texts {
        assert_eq!(server.client.command(&["CONFIG", "SET", name, value]), Value::ok(), "{name}");
    }
    for (name, value) in settings(&mut server) {
        let other = match (&*value, value.parse::<i64>()) {
            _ if name.ends_with("-shards") || ["maxmemory", "timeout"].contains(&&*name) => {
                continue;
            }
            ("yes", _) => "no".into(),
            ("no", _) => "yes".into(),
            (_, Ok(number)) => (number - 1).abs().to_string(),
            _ => continue,
        };
        // Some parameters are read-only.
        server.client.command(&["CONFIG", "SET", &name, &other]);
    }
    server.run(&["CONFIG SET timeout 900 busy-reply-threshold 900", "CONFIG REWRITE"]);
    let before = settings(&mut server);
    assert!(before.contains(&("protected-mode".into(), "yes".into())));
    drop(server);
    remove_data(&dir);

    let mut server = Server::corelane(&dir, &["redis.conf"]);
    assert!(server.client.call("SET k v").text().starts_with("NOAUTH"));
    assert_eq!(server.client.command(&["AUTH", PASSWORD]), Value::ok());
    assert_eq!(settings(&mut server), before);
    let text = fs::read_to_string(dir.path("redis.conf")).expect("the file");
    assert!(text.starts_with("# mine\n") && !text.contains("requirepass old"), "{text}");
}

/// Waits for the keys of a server that has told its client only NOAUTH so far.
fn wait_until_loaded(server: &mut Server) {
    eventually("the keys are loaded", LIMIT, || !server.client.call("DBSIZE").is_error());
}

/// Whether a new client can log in with `credentials`, and whether it needs to.
fn logins(server: &Server, credentials: &str) -> (bool, bool) {
    let connect = || Client::connect(server.address);
    let needs_login = connect().call("PING").is_error();
    (connect().call(&format!("AUTH {credentials}")) == Value::ok(), needs_login)
}

/// Starts a server with a password, and waits until it has loaded its stored users.
pub(super) fn protected(dir: &Folder, args: &[&str]) -> Server {
    let server = Server::corelane(dir, args);
    eventually("the start is complete", LIMIT, || {
        fs::read_to_string(dir.path("log")).is_ok_and(|log| log.contains("Ready to accept"))
    });
    server
}

#[test]
fn config_rewrite_writes_users_to_the_file() {
    let dir = Folder::new();
    dir.write("redis.conf", "user default on nopass ~* &* +@all\nuser gone on >old +@all\n");
    Server::corelane(&dir, &["redis.conf"]).run(&[
        "ACL SETUSER app on >secret ~app:* +get (~other:* +set)",
        "ACL DELUSER gone",
        "ACL SETUSER default >word",
        "CONFIG REWRITE",
        "CONFIG REWRITE",
    ]);
    remove_data(&dir);
    let server = protected(&dir, &["redis.conf"]);
    for (credentials, is_valid) in [("word", true), ("app secret", true), ("gone old", false)] {
        assert_eq!(logins(&server, credentials), (is_valid, true), "{credentials}");
    }
}

#[test]
fn rules_with_parentheses_never_give_a_file_that_does_not_load() {
    let dir = Folder::new();
    dir.write("redis.conf", "");
    let mut server = Server::corelane(&dir, &["redis.conf"]);
    let user = ["ACL", "SETUSER", "app", "%R~*", "%W~*", "~x", "(~f(x) +select|0) +get)"];
    assert_eq!(server.client.command(&user), Value::ok());
    server.run(&["CONFIG REWRITE"]);
    let users = server.client.call("ACL LIST");
    drop(server);
    remove_data(&dir);
    assert_eq!(Server::corelane(&dir, &["redis.conf"]).client.call("ACL LIST"), users);

    remove_data(&dir);
    let file = dir.write("users.acl", "");
    let mut server = Server::corelane(&dir, &["--aclfile", "users.acl"]);
    assert_eq!(server.client.command(&user[..6]), Value::ok());
    server.run(&["ACL SAVE", "ACL LOAD"]);
    eventually("the load is audited", LIMIT, || {
        fs::read_to_string(dir.path("log")).is_ok_and(|log| log.contains("ACL LOAD user="))
    });
    let saved = fs::read(&file).expect("the file");
    assert_eq!(server.client.command(&user), Value::ok());
    assert!(server.client.call("ACL SAVE").text().contains("has no quotes, which user 'app'"));
    assert_eq!(fs::read(&file).expect("the file"), saved);
}

#[test]
fn config_rewrite_keeps_the_owner_of_the_file() {
    let dir = Folder::new();
    let file = dir.write("redis.conf", "timeout 1\n");
    if rustix::process::geteuid().is_root() {
        chown(&file, Some(65_534), Some(65_534)).expect("chown");
    }
    let owner = || fs::metadata(&file).map(|it| (it.uid(), it.gid())).expect("the file");
    let before = owner();
    Server::corelane(&dir, &["redis.conf"]).run(&["CONFIG SET timeout 900", "CONFIG REWRITE"]);
    assert!(fs::read_to_string(&file).expect("the file").contains("timeout 900"));
    assert_eq!(owner(), before);
}

#[test]
fn nopass_does_not_outlast_a_restart_with_a_password() {
    let (dir, flags) = (Folder::new(), ["--requirepass", "word", "--appendonly", "yes"]);
    let mut server = protected(&dir, &flags);
    server.run(&["AUTH word"]);
    wait_until_loaded(&mut server);
    server.run(&["ACL SETUSER default nopass", "SET k v", "WAITAOF 1 0 0"]);
    drop(server);
    let mut server = protected(&dir, &flags);
    server.run(&["AUTH word"]);
    wait_until_loaded(&mut server);
    assert_eq!(server.client.call("GET k").text(), "v");
    assert_eq!(logins(&server, "wrong"), (false, true));
}
