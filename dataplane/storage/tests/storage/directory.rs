//! Identity, locking and version checks of a data directory.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use base::time::UnixMs;
use storage::directory::{DataDirectory, DirectoryError, Identity};
use store::journal::NodeId;

use super::dir;

fn open(path: &Path, address: &str) -> Result<DataDirectory, DirectoryError> {
    let mut number = 40;
    DataDirectory::open(path, address, UnixMs(1), || {
        number += 1;
        number
    })
}

#[test]
fn a_directory_keeps_its_identity_and_belongs_to_one_node() {
    let path = dir("identity");
    let first = open(&path, "127.0.0.1:6379").unwrap();
    assert_eq!(first.identity(), Identity { node: NodeId(41), seed: 42 });
    assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o700);
    let refused = open(&path, "127.0.0.1:7000").unwrap_err().to_string();
    let owner = format!("in use by process {} (127.0.0.1:6379)", std::process::id());
    assert!(refused.contains(&owner), "{refused}");
    drop(first);
    let again = DataDirectory::open(&path, "x", UnixMs(2), || panic!("nothing new is drawn"));
    assert_eq!(again.unwrap().identity().seed, 42);
    std::fs::remove_dir_all(&path).unwrap();
}

#[test]
fn a_directory_with_foreign_files_is_refused() {
    let path = dir("foreign");
    std::fs::create_dir_all(&path).unwrap();
    std::fs::write(path.join("letter.txt"), "dear").unwrap();
    let refused = open(&path, "x").unwrap_err().to_string();
    assert!(refused.contains("it holds letter.txt"), "{refused}");
    assert_eq!(std::fs::read_dir(&path).unwrap().count(), 1, "nothing was made in it");
    std::fs::remove_dir_all(&path).unwrap();
}

#[test]
fn a_directory_of_a_newer_release_is_refused() {
    let path = dir("newer");
    drop(open(&path, "x").unwrap());
    let mut header = std::fs::read(path.join("node")).unwrap();
    header[12] = 9;
    let sum = crc32c::crc32c(&header[..60]).to_le_bytes();
    header[60..64].copy_from_slice(&sum);
    std::fs::write(path.join("node"), header).unwrap();
    let refused = open(&path, "x").unwrap_err().to_string();
    assert!(refused.contains("has format 9"), "{refused}");
    std::fs::remove_dir_all(&path).unwrap();
}
