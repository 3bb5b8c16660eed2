//! Selection of the data directory, errors when it is unusable, and `corelane salvage`.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::{FileExt, PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use support::commands::apply;
use support::node::{binary, fresh_dir, public_copy};
use support::peer::free_address;
use support::{Client, Node, Options, Value, tools};

const SOON: Duration = Duration::from_secs(60);
/// An unprivileged user and group: Debian's `nobody`.
const NOBODY: u32 = 65_534;

fn in_folder(dir: &Path, args: &[&str]) -> Options {
    let args = args.iter().map(ToString::to_string).collect();
    Options { dir: Some(dir.into()), args, ..Options::default() }
}

fn setting(node: &Node, name: &str) -> String {
    node.client().call(&format!("CONFIG GET {name}")).items()[1].text()
}

/// A Keyspace document with `durability: none` is itself still persisted, and can be replaced
/// later.
#[test]
fn durability_none_can_be_reverted() {
    let (dir, resp) = (fresh_dir(), free_address().to_string());
    let start = || Node::start_with(in_folder(&dir, &["--resp", &resp]));
    let keyspace = |durability: &str| {
        format!(
            "apiVersion: corelane.dev/v1\nkind: Keyspace\nmetadata: {{name: default}}\n\
             spec: {{durability: {durability}}}\n"
        )
    };
    let node = start();
    assert_eq!(setting(&node, "appendfsync"), "everysec");
    apply(node.admin, &keyspace("none"));
    drop(node);
    let node = start();
    assert_eq!(setting(&node, "appendfsync"), "no");
    apply(node.admin, &keyspace("always"));
    drop(node);
    assert_eq!(setting(&start(), "appendfsync"), "always");
    fs::remove_dir_all(dir).expect("clean up");
}

/// The default data directory depends on the Redis port. After a port change, the log names the
/// directory with the old keys.
#[test]
fn keys_of_another_port_are_named() {
    let dir = fresh_dir();
    let start = |resp: SocketAddr| {
        let resp = resp.to_string();
        Node::start_with(in_folder(&dir, &["--resp", &resp, "--durability", "always"]))
    };
    let [empty, full, new] = [(); 3].map(|()| free_address());
    drop(start(empty));
    let node = start(full);
    assert!(!node.output().contains("has stored keys"), "{}", node.output());
    assert_eq!(node.client().call("SET greeting hello"), Value::ok());
    drop(node);
    let node = start(new);
    let log = node.output();
    let way = format!("--data-dir corelane-data/{} selects them", full.port());
    assert!(log.contains(&way) && log.matches("has stored keys").count() == 1, "{log}");
    drop(node);
    fs::remove_dir_all(dir).expect("clean up");
}

/// A node that stores no keys starts even if its directory is unusable.
#[test]
fn a_node_without_keys_needs_no_directory() {
    let (dir, resp) = (fresh_dir(), free_address());
    let start = |address: &str| {
        Node::try_start(in_folder(&dir, &["--resp", address])).expect("it needs no directory")
    };
    let first = start(&resp.to_string());
    apply(
        first.admin,
        "apiVersion: corelane.dev/v1\nkind: Keyspace\nmetadata: {name: default}\n\
         spec: {durability: none}\n",
    );
    // The same port on another address maps to the same directory.
    let second = start(&format!("127.0.0.2:{}", resp.port()));
    let log = second.output();
    assert!(
        log.contains("the configuration are not stored") && log.contains("is in use by"),
        "{log}"
    );
    assert_eq!(setting(&second, "appendfsync"), "no");
    drop((first, second));
    fs::remove_dir_all(dir).expect("clean up");
}

/// Without a usable directory, the default durability falls back to none, but an explicit one is an
/// error.
#[test]
#[ignore = "ci: needs root"]
fn an_explicit_durability_needs_a_usable_directory() {
    let resp = free_address().to_string();
    let start = |args: &[&str]| {
        let args = [&["--resp", &resp[..]][..], args].concat();
        Node::try_start(Options { user: Some(NOBODY), ..in_folder(Path::new("/"), &args) })
    };
    let node = start(&[]).expect("a node that stores nothing");
    assert!(node.output().contains("keys are not stored"), "{}", node.output());
    assert_eq!(setting(&node, "appendfsync"), "no");
    drop(node);
    for durability in ["everysec", "always"] {
        let message = start(&["--durability", durability]).err().expect("it cannot be kept");
        let need = format!("durability {durability} needs a data directory");
        assert!(message.contains(&need) && message.contains("Permission denied"), "{message}");
    }
    let nowhere = Options::default().arg("--durability").arg("always");
    let message = Node::try_start(nowhere).err().expect("port 0 has no directory");
    assert!(message.contains("--data-dir DIR"), "{message}");
}

/// Changes the owner of a directory recursively.
fn give(path: &Path, user: u32) {
    support::needs_root();
    chown(path, Some(user), Some(user)).expect("change its owner");
    for entry in fs::read_dir(path).into_iter().flatten() {
        give(&entry.expect("an entry").path(), user);
    }
}

/// A node that cannot read keys stored by root fails with a `chown` hint instead of starting empty.
#[test]
#[ignore = "ci: needs root"]
fn keys_owned_by_another_user_prevent_startup() {
    let (dir, resp) = (fresh_dir(), free_address());
    let address = resp.to_string();
    let flags = ["--resp", &address];
    let start = |user| Node::try_start(Options { user, ..in_folder(&dir, &flags) });
    // The node is killed below, and `everysec` may lose the last write.
    let always = in_folder(&dir, &["--resp", &address, "--durability", "always"]);
    let node = Node::try_start(always).expect("a first start as root");
    assert_eq!(node.client().call("SET greeting hello"), Value::ok());
    apply(
        node.admin,
        "apiVersion: v1\nkind: Service\nmetadata: {name: a}\nspec: {ports: [{port: 80}]}\n",
    );
    drop(node);
    let all = dir.join("corelane-data");
    let data = all.join(resp.port().to_string());
    let open = |path: &Path, mode| fs::set_permissions(path, fs::Permissions::from_mode(mode));
    let refused = |owned: &Path| {
        let message = start(Some(NOBODY)).err().expect("it cannot use the keys");
        let way = format!("chown -R {NOBODY} {}\n", owned.display());
        assert!(message.contains("Permission denied") && message.contains(&way), "{message}");
    };
    refused(&all);
    open(&all, 0o755).expect("let others in");
    refused(&data);
    open(&data, 0o755).expect("let others in");
    refused(&data);
    // A single unreadable entry is enough to fail the start.
    for entry in fs::read_dir(&data).expect("its files") {
        let entry = entry.expect("a file").path();
        give(&all, NOBODY);
        give(&entry, 0);
        let kept = fs::metadata(&entry).expect("it is there").permissions();
        open(&entry, 0o700).expect("for root alone");
        refused(&data);
        fs::set_permissions(&entry, kept).expect("as it was");
    }
    give(&all, NOBODY);
    let node = start(Some(NOBODY)).expect("all is its own");
    assert_eq!(node.client().call("GET greeting").text(), "hello");
    let place = format!("keys are stored in {}:", data.display());
    assert!(node.output().contains(&place), "{}", node.output());
    drop(node);
    fs::remove_dir_all(dir).expect("clean up");
}

/// Writes keys before and after a snapshot, kills the node, and returns the expected contents.
fn filled(data: &str) -> Vec<Value> {
    let always = Options::default().arg("--durability").arg("always");
    let node = Node::start_with(always.arg("--data-dir").arg(data));
    let mut client = node.client();
    for n in 0..2_000 {
        assert_eq!(client.call(&format!("SET key:{n} {n}")), Value::ok());
    }
    client.call("RPUSH list a b c d");
    client.call("RPUSH short a b");
    client.call("HSET hash a 1 b 2");
    assert_eq!(client.call("SAVE"), Value::ok());
    client.call("LPOP list 2");
    client.call("RPUSH list e");
    client.call("LPOP short 2");
    client.call("HDEL hash a");
    client.call("DEL key:7");
    client.call("SET later x");
    content(&mut client)
}

fn content(client: &mut Client) -> Vec<Value> {
    let questions = ["DBSIZE", "GET key:1999", "LRANGE list 0 -1", "HGETALL hash", "GET later"];
    questions.map(|question| client.call(question)).into()
}

fn salvage(from: &str, to: &str) -> String {
    salvage_with(Command::new(binary()), from, to)
}

fn salvage_with(mut command: Command, from: &str, to: &str) -> String {
    let output = tools::run(command.args(["salvage", from, "--to", to]), SOON);
    let message = [output.stdout, output.stderr].concat();
    let message = String::from_utf8_lossy(&message).into_owned();
    assert!(output.status.success(), "{message}");
    message
}

/// Damages the files of a data directory.
type Damage<'a> = &'a dyn Fn(&Path);

/// `salvage` recovers the keys even if the identity file or the file headers are damaged.
#[test]
#[ignore = "ci: slow"]
fn salvage_recovers_keys_despite_damaged_headers() {
    let overwrite = |file: &PathBuf| {
        let file = fs::OpenOptions::new().write(true).open(file).expect("open it");
        file.write_all_at(&[0xaa; 100], 0).expect("overwrite its beginning");
    };
    let all = |dir: PathBuf| {
        let files = fs::read_dir(dir).expect("a folder");
        files.map(|file| file.expect("a file").path()).collect::<Vec<_>>()
    };
    let without_identity = |data: &Path| fs::remove_file(data.join("node")).expect("remove it");
    let without_headers = |data: &Path| {
        let files = [all(data.join("journal")), all(data.join("snapshots"))].concat();
        files.iter().for_each(overwrite);
    };
    let damages: [(&str, Damage<'_>); 3] = [
        ("is missing", &without_identity),
        ("is not a file of corelane's", &|data| overwrite(&data.join("node"))),
        ("is damaged at byte 0", &without_headers),
    ];
    for (what, damage) in damages {
        let dir = fresh_dir();
        let [data, saved] = ["data", "saved"].map(|name| dir.join(name).display().to_string());
        let before = filled(&data);
        damage(Path::new(&data));
        let start = |data: &str| Node::try_start(Options::default().arg("--data-dir").arg(data));
        let message = start(&data).err().expect("nobody starts without an answer");
        let way = format!("corelane salvage {data} --to NEW_DIR");
        assert!(message.contains(what) && message.contains(&way), "{message}");
        let message = salvage(&data, &saved);
        assert!(message.contains("2002 keys saved"), "{message}");
        let node = start(&saved).expect("a sound directory");
        assert_eq!(content(&mut node.client()), before, "{what}");
        let token = |data: &str| fs::read(Path::new(data).join("admin.token")).expect("a token");
        assert_eq!(token(&data), token(&saved), "what is beside the keys comes along");
        drop(node);
        fs::remove_dir_all(dir).expect("clean up");
    }
}

/// `salvage` names all losses, and fails if it loses a whole part.
#[test]
#[ignore = "ci: slow"]
fn salvage_does_not_hide_a_partial_result() {
    let dir = fresh_dir();
    let data = dir.join("data");
    let from = data.display().to_string();
    let to = |name: &str| dir.join(name).display().to_string();
    let start = |data: &str| Node::try_start(Options::default().arg("--data-dir").arg(data));
    let fail = |name: &str| {
        let mut command = Command::new(binary());
        let output = tools::run(command.args(["salvage", &from, "--to", &to(name)]), SOON);
        assert!(!output.status.success(), "{output:?}");
        String::from_utf8(output.stderr).expect("text")
    };

    let mut node = start(&from).expect("a new directory");
    node.signal(rustix::process::Signal::TERM);
    node.wait(SOON);

    fs::create_dir_all(data.join("jobs")).expect("a folder");
    let log = "corelane jobs 1 0123456789abcdef\ndamaged to the end";
    fs::write(data.join("jobs/log"), log).expect("write");
    fs::write(data.join("admin.token"), [0xff; 8]).expect("write");
    let message = salvage(&from, &to("tail"));
    assert!(message.contains("jobs/log is damaged from byte 33 on"), "{message}");
    assert!(message.contains("admin.token is not copied"), "{message}");
    drop(start(&to("tail")).expect("a sound directory"));

    fs::write(data.join("configuration"), "damaged").expect("write");
    assert!(fail("documents").contains("the result is incomplete"));

    // This log can be neither read nor replaced.
    fs::remove_file(data.join("jobs/log")).expect("remove");
    fs::create_dir(data.join("jobs/log")).expect("a folder");
    fail("unfinished");
    let error = start(&to("unfinished")).err().expect("a partial result does not start");
    assert!(error.contains("unfinished-salvage"), "{error}");

    fs::remove_dir_all(dir).expect("clean up");
}

/// Once `salvage` has saved the keys, other failures are only warnings.
#[test]
#[ignore = "ci: needs root"]
fn salvage_saves_keys_even_if_other_files_fail() {
    support::needs_root();
    let dir = fresh_dir();
    let [data, saved] = ["data", "saved"].map(|name| dir.join(name));
    let [from, to] = [&data, &saved].map(|path| path.display().to_string());
    let before = filled(&from);
    fs::create_dir_all(data.join("jobs/a")).expect("a folder");
    for (file, mode) in [("jobs/a/secret", 0o600), ("jobs/a/text", 0o644)] {
        fs::write(data.join(file), "x").expect("a file");
        fs::set_permissions(data.join(file), fs::Permissions::from_mode(mode)).expect("set");
    }
    // Run as a user who cannot `chown`, and who can read everything except the secret file.
    open_to_all(&dir);
    let programs = fresh_dir();
    let mut command = Command::new(public_copy(&programs).expect("copy the binary"));
    command.uid(NOBODY).gid(NOBODY);
    let message = salvage_with(command, &from, &to);
    let secret = format!("warning: {from}/jobs/a/secret is not copied: Permission denied");
    let owner = format!("chown -R 0:0 {to}");
    for part in ["2002 keys saved", &secret, &owner] {
        assert!(message.contains(part), "{part}: {message}");
    }
    assert!(saved.join("jobs/a/text").exists() && !saved.join("jobs/a/secret").exists());
    let node = Node::start_with(Options::default().arg("--data-dir").arg(&to));
    assert_eq!(content(&mut node.client()), before);
    drop(node);
    for dir in [dir, programs] {
        fs::remove_dir_all(dir).expect("clean up");
    }
}

/// Makes a directory tree writable for all users, except for files named `secret`.
fn open_to_all(path: &Path) {
    if path.ends_with("secret") {
        return;
    }
    let mode = if path.is_dir() { 0o777 } else { 0o666 };
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).expect("let others in");
    for entry in fs::read_dir(path).into_iter().flatten() {
        open_to_all(&entry.expect("an entry").path());
    }
}
