//! `corelane inspect` on the directories of all releases, and on directories that it cannot read.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use serde_json::{Value, json};
use support::http_node::Folder;
use support::node::binary;
use support::root;

use super::released::{start, unpack};

fn inspect(dir: &Path) -> Output {
    Command::new(binary()).arg("inspect").arg(dir).args(["-o", "json"]).output().expect("run")
}

#[track_caller]
fn report(dir: &Path) -> Value {
    let output = inspect(dir);
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).expect("JSON")
}

/// The name, size and modification time of all that is below `dir`.
fn listing(dir: &Path) -> String {
    let mut find = Command::new("find");
    let output = find.arg(dir).args(["-printf", "%p %s %T@\\n"]).output().expect("run");
    String::from_utf8(output.stdout).expect("text")
}

fn names(dir: &Path) -> impl Iterator<Item = String> + use<> {
    let entries = fs::read_dir(dir).expect("a folder");
    entries.map(|entry| entry.expect("an entry").file_name().into_string().expect("text"))
}

#[test]
#[ignore = "ci: slow"]
fn directories_of_all_releases_are_inspected_unchanged() {
    let released = root().join("tests/released");
    let mut reports = Vec::new();

    for release in names(&released) {
        for archive in names(&released.join(&release)).filter(|it| it.ends_with(".tar.gz")) {
            let dir = unpack(&release, &archive);
            let before = listing(&dir.path(""));

            let files = before.lines().filter_map(|line| line.rsplitn(3, ' ').last());
            for data in files.filter_map(|file| file.strip_suffix("/journal")) {
                let report = report(data.as_ref());
                assert_eq!(report["damage"], json!([]), "{release}/{archive}");
                reports.push((archive.clone(), report));
            }
            assert_eq!(listing(&dir.path("")), before);
        }
    }

    let of = |name: &'static str| reports.iter().filter(move |it| it.0 == name).map(|it| &it.1);
    assert_eq!(of("three.tar.gz").filter(|it| it["voters"] == json!([1, 2, 3])).count(), 3);
    assert!(of("alone.tar.gz").any(|it| it["role"] == "alone" && it["keys"].as_u64() > Some(0)));
    assert!(of("tasks.tar.gz").any(|it| it["tasks"].as_u64() > Some(0)));
}

#[test]
fn only_a_stopped_data_directory_is_inspected() {
    let dir = Folder::new();
    let error = |name| {
        let output = inspect(&dir.path(name));
        assert!(!output.status.success() && output.stdout.is_empty(), "{output:?}");
        String::from_utf8(output.stderr).expect("text")
    };

    assert!(error("data").contains("is no data directory"));
    assert!(!dir.path("data").exists());

    let _node = start(&dir, "data", &[]);
    assert!(error("data").contains("is in use by process"));
}
