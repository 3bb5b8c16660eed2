//! Runs commands that a section of the manual has, and checks that those for a stopped directory
//! destroy nothing.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;
use support::commands::Message;
use support::node::binary;
use support::{Node, eventually, root, tools};

use super::world::TIMEOUT;

/// A section of a page, up to the next heading.
pub(super) struct Section {
    text: String,
    /// The working directory of its commands.
    scratch: PathBuf,
}

impl Section {
    pub(super) fn new(page: &str, heading: &str, scratch: PathBuf) -> Self {
        let page = fs::read_to_string(root().join("docs").join(page)).expect("a page");
        let (_, rest) = page.split_once(&format!("# {heading}\n")).expect("the heading");

        fs::create_dir_all(&scratch).expect("a folder");
        Self { text: rest.split("\n#").next().expect("a section").to_owned(), scratch }
    }

    /// Asserts that the section has a step that the test takes by other means.
    #[track_caller]
    pub(super) fn says(&self, step: &str) {
        assert!(self.text.contains(step), "the page lacks `{step}`:\n{}", self.text);
    }

    /// Runs `command` of this section in a shell, with `values` for its placeholders.
    #[track_caller]
    pub(super) fn try_run(&self, command: &str, values: &[(&str, &str)]) -> Message {
        self.shell(&self.filled(command, values))
    }

    /// Runs `command` with the flag `--server` of a node, until no election is in its way.
    #[track_caller]
    pub(super) fn run_on(&self, node: &Node, command: &str, values: &[(&str, &str)]) -> String {
        let line = format!("{} --server {}", self.filled(command, values), node.admin);
        let mut printed = String::new();

        eventually(&line, TIMEOUT, || {
            let output = self.shell(&line);
            printed = output.out + &output.err;
            output.good
        });
        printed
    }

    /// Runs `command` with further flags until no election is in its way, and returns all its output.
    #[track_caller]
    pub(super) fn run_with(&self, command: &str, values: &[(&str, &str)], flags: &str) -> String {
        let mut line = format!("{} {flags}", self.filled(command, values));
        let mut printed = String::new();

        eventually(command, TIMEOUT, || {
            let output = self.shell(&line);
            printed = output.out + &output.err;

            // An interrupted restore asks for this flag.
            if !output.good && printed.contains("with --replace") && !line.contains("--replace") {
                line += " --replace";
            }
            output.good
        });
        printed
    }

    /// Runs a command for the stopped directory `dir`. It must first say what `inspect` says, and keep
    /// the content of every file.
    #[track_caller]
    pub(super) fn run_stopped(&self, dir: &Path, command: &str, values: &[(&str, &str)]) -> String {
        let before = files(dir);
        let contents = inspect_as(dir, "table");

        let output = self.try_run(command, values);
        assert!(output.good, "{output:?}");
        let rows = contents.lines().take_while(|row| !row.is_empty() && !row.starts_with("damage"));
        assert!(output.out.starts_with(&rows.collect::<Vec<_>>().join("\n")), "{output:?}");

        let after = files(dir);
        for (checksum, name) in before.iter().filter(|(_, name)| name != "./lock") {
            assert!(after.iter().any(|(kept, _)| kept == checksum), "{name} is lost");
        }
        output.out + &output.err
    }

    #[track_caller]
    fn filled(&self, command: &str, values: &[(&str, &str)]) -> String {
        self.says(command);
        values.iter().fold(command.to_owned(), |line, (name, value)| line.replace(name, value))
    }

    fn shell(&self, line: &str) -> Message {
        let mut command = Command::new("sh");
        command.arg("-c").arg(format!("corelane() {{ \"$0\" \"$@\"; }}; {line}")).arg(binary());
        let output = tools::run(command.current_dir(&self.scratch), TIMEOUT);

        let text = |bytes| String::from_utf8(bytes).expect("text");
        let message = Message {
            good: output.status.success(),
            out: text(output.stdout),
            err: text(output.stderr),
        };
        println!("$ {line}\n{}{}", message.out, message.err);
        message
    }
}

/// The checksum and length of each file, with its name.
pub(super) fn files(dir: &Path) -> BTreeSet<(String, String)> {
    let mut find = Command::new("find");
    find.args([".", "-type", "f", "-exec", "cksum", "{}", "+"]).current_dir(dir);
    let output = tools::run(&mut find, TIMEOUT);
    assert!(output.status.success(), "{output:?}");

    let text = String::from_utf8(output.stdout).expect("text");
    let lines = text.lines().map(|line| line.rsplit_once(' ').expect("a name"));
    lines.map(|(checksum, name)| (checksum.to_owned(), name.to_owned())).collect()
}

/// Runs `corelane inspect -o json`.
#[track_caller]
pub(super) fn inspect(dir: &Path) -> Value {
    let before = files(dir);
    let report = inspect_as(dir, "json");

    assert_eq!(files(dir), before, "inspect changes nothing");
    serde_json::from_str(&report).expect("JSON")
}

#[track_caller]
fn inspect_as(dir: &Path, format: &str) -> String {
    let mut command = Command::new(binary());
    let output = tools::run(command.arg("inspect").arg(dir).args(["-o", format]), TIMEOUT);

    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).expect("text")
}
