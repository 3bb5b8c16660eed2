//! Durability across crashes and shard count changes. `appendfsync always` loses no acknowledged
//! write, and the default loses none older than a second.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crate::cache::stalled_shard::key_of;
use rustix::process::Signal;
use support::node::fresh_dir;
use support::peer::free_address;
use support::small_disk::SmallDisk;
use support::stall::Stall;
use support::{Client, Node, Options, Value, eventually, resp, tools};

/// A generous timeout for busy machines.
const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn start(driver: &str, data: &str, durability: &str, shards: usize) -> Node {
    let shards = shards.to_string();
    let args = ["--data-dir", data, "--durability", durability, "--shards", &shards];
    let args = args.map(String::from).to_vec();
    Node::start_with(Options { args, ..Options::driver(driver) })
}

fn array(items: &[&str]) -> Value {
    Value::Array(items.iter().map(|item| Value::Bulk(item.as_bytes().to_vec())).collect())
}

fn kill(mut node: Node) {
    node.signal(Signal::KILL);
    node.wait(TIMEOUT);
}

fn nothing_acknowledged_is_lost(driver: &str) {
    let data = fresh_dir().join("data").display().to_string();
    let mut next = 0;
    for shards in [1, 3, 2, 1] {
        let node = start(driver, &data, "always", shards);
        let mut client = node.client();
        for n in 0..next {
            assert_eq!(client.command(&["GET", &format!("key{n}")]).text(), n.to_string());
        }
        let end = Instant::now() + Duration::from_millis(300);
        while Instant::now() < end {
            let set = client.command(&["SET", &format!("key{next}"), &next.to_string()]);
            assert_eq!(set, Value::ok());
            next += 1;
        }
        assert!(next > 0, "something was written");
        kill(node);
    }
}

/// `CONFIG SET appendfsync` takes effect at run time, as operators' scripts expect.
fn appendfsync_changes_while_the_node_runs(driver: &str) {
    let data = fresh_dir().join("data").display().to_string();
    let mut next = 0;
    for _ in 0..3 {
        let node = start(driver, &data, "everysec", 2);
        let (mut operator, mut client) = (node.client(), node.client());
        assert_eq!(client.call("DBSIZE").int(), next);
        assert_eq!(operator.call("CONFIG SET appendfsync always"), Value::ok());
        for _ in 0..50 {
            assert_eq!(client.command(&["SET", &format!("key{next}"), "value"]), Value::ok());
            next += 1;
        }
        kill(node);
    }
    let node = start(driver, &data, "always", 1);
    let mut client = node.client();
    assert_eq!(client.call("DBSIZE").int(), next);
    assert_eq!(client.call("CONFIG SET appendfsync everysec"), Value::ok());
    assert_eq!(client.call("CONFIG GET appendfsync"), array(&["appendfsync", "everysec"]));
    for refused in ["no", "sometimes"] {
        let message = client.call(&format!("CONFIG SET appendfsync {refused}")).text();
        assert!(
            message.contains("every second") || message.contains("one of the following"),
            "{message}"
        );
    }
}

/// A script that is interrupted by a crash leaves no writes behind.
fn half_a_script_is_not_kept(driver: &str) {
    let data = fresh_dir().join("data").display().to_string();
    for (shards, script) in [
        (1, "redis.call('set', KEYS[1], 1) while true do end"),
        (3, "redis.call('set', KEYS[1], 1) while true do end"),
        (3, "for n = 1, 20 do redis.call('set', 'k' .. n, 1) end while true do end"),
    ] {
        let node = start(driver, &data, "always", shards);
        let (mut client, mut other) = (node.client(), node.client());
        assert_eq!(
            client.command(&["EVAL", "return redis.call('incr', 'r' .. 'uns')", "0"]).int(),
            1
        );
        client.send(&resp::request(&["EVAL", script, "1", "k1"]));
        eventually("a script that has written", Duration::from_secs(10), || {
            match other.call("SCRIPT KILL") {
                Value::Error(reason) => reason.starts_with(b"UNKILLABLE"),
                // The script was killed before its first write, so start it again.
                _ => {
                    client.send(&resp::request(&["EVAL", script, "1", "k1"]));
                    false
                }
            }
        });
        kill(node);
        let node = start(driver, &data, "always", 2);
        let mut client = node.client();
        assert_eq!(client.call("DEL runs").int(), 1, "what had ended is there");
        assert_eq!(client.call("DBSIZE").int(), 0, "{script}");
        kill(node);
    }
}

fn writes_older_than_a_second_survive(driver: &str) {
    let data = fresh_dir().join("data").display().to_string();
    let node = start(driver, &data, "everysec", 2);
    let mut client = node.client();
    client.call("SET greeting hello");
    client.call("SET gone x");
    client.call("DEL gone");
    client.call("SET part hello");
    client.call("APPEND part !");
    client.call("SET expiring x");
    client.call("PEXPIRE expiring 1");
    client.call("HSET hash a 1 b 2");
    client.call("HDEL hash a");
    client.call("RPUSH list 1 2 3");
    client.call("LPOP list");
    client.call("SADD set a b");
    client.call("ZADD ranking 2 b 1 a");
    client.call("SUNIONSTORE union set nothing");
    client.call("RENAME ranking ranks");
    client.call("SELECT 3");
    client.call("SET other x");
    client.call("SWAPDB 3 4");
    std::thread::sleep(Duration::from_secs(2));
    kill(node);
    let node = start(driver, &data, "everysec", 3);
    let mut client = node.client();
    assert_eq!(client.call("GET greeting").text(), "hello");
    assert_eq!(client.call("GET part").text(), "hello!");
    assert_eq!(client.call("EXISTS gone expiring"), Value::Int(0));
    assert_eq!(client.call("HGETALL hash"), array(&["b", "2"]));
    assert_eq!(client.call("LRANGE list 0 -1"), array(&["2", "3"]));
    assert_eq!(client.call("SCARD union"), Value::Int(2));
    assert_eq!(client.call("ZRANGE ranks 0 -1"), array(&["a", "b"]));
    client.call("SELECT 4");
    assert_eq!(client.call("GET other").text(), "x");
}

#[test]
#[ignore = "ci: slow"]
fn large_values_are_moved_without_journaling_them() {
    [1, 4].into_iter().for_each(move_large_values);
}

/// RENAME, MOVE and COPY journal only the names, also if other shards own them after a restart.
fn move_large_values(shards: usize) {
    let data = fresh_dir().join("data").display().to_string();
    let value = format!("BEGINNING{}", "0123456789".repeat(10_000));
    let node = start("epoll", &data, "always", shards);
    let mut client = node.client();
    client.command(&["SET", "a", &value, "EX", "100000"]);
    client.command(&["RPUSH", "list", &value]);
    for _ in 0..100 {
        for line in ["RENAME a b", "COPY b c REPLACE", "RENAMENX b a", "RENAME list b"] {
            assert!(!client.call(line).is_error(), "{line}");
        }
        for line in ["MULTI", "RPUSH b element", "RENAME b list", "EXEC"] {
            client.call(line);
        }
    }
    // The loop makes the script yield between its commands.
    let script = "redis.call('rename', KEYS[1], KEYS[2]) for _ = 1, 1e6 do end \
                  return redis.call('rename', KEYS[2], KEYS[1])";
    assert_eq!(client.command(&["EVAL", script, "2", "a", "b"]), Value::ok());
    client.call("APPEND c !");
    client.call("MOVE c 1");
    kill(node);
    let first_segment = fs::read(Path::new(&data).join("journal/0000000001")).expect("a journal");
    assert_eq!(String::from_utf8_lossy(&first_segment).matches("BEGINNING").count(), 2);
    for shards in [3, 1] {
        let node = start("epoll", &data, "always", shards);
        let mut client = node.client();
        assert_eq!(client.call("DBSIZE").int(), 2);
        assert!(client.call("GET a").text() == value && client.call("TTL a").int() > 0);
        assert!(client.call("LINDEX list 0").text() == value);
        assert_eq!(client.call("LLEN list").int(), 101);
        client.call("SELECT 1");
        assert!(client.call("GET c").text() == format!("{value}!"));
        kill(node);
    }
}

/// Replay creates 800 MB of copies, of which only one exists at a time.
#[test]
#[ignore = "ci: slow"]
fn a_restart_releases_deleted_copies() {
    let data = fresh_dir().join("data").display().to_string();
    let node = start("epoll", &data, "always", 1);
    let mut client = node.client();
    client.command(&["SET", "source", &"x".repeat(4_000_000)]);
    for n in 0..200 {
        assert_eq!(client.call(&format!("COPY source copy{n}")).int(), 1);
        assert_eq!(client.call(&format!("SETRANGE copy{n} 0 y")).int(), 4_000_000);
        client.call(&format!("DEL copy{n}"));
    }
    kill(node);
    for shards in [4, 1] {
        let node = start("epoll", &data, "always", shards);
        assert_eq!(node.client().call("DBSIZE").int(), 1);
        let peak = node.peak_resident_bytes();
        assert!(peak < 400 << 20, "{peak} bytes with {shards} shards");
        kill(node);
    }
}

fn a_directory_belongs_to_one_node(driver: &str) {
    let data = fresh_dir().join("data").display().to_string();
    let first = start(driver, &data, "everysec", 1);
    let args = vec!["--data-dir".into(), data];
    let refused = Node::try_start(Options { args, ..Options::driver(driver) });
    let message = refused.err().expect("it is in use");
    assert!(message.contains(&format!("({})", first.resp)), "it says whose it is: {message}");
}

/// A private ext4 file system on a loop device, which can be frozen or lose power.
pub(crate) struct Disk {
    pub(crate) at: PathBuf,
    image: PathBuf,
}

impl Disk {
    pub(crate) fn new(dir: &Path) -> Self {
        support::needs_root();
        let (image, at) = (dir.join("image"), dir.join("disk"));
        fs::create_dir_all(&at).expect("a folder");
        File::create(&image).and_then(|file| file.set_len(1 << 30)).expect("an image");
        must(Command::new("mkfs.ext4").arg("-q").arg(&image));
        let disk = Self { at, image };
        disk.mount();
        disk
    }

    fn mount(&self) {
        must(Command::new("mount").args(["-o", "loop"]).args([&self.image, &self.at]));
    }

    /// Simulates a power cut: unsynced data is lost, and further writes fail.
    pub(crate) fn cut_power(&self) {
        // EXT4_IOC_SHUTDOWN with flag 2 (NOLOGFLUSH), which does not flush ext4's journal either.
        let script = "import fcntl, os, struct, sys; folder = os.open(sys.argv[1], os.O_RDONLY); \
                      fcntl.ioctl(folder, 0x8004587d, struct.pack('I', 2))";
        must(Command::new("python3").args(["-c", script]).arg(&self.at));
    }

    /// Remounts the file system after a power cut. No process may be using it.
    pub(crate) fn mount_again(&mut self) {
        must(Command::new("umount").arg(&self.at));
        // Mount a copy, since another mount namespace may still have the old image mounted.
        let copy =
            self.image.with_extension(if self.image.extension().is_some() { "" } else { "b" });
        must(Command::new("cp").arg("--sparse=always").args([&self.image, &copy]));
        let _ = fs::remove_file(std::mem::replace(&mut self.image, copy));
        self.mount();
    }

    /// Freezes the file system, so that writes block.
    fn stop(&self) -> StoppedDisk {
        let script = "fsfreeze --freeze \"$1\" && echo; read _; fsfreeze --unfreeze \"$1\"";
        let mut shell = Command::new("sh");
        shell.args(["-c", script, "sh"]).arg(&self.at);
        let mut shell = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("sh");
        let message = shell.stdout.as_mut().expect("a pipe").read(&mut [0]).expect("an answer");
        assert_eq!(message, 1, "the disk has been stopped");
        StoppedDisk(shell)
    }
}

/// A guard that unfreezes the file system on drop, or when the test process dies. Otherwise a node
/// blocked on the frozen disk could not even be killed.
struct StoppedDisk(Child);

impl Drop for StoppedDisk {
    fn drop(&mut self) {
        drop(self.0.stdin.take());
        let status = self.0.wait();
        assert!(status.is_ok_and(|status| status.success()), "the disk goes on");
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let status = Command::new("umount").arg("-l").arg(&self.at).status();
        assert!(status.is_ok_and(|status| status.success()), "unmount {}", self.at.display());
        let _ = fs::remove_file(&self.image);
    }
}

fn must(command: &mut Command) {
    tools::must(command, TIMEOUT);
}

/// While the disk is stalled, writers wait, readers are served, and memory stays bounded.
fn a_slow_disk_slows_writers_down(driver: &str) {
    const VALUES: usize = 2_000;
    let disk = Disk::new(&fresh_dir());
    let node = start(driver, &disk.at.join("data").display().to_string(), "everysec", 2);
    let mut reader = node.client();
    assert_eq!(reader.call("SET before x"), Value::ok());
    let stopped = disk.stop();
    // Write 200 MB to the same ten keys, so that only unwritten journal data takes memory.
    let mut writer = node.client();
    let writes = std::thread::spawn(move || {
        let value = "v".repeat(100_000);
        (0..VALUES).all(|n| writer.command(&["SET", &format!("{}", n % 10), &value]) == Value::ok())
    });
    let end = Instant::now() + TIMEOUT;
    while node.metric("corelane_journal_waiting_connections") == 0.0 {
        assert!(Instant::now() < end && !writes.is_finished(), "the writer was never stopped");
        std::thread::sleep(Duration::from_millis(10));
    }
    assert_eq!(reader.call("GET before").text(), "x");
    assert!(!writes.is_finished(), "it waits for the disk");
    let held = node.anonymous_bytes();
    assert!(held < 150 << 20, "{held} bytes are held");
    drop(stopped);
    assert!(writes.join().expect("the writer"), "each write is acknowledged in the end");
    assert!(node.metric("corelane_journal_waits_total") >= 1.0);
}

/// SAVE, BGSAVE, BGREWRITEAOF and LASTSAVE behave as scripts written for Redis expect.
fn snapshots_are_taken_when_asked_for(driver: &str) {
    let data = fresh_dir().join("data").display().to_string();
    let node = start(driver, &data, "everysec", 2);
    let mut client = node.client();
    (0..5).for_each(|n| assert_eq!(client.call(&format!("SET key{n} {n}")), Value::ok()));
    assert_eq!(node.info("rdb_changes_since_last_save"), "5");
    assert_eq!((node.info("rdb_saves"), node.info("aof_enabled")), ("0".into(), "1".into()));
    assert_eq!(client.call("SAVE"), Value::ok());
    assert_eq!(node.info("rdb_changes_since_last_save"), "0");
    assert_eq!(node.info("rdb_last_bgsave_status"), "ok");
    let saved = client.call("LASTSAVE");
    assert_eq!(Value::Int(node.info("rdb_last_save_time").parse().expect("seconds")), saved);
    client.send(b"BGSAVE\r\nBGSAVE SCHEDULE\r\nBGREWRITEAOF\r\n");
    let rewriting = "Background append only file rewriting scheduled";
    assert_eq!(client.reply().text(), "Background saving started");
    assert_eq!(client.reply().text(), "ERR Background save already in progress");
    assert_eq!(client.reply().text(), rewriting);
    eventually("both are stored", TIMEOUT, || node.info("rdb_bgsave_in_progress") == "0");
    assert_eq!(node.info("rdb_saves"), "3");
    let rewriting = "Background append only file rewriting started";
    assert_eq!(client.call("BGREWRITEAOF").text(), rewriting);
    eventually("the journal is cut", TIMEOUT, || node.info("aof_rewrite_in_progress") == "0");
    assert_eq!(client.call("BGSAVE now").text(), "ERR syntax error");
    kill(node);
    let node = start(driver, &data, "everysec", 1);
    assert_eq!(node.client().call("GET key4").text(), "4");
}

/// Collections of several megabytes are saved incrementally while they change.
fn large_collections_change_while_they_are_saved(driver: &str) {
    const ITEMS: usize = 20_000;
    const AT_ONCE: usize = 500;
    let data = fresh_dir().join("data").display().to_string();
    let node = start(driver, &data, "always", 1);
    let mut client = node.client();
    let long = |n: usize| format!("{n:0150}");
    let add = |client: &mut Client, from: usize| {
        let numbers = || from..from + AT_ONCE;
        let fields = numbers().flat_map(|n| [n.to_string(), long(n)]);
        let hash: Vec<_> = ["HSET", "hash"].map(String::from).into_iter().chain(fields).collect();
        let elements = numbers().map(long);
        let list: Vec<_> =
            ["LPUSH", "list"].map(String::from).into_iter().chain(elements).collect();
        assert!(client.command(&hash).int() >= 0 && client.command(&list).int() > 0);
    };
    (0..ITEMS).step_by(AT_ONCE).for_each(|from| add(&mut client, from));
    for round in 0..3 {
        assert!(client.call("BGSAVE").text().contains("started"));
        let mut number = 0;
        while node.info("rdb_bgsave_in_progress") == "1" {
            number += 1;
            add(&mut client, ITEMS + number * AT_ONCE + round);
            client.call(&format!("HDEL hash {} {}", number * 7, number * 11));
            client.call(&format!("LTRIM list {} -{}", number % 9, 1 + number % 5));
        }
    }
    let fields = |client: &mut Client| {
        let all = client.call("HGETALL hash");
        let mut pairs = all.items().chunks(2).map(<[_]>::to_vec).collect::<Vec<_>>();
        pairs.sort_by_key(|pair| pair[0].text());
        pairs
    };
    let (hash, list) = (fields(&mut client), client.call("LRANGE list 0 -1"));
    kill(node);
    let node = start(driver, &data, "always", 2);
    let mut client = node.client();
    assert!(fields(&mut client) == hash, "{} fields", hash.len());
    assert!(client.call("LRANGE list 0 -1") == list, "{} elements", list.items().len());
}

fn config_reports_the_effective_durability(driver: &str) {
    let dir = fresh_dir();
    fs::create_dir_all(&dir).expect("a folder");
    let (data, file) = (dir.join("data"), dir.join("keyspace.yaml"));
    let document = "apiVersion: corelane.dev/v1\nkind: Keyspace\nmetadata: {name: default}\n\
                    spec: {durability: always}\n";
    fs::write(&file, document).expect("a document");
    let (data, file) = (data.display().to_string(), file.display().to_string());
    let from_document = ["--data-dir", &data, "--config", &file].map(String::from).to_vec();
    let flag = ["--durability", "everysec"].map(String::from);
    let flagged = [&from_document[..], &flag].concat();
    for (args, holds) in [(from_document, "always"), (flagged, "everysec")] {
        let node = Node::start_with(Options { args, ..Options::driver(driver) });
        let mut client = node.client();
        let displayed = client.call("CONFIG GET appendfsync");
        assert_eq!(displayed, array(&["appendfsync", holds]));
        assert_eq!(client.call("CONFIG GET appendonly"), array(&["appendonly", "yes"]));
        assert_eq!(client.call(&format!("CONFIG SET appendfsync {holds}")), Value::ok());
        let refused = client.call("CONFIG SET appendonly no").text();
        assert!(refused.contains("--durability"), "{refused}");
    }
    let args = ["--durability", "none"].map(String::from).to_vec();
    let node = Node::start_with(Options { args, ..Options::driver(driver) });
    let mut client = node.client();
    assert_eq!(client.call("CONFIG GET appendonly"), array(&["appendonly", "no"]));
    for command in ["BGSAVE", "SAVE", "BGREWRITEAOF"] {
        let refused = client.call(command).text();
        assert!(refused.contains("--durability none"), "{refused}");
    }
}

/// When the disk fails, clients that wait for it are disconnected, and all others are still served.
fn a_disk_fails(driver: &str) {
    let disk = Disk::new(&fresh_dir());
    let mut node = start(driver, &disk.at.join("data").display().to_string(), "always", 2);
    let (mut writer, mut idle) = (node.client(), node.client());
    assert_eq!(writer.call("SET before x"), Value::ok());
    disk.cut_power();
    writer.send(b"SET lost y\r\n");
    assert_eq!(writer.until_closed(), b"", "nobody knows what became of it");
    for client in [&mut idle, &mut node.client()] {
        assert_eq!(client.call("PING").text(), "PONG");
        assert_eq!(client.call("GET before").text(), "x");
        assert!(client.call("SET refused z").text().starts_with("MISCONF"));
    }
    node.signal(Signal::TERM);
    assert_eq!(node.wait(TIMEOUT).code(), Some(0));
}

/// A shard that learns of a disk failure late still serves its clients afterwards.
fn a_shard_stalls_while_a_disk_fails(driver: &str) {
    let disk = Disk::new(&fresh_dir());
    let node = start(driver, &disk.at.join("data").display().to_string(), "always", 2);
    let (mut writer, mut late) = (node.cluster_client(0), node.cluster_client(1));
    assert_eq!(late.call("PING").text(), "PONG");
    let stall = Stall::of(&node, "shard-1");
    disk.cut_power();
    writer.send(&resp::request(&["SET", &key_of(0, 0), "lost"]));
    assert_eq!(writer.until_closed(), b"");
    late.send(b"PING\r\n");
    drop(stall);
    assert_eq!(late.reply().text(), "PONG");
}

/// A full disk rejects writes until space is available again.
fn a_disk_is_full(driver: &str) {
    let dir = fresh_dir();
    let disk = SmallDisk::new(&dir, 200);
    let node = start(driver, &dir.join("data").display().to_string(), "always", 2);
    let mut other = node.client();
    assert_eq!(other.call("SET before x"), Value::ok());
    disk.fill();
    let large = resp::request(&["SET", "large", &"v".repeat(9 << 20)]);
    let mut writers = [node.client(), node.client(), node.client()];
    writers.iter_mut().for_each(|writer| writer.send(&large));
    eventually("writes are refused", TIMEOUT, || {
        let mut client = node.client();
        client.send(b"SET small y\r\n");
        client
            .try_reply()
            .is_ok_and(|reply| reply.is_some_and(|it| it.text().starts_with("MISCONF")))
    });
    assert_eq!(node.client().call("GET before").text(), "x");

    assert!(other.call("SAVE").is_error());
    let snapshots = dir.join("data/snapshots");
    eventually("the failed snapshot is removed", TIMEOUT, || {
        let mut files = fs::read_dir(&snapshots).expect("the snapshots").flatten();
        files.all(|file| file.path().extension().is_none())
    });

    disk.free();
    eventually("writes are taken", TIMEOUT, || node.client().call("SET small y") == Value::ok());
}

/// Deleted values stop counting towards `maxmemory`, even though the journal may still be writing
/// them.
fn deleted_values_make_room(driver: &str) {
    let data = fresh_dir().join("data").display().to_string();
    let args = ["--data-dir", &data, "--maxmemory", "20mb"].map(String::from).to_vec();
    let node = Node::start_with(Options { args, ..Options::driver(driver) });
    let (mut client, value) = (node.client(), "x".repeat(1_000_000));
    for round in 0..200 {
        assert_eq!(client.command(&["SET", "page", &value]), Value::ok(), "round {round}");
        assert_eq!(client.call("DEL page"), Value::Int(1));
    }
    eventually("their memory is given back", TIMEOUT, || {
        let info = client.call("INFO memory").text();
        let used = info.lines().find_map(|line| line.strip_prefix("used_memory:"));
        used.expect("a line").parse::<u64>().expect("a number") < 2_000_000
    });
}

/// A client that connects as soon as the port opens is served, as startup scripts expect. Only a
/// start that takes over a second, as on a busy machine, may answer with `LOADING`.
fn clients_that_come_early_are_served(driver: &str) {
    let data = fresh_dir().join("data").display().to_string();
    for shards in ["1", "2", "1"] {
        let address = free_address();
        let started = std::time::Instant::now();
        let early = std::thread::spawn(move || {
            let mut client = loop {
                match Client::try_connect(address) {
                    Ok(client) => break client,
                    Err(_) => std::thread::yield_now(),
                }
            };
            ["INCR starts", "INCR others"].map(|command| (client.call(command), started.elapsed()))
        });
        let resp = address.to_string();
        let args = ["--resp", &resp, "--data-dir", &data, "--shards", shards];
        let args = args.map(String::from).to_vec();
        let node = Node::start_with(Options { args, ..Options::driver(driver) });
        for (reply, waited) in early.join().expect("a client") {
            let is_loading = matches!(&reply, Value::Error(text) if text.starts_with(b"LOADING"));
            let is_slow_start = is_loading && waited >= Duration::from_secs(1);
            assert!(matches!(reply, Value::Int(_)) || is_slow_start, "{reply:?} after {waited:?}");
        }
        drop(node);
    }
}

on_any_driver!(
    #[ignore = "ci: slow"]
    deleted_values_make_room,
    clients_that_come_early_are_served,
    #[ignore = "ci: needs root"]
    a_disk_fails,
    #[ignore = "ci: needs root"]
    a_shard_stalls_while_a_disk_fails,
    #[ignore = "ci: needs root"]
    a_disk_is_full,
    snapshots_are_taken_when_asked_for,
    #[ignore = "ci: slow"]
    large_collections_change_while_they_are_saved,
    #[ignore = "ci: slow"]
    appendfsync_changes_while_the_node_runs,
    config_reports_the_effective_durability,
    #[ignore = "ci: needs root"]
    a_slow_disk_slows_writers_down,
    #[ignore = "ci: slow"]
    nothing_acknowledged_is_lost,
    #[ignore = "ci: slow"]
    half_a_script_is_not_kept,
    writes_older_than_a_second_survive,
    a_directory_belongs_to_one_node,
);
