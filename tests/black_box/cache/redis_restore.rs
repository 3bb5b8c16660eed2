//! `corelane redis-server` beside the files of Redis: switching back and forth, and restoring backups.

use std::fs;
use std::process::Command;

use support::http_node::Folder;
use support::node::binary;
use support::peer::free_address;
use support::{eventually, tools};

use super::redis_server::{LIMIT, Server, protected};

const AOF: [&str; 4] = ["--appendonly", "yes", "--save", ""];

impl Server {
    fn value(&mut self) -> String {
        self.client.call("GET key").text()
    }

    fn stop_after(mut self, commands: &[&str], shutdown: &str) {
        self.run(commands);
        self.client.send(format!("SHUTDOWN {shutdown}\r\n").as_bytes());
        eventually("the server exits", LIMIT, || self.process.has_exited());
    }
}

/// The output of a server that refuses to start.
fn startup_error(mut command: Command, dir: &Folder, args: &[&str]) -> String {
    command.args(args).args(["--bind", "127.0.0.1", "--port", &free_address().port().to_string()]);
    let output = tools::run(command.current_dir(dir.path("")), LIMIT);
    assert!(!output.status.success());
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

fn copy_over(from: &Folder, to: &Folder) {
    let mut command = Command::new("cp");
    command.arg("-R").arg(from.path(".")).arg(to.path(""));
    assert!(tools::run(&mut command, LIMIT).status.success());
}

#[test]
#[ignore = "ci: needs Valkey"]
fn both_servers_take_turns_with_append_only_files() {
    let dir = Folder::new();
    Server::valkey(&dir, &AOF).stop_after(&["SET key 1"], "NOSAVE");
    protected(&dir, &AOF).stop_after(&["INCR key"], "NOSAVE");
    let error = startup_error(Command::new(tools::valkey_server()), &dir, &AOF);
    assert!(error.contains("corelane-has-newer-keys"), "{error}");
    protected(&dir, &[&AOF[..], &["--dbfilename", "shop.rdb"]].concat())
        .stop_after(&["INCR key"], "NOSAVE");
    protected(&dir, &AOF).stop_after(&["INCR key"], "");
    assert!(!dir.path("dump.rdb").exists(), "there are no save points");
    Server::valkey(&dir, &AOF).stop_after(&["INCR key"], "NOSAVE");
    assert_eq!(protected(&dir, &AOF).value(), "5");
    for kept in ["appendonly.aof.original/appendonlydir", "dump.rdb.replaced/journal"] {
        assert!(fs::read_dir(dir.path("corelane-data").join(kept)).expect(kept).next().is_some());
    }
}

#[test]
#[ignore = "ci: slow"]
fn a_replaced_dump_is_restored_and_a_missing_or_damaged_one_changes_nothing() {
    let (dir, dump) = (Folder::new(), "dump.rdb");
    protected(&dir, &[]).stop_after(&["SET key good"], "SAVE");
    let backup = fs::read(dir.path(dump)).expect("a dump");
    protected(&dir, &[]).stop_after(&["SET key bad"], "SAVE");
    fs::write(dir.path(dump), &backup[..backup.len() - 9]).expect("a file");
    let mut command = Command::new(binary());
    command.arg("redis-server");
    assert!(startup_error(command, &dir, &[]).contains(dump));
    fs::remove_file(dir.path(dump)).expect("a file");
    assert_eq!(protected(&dir, &[]).value(), "bad");
    fs::write(dir.path(dump), &backup).expect("a file");
    let mut server = protected(&dir, &[]);
    assert_eq!(server.value(), "good");
    server.stop_after(&["SET key later"], "NOSAVE");
    assert_eq!(protected(&dir, &[]).value(), "later");

    let data = dir.path("corelane-data/dump.rdb");
    fs::remove_dir_all(&data).expect("a directory");
    fs::rename(data.with_added_extension("replaced"), data).expect("the previous keys");
    assert_eq!(protected(&dir, &[]).value(), "bad");
}

#[test]
#[ignore = "ci: slow"]
fn an_archive_that_is_unpacked_over_the_directory_is_restored() {
    for flags in [&[][..], &AOF] {
        let (dir, archive) = (Folder::new(), Folder::new());
        protected(&dir, flags).stop_after(&["SET key good"], "");
        copy_over(&dir, &archive);
        protected(&dir, flags).stop_after(&["SET key bad", "SAVE", "SET key worse"], "");
        copy_over(&archive, &dir);
        let mut server = protected(&dir, flags);
        assert_eq!(server.value(), "good", "{flags:?}");
        server.stop_after(&["SET key later"], "NOSAVE");
        assert_eq!(protected(&dir, flags).value(), "later", "{flags:?}");
    }
}

#[test]
#[ignore = "ci: needs Valkey"]
fn a_dump_that_appendonly_would_hide_stops_the_start() {
    let dir = Folder::new();
    protected(&dir, &AOF).stop_after(&["SET key 1"], "SAVE");
    Server::valkey(&dir, &[]).stop_after(&["INCR key"], "SAVE");
    let mut command = Command::new(binary());
    command.arg("redis-server");
    let error = startup_error(command, &dir, &AOF);
    assert!(error.contains("corelane-data/dump.rdb, or those in"), "{error}");
    fs::remove_dir_all(dir.path("appendonlydir")).expect("a directory");
    assert_eq!(protected(&dir, &AOF).value(), "2");
}

#[test]
#[ignore = "ci: slow"]
fn another_dbfilename_never_brings_back_the_keys_of_a_trial() {
    let (dir, shop) = (Folder::new(), ["--dbfilename", "shop.rdb"]);
    protected(&dir, &shop).stop_after(&["SET key trial"], "SAVE");
    protected(&dir, &AOF).stop_after(&["SET key real"], "SAVE");
    let (flags, mut command) = ([&AOF[..], &shop].concat(), Command::new(binary()));
    command.arg("redis-server");
    let error = startup_error(command, &dir, &flags);
    assert!(error.contains("corelane-data/shop.rdb, or those in"), "{error}");
    fs::remove_dir_all(dir.path("corelane-data/shop.rdb")).expect("a directory");
    fs::remove_file(dir.path("shop.rdb")).expect("a file");
    assert_eq!(protected(&dir, &flags).value(), "real");
    assert!(!dir.path("corelane-data/dump.rdb.replaced").exists());
}

#[test]
#[ignore = "ci: slow"]
fn files_that_were_copied_from_a_running_server_stop_the_start() {
    let dir = Folder::new();
    protected(&dir, &AOF).run(&["SET key old", "SAVE", "SET key new"]);
    fs::remove_dir_all(dir.path("corelane-data")).expect("a directory");
    let mut command = Command::new(binary());
    command.arg("redis-server");
    assert!(startup_error(command, &dir, &AOF).contains("appendonlydir has no keys"));
    fs::remove_dir_all(dir.path("appendonlydir")).expect("a directory");
    assert_eq!(protected(&dir, &AOF).value(), "old");
}

#[test]
#[ignore = "ci: needs Valkey"]
fn turning_appendonly_on_takes_effect_before_the_reply() {
    let dir = Folder::new();
    let mut server = protected(&dir, &["--appendfsync", "always"]);
    server.run(&["CONFIG SET appendonly yes"]);
    assert!(dir.path("appendonlydir/appendonly.aof.manifest").exists());
    assert_eq!(server.client.call("CONFIG GET appendfsync").items()[1].text(), "always");
    server.run(&["SET key 1"]);
    drop(server);
    let error = startup_error(Command::new(tools::valkey_server()), &dir, &AOF);
    assert!(error.contains("corelane-has-newer-keys"), "{error}");
    assert_eq!(protected(&dir, &AOF).value(), "1");
}

#[test]
#[ignore = "ci: slow"]
fn the_steps_for_turning_appendonly_on_without_a_journal_complete_a_restore() {
    let dir = Folder::new();
    protected(&dir, &AOF).stop_after(&["SET key 1", "SAVE", "SET key 9"], "NOSAVE");
    let mut server = protected(&dir, &["--save", ""]);
    let error = server.client.call("CONFIG SET appendonly yes").text();
    assert!(error.contains("SHUTDOWN SAVE, move any appendonlydir away"), "{error}");
    server.stop_after(&["INCR key"], "SAVE");
    fs::rename(dir.path("appendonlydir"), dir.path("old")).expect("a directory");
    assert_eq!(protected(&dir, &AOF).value(), "2");
}

#[test]
fn a_server_whose_keys_another_dbfilename_serves_does_not_start_empty() {
    let dir = Folder::new();
    protected(&dir, &AOF).stop_after(&["SET key 1"], "");
    let mut shop = protected(&dir, &[&AOF[..], &["--dbfilename", "shop.rdb"]].concat());
    assert_eq!(shop.value(), "1");
    let mut command = Command::new(binary());
    command.arg("redis-server");
    let error = startup_error(command, &dir, &AOF);
    assert!(error.contains("in use by the server with dbfilename shop.rdb"), "{error}");
}

#[test]
fn a_copy_of_the_last_save_keeps_later_writes_with_a_warning() {
    let dir = Folder::new();
    protected(&dir, &[]).stop_after(&["SET key saved", "SAVE", "SET key later"], "NOSAVE");
    let dump = fs::File::options().write(true).open(dir.path("dump.rdb")).expect("a dump");
    dump.set_modified(std::time::SystemTime::now() + LIMIT).expect("a new time");
    assert_eq!(protected(&dir, &[]).value(), "later");
    let log = fs::read_to_string(dir.path("log")).expect("the log");
    assert!(log.contains("has the content of the last save"), "{log}");
}
