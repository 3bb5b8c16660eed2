//! Driver selection: automatic, forced by a flag, and with io_uring unavailable.

use support::{Node, Options};

/// An unprivileged user and group: Debian's `nobody`.
const NOBODY: u32 = 65_534;

/// Asserts that the node falls back to epoll, logs the reason in one line, and works.
#[track_caller]
fn falls_back(options: Options, because: &[&str]) {
    let node = Node::start_with(options);
    assert_eq!(node.driver, "epoll");
    explains_epoll(&node, because);
}

#[track_caller]
fn explains_epoll(node: &Node, because: &[&str]) {
    let output = node.output();
    let listens = output.lines().find(|line| line.starts_with("resp listening on "));
    let line = listens.expect("the line was there").to_lowercase();
    assert!(line.contains("(driver epoll"), "it says what runs: {line}");
    assert!(because.iter().any(|word| line.contains(word)), "and why, one of {because:?}: {line}");
    assert!(!output.contains("panicked"), "{output}");
    let mut client = node.client();
    assert_eq!(client.call("SET k v").text(), "OK");
    assert_eq!(client.call("GET k").text(), "v");
}

#[test]
fn io_uring_is_chosen_when_available() {
    let is_required = std::env::var_os("CORELANE_REQUIRE_URING").is_some();
    let is_available = is_required || Node::try_start(Options::driver("uring")).is_ok();

    let node = Node::start_with(Options::default());
    assert_eq!(node.driver, if is_available { "uring" } else { "epoll" });
}

#[test]
fn io_uring_forbidden() {
    falls_back(Options { forbid_uring: true, ..Options::default() }, &["forbid", "seccomp"]);
}

/// Checks that the node works for a non-root user with `RLIMIT_MEMLOCK` set to 0, whether or not
/// the kernel then allows io_uring (Linux 6.14 does not, and 7.3 does).
#[test]
#[ignore = "ci: needs root"]
fn no_locked_memory() {
    let options =
        Options { ulimit: Some("-l 0".to_owned()), user: Some(NOBODY), ..Options::default() };
    let node = Node::start_with(options);
    if node.driver == "epoll" {
        explains_epoll(&node, &["locked memory"]);
    }
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", node.pid())).expect("limits");
    let locked = limits.lines().find(|line| line.starts_with("Max locked memory"));
    let words: Vec<_> = locked.expect("the limit").split_whitespace().collect();
    assert_eq!(words[3..5], ["0", "0"], "nothing may be locked");
    let mut client = node.client();
    let big = "v".repeat(4 << 20);
    assert_eq!(client.command(&["SET", "big", &big]).text(), "OK");
    assert_eq!(client.call("GET big").text(), big);
}

#[test]
fn io_uring_forbidden_and_no_locked_memory() {
    let ulimit = Some("-l 0".to_owned());
    falls_back(
        Options { forbid_uring: true, ulimit, ..Options::default() },
        &["forbid", "seccomp", "locked"],
    );
}

/// An explicitly requested driver that is unavailable is an error, with no fallback.
#[test]
fn explicit_io_uring_does_not_fall_back() {
    let options = Options { forbid_uring: true, ..Options::driver("uring") };
    let Err(message) = Node::try_start(options) else { panic!("it must not start") };
    assert!(message.contains("io_uring"), "{message}");
    assert!(message.contains("--driver"), "it says what to do: {message}");
    assert!(!message.contains("panicked"), "{message}");
}
