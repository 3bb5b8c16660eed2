//! Tests of `corelane salvage` on a disk that returns I/O errors.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;
use support::http_node::Folder;
use support::node::binary;
use support::resp::Value;
use support::tools;

use super::released::{end, start};

const TIMEOUT: Duration = Duration::from_secs(60);
/// The number of keys in the snapshot, and again in the journal after it.
const KEYS_PER_FILE: i64 = 40;

fn write_keys(dir: &Folder) {
    let node = start(dir, "data", &["--durability", "always"]);
    let mut client = node.client();
    let value = "v".repeat(20_000);

    for number in 0..2 * KEYS_PER_FILE {
        if number == KEYS_PER_FILE {
            assert_eq!(client.call("SAVE"), Value::ok());
        }
        assert_eq!(client.command(&["SET", &format!("key{number}"), &value]), Value::ok());
    }

    drop(client);
    end(node, Signal::TERM);
}

fn build_library(dir: &Folder) -> PathBuf {
    let source = dir.path("bad_blocks.c");
    let library = dir.path("bad_blocks.so");
    fs::write(&source, include_str!("bad_blocks.c")).expect("write");

    tools::must(
        Command::new("cc").args(["-shared", "-fPIC", "-o"]).arg(&library).arg(source),
        TIMEOUT,
    );
    library
}

/// The first file in `folder` that has `text`, and the offset of that.
fn find(folder: &Path, text: &str) -> (PathBuf, usize) {
    let files = fs::read_dir(folder).expect("a folder").map(|it| it.expect("an entry").path());
    let mut found = files.filter_map(|path| {
        let bytes = fs::read(&path).expect("read");
        let offset = bytes.windows(text.len()).position(|it| it == text.as_bytes())?;
        Some((path, offset))
    });
    found.next().expect("a file with the text")
}

/// Salvages into the directory `name`, expects the error of `file`, and counts the saved keys.
fn salvage(dir: &Folder, name: &str, file: &Path, command: &mut Command) -> i64 {
    command.arg("salvage").arg(dir.path("data")).arg("--to").arg(dir.path(name));
    let output = tools::run(command, TIMEOUT);

    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success(), "{output:?}");
    assert!(error.contains(&format!("{}: Input/output error", file.display())), "{error}");

    let node = start(dir, name, &[]);
    let mut client = node.client();
    support::eventually("the keys are loaded", TIMEOUT, || !client.call("DBSIZE").is_error());
    client.call("DBSIZE").int()
}

#[test]
#[ignore = "ci: needs cc"]
fn salvage_copies_the_keys_around_a_bad_block() {
    let dir = Folder::new();
    write_keys(&dir);
    let library = build_library(&dir);

    // A snapshot loses the chunks that share the block, and the journal one write.
    let all_but_one = 2 * KEYS_PER_FILE - 1;
    let cases = [
        ("snapshots", "key20", KEYS_PER_FILE + 1..=2 * KEYS_PER_FILE),
        ("journal", "key60", all_but_one..=all_but_one),
    ];

    for (folder, key, expected) in cases {
        let (file, offset) = find(&dir.path("data").join(folder), key);
        let mut command = Command::new(binary());
        command.env("LD_PRELOAD", &library);
        command.env("BAD_FILE", &file).env("BAD_OFFSET", offset.to_string());

        let saved = salvage(&dir, folder, &file, &mut command);
        assert!(expected.contains(&saved), "{saved} keys with a bad block in {folder}");
    }

    // The first page of a process is never mapped, so reading it fails with EIO.
    let identity = dir.path("data/node");
    fs::remove_file(&identity).expect("remove");
    symlink("/proc/self/mem", &identity).expect("a link");

    let saved = salvage(&dir, "identity", &identity, &mut Command::new(binary()));
    assert_eq!(saved, 2 * KEYS_PER_FILE);
}
