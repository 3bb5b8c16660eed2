//! Runs CLI commands against a running node.

use std::io::Write;
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::time::Duration;

use super::eventually;
use super::node::binary;

/// Maximum time for a cluster to elect a leader.
const ELECTIONS: Duration = Duration::from_secs(20);

/// Output and exit status of a CLI command.
#[derive(Debug)]
pub struct Message {
    pub good: bool,
    pub out: String,
    pub err: String,
}

/// Runs `corelane ARGS --server ADMIN` with `input` on stdin.
#[track_caller]
pub fn run_with(admin: SocketAddr, args: &[&str], input: &str) -> Message {
    let mut command = Command::new(binary());
    command.args(args).args(["--server", &admin.to_string()]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("run a command");
    let mut stdin = child.stdin.take().expect("its input");
    // A command that rejects its flags exits without reading stdin.
    let _ = stdin.write_all(input.as_bytes());
    drop(stdin);
    let output = child.wait_with_output().expect("its end");
    let text = |bytes| String::from_utf8(bytes).expect("text");
    Message { good: output.status.success(), out: text(output.stdout), err: text(output.stderr) }
}

/// Runs a CLI command that must succeed without warnings, and returns its stdout.
#[track_caller]
pub fn must(admin: SocketAddr, args: &[&str]) -> String {
    let output = run_with(admin, args, "");
    assert!(output.good && output.err.is_empty(), "{args:?}: {}{}", output.out, output.err);
    output.out
}

/// Runs a CLI command that must fail, and returns its stderr.
#[track_caller]
pub fn refused(admin: SocketAddr, args: &[&str]) -> String {
    let output = run_with(admin, args, "");
    assert!(!output.good && output.out.is_empty(), "{args:?}: {}{}", output.out, output.err);
    output.err
}

/// Runs `corelane apply` on the documents in `text` and returns its stdout.
#[track_caller]
pub fn apply(admin: SocketAddr, text: &str) -> String {
    let output = run_with(admin, &["apply", "-f", "-"], text);
    assert!(output.good, "{}{}", output.out, output.err);
    output.out
}

/// Runs a CLI command with retries until it succeeds, and returns its stdout. The command must be
/// idempotent. On a busy machine, a leader election can make any command fail or warn.
#[track_caller]
pub fn must_soon(admin: SocketAddr, args: &[&str]) -> String {
    repeat_until(admin, args, "", |output| output.good && output.err.is_empty())
}

/// Runs `corelane apply` on `text`, retrying during leader elections. Retries are safe, since
/// applying the same documents again creates no new revision.
#[track_caller]
pub fn apply_soon(admin: SocketAddr, text: &str) {
    repeat_until(admin, &["apply", "-f", "-"], text, |output| output.good);
}

#[track_caller]
fn repeat_until(
    admin: SocketAddr,
    args: &[&str],
    input: &str,
    is_done: fn(&Message) -> bool,
) -> String {
    let mut done = None;
    eventually(&format!("{args:?} succeeds"), ELECTIONS, || {
        let output = run_with(admin, args, input);
        if is_done(&output) {
            done = Some(output.out);
        } else {
            println!("{args:?}: {}", output.err);
        }
        done.is_some()
    });
    done.expect("its output")
}
