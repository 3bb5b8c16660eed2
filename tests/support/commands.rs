//! Commands of the binary against a node that runs.

use std::io::Write;
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::time::Duration;

use super::eventually;
use super::node::binary;

/// How long a cluster may take to have a leader again.
const ELECTIONS: Duration = Duration::from_secs(20);

/// What a command has written, and whether it has succeeded.
#[derive(Debug)]
pub struct Said {
    pub good: bool,
    pub out: String,
    pub err: String,
}

/// Runs `corelane ARGS --server ADMIN`, with this on its standard input.
#[track_caller]
pub fn run_with(admin: SocketAddr, args: &[&str], input: &str) -> Said {
    let mut command = Command::new(binary());
    command.args(args).args(["--server", &admin.to_string()]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("run a command");
    let mut stdin = child.stdin.take().expect("its input");
    // One that refuses its flags reads nothing.
    let _ = stdin.write_all(input.as_bytes());
    drop(stdin);
    let output = child.wait_with_output().expect("its end");
    let text = |bytes| String::from_utf8(bytes).expect("text");
    Said { good: output.status.success(), out: text(output.stdout), err: text(output.stderr) }
}

/// The same to a good end; what it has written.
#[track_caller]
pub fn must(admin: SocketAddr, args: &[&str]) -> String {
    let said = run_with(admin, args, "");
    assert!(said.good && said.err.is_empty(), "{args:?}: {}{}", said.out, said.err);
    said.out
}

/// The same to a bad end; its complaint.
#[track_caller]
pub fn refused(admin: SocketAddr, args: &[&str]) -> String {
    let said = run_with(admin, args, "");
    assert!(!said.good && said.out.is_empty(), "{args:?}: {}{}", said.out, said.err);
    said.err
}

/// Applies a text; what the command has written.
#[track_caller]
pub fn apply(admin: SocketAddr, text: &str) -> String {
    let said = run_with(admin, &["apply", "-f", "-"], text);
    assert!(said.good, "{}{}", said.out, said.err);
    said.out
}

/// Like [`must`] for a command that may be repeated, in a cluster. On a busy machine an election can
/// make it fail or warn at any time.
#[track_caller]
pub fn must_soon(admin: SocketAddr, args: &[&str]) -> String {
    repeat_until(admin, args, "", |said| said.good && said.err.is_empty())
}

/// Like [`apply`], through elections. A repeated change makes no second revision.
#[track_caller]
pub fn apply_soon(admin: SocketAddr, text: &str) {
    repeat_until(admin, &["apply", "-f", "-"], text, |said| said.good);
}

#[track_caller]
fn repeat_until(
    admin: SocketAddr,
    args: &[&str],
    input: &str,
    is_done: fn(&Said) -> bool,
) -> String {
    let mut done = None;
    eventually(&format!("{args:?} succeeds"), ELECTIONS, || {
        let said = run_with(admin, args, input);
        if is_done(&said) {
            done = Some(said.out);
        } else {
            println!("{args:?}: {}", said.err);
        }
        done.is_some()
    });
    done.expect("its output")
}
