//! Shared support for the black-box tests: nodes on free ports, reference servers, small clients
//! and the file format of recorded requests and replies.
//!
//! These helpers observe a node only from outside. Every wait has a timeout, and every process is
//! stopped through its own handle.

#![allow(missing_docs, clippy::new_without_default)] // test helpers
#![forbid(unsafe_code)]

pub mod certificates;
pub mod client;
pub mod cluster_client;
pub mod collections;
pub mod commands;
pub mod control_api;
pub mod conversation;
pub mod curl;
pub mod daemon;
pub mod dns_server;
pub mod fastcgi_server;
pub mod format;
pub mod hanging_sync;
pub mod held_file;
pub mod held_port;
pub mod http;
pub mod http_client;
pub mod http_load;
pub mod http_node;
pub mod http_peers;
pub mod http_server;
pub mod kubernetes;
pub mod light_worker;
pub mod machines;
pub mod memory_group;
pub mod node;
pub mod pebble;
pub mod peer;
pub mod peer_cluster;
pub mod proxy_script;
pub mod rejection;
pub mod resp;
pub mod script_load;
pub mod scripts;
pub mod seccomp;
pub mod sidecar;
pub mod small_disk;
pub mod stall;
pub mod strict_http_reader;
pub mod tcp_server;
pub mod threads;
pub mod tier;
pub mod tools;
pub mod upgrade;

pub use base::rng;
pub use client::Client;
pub use node::{Node, Options};
pub use resp::Value;

use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use rustix::net::{AddressFamily, SocketType};

/// The I/O drivers of the black-box tests.
pub const DRIVERS: [&str; 2] = ["uring", "epoll"];

/// Generates `mod NAME { uring, epoll }` for each given function that is about sockets. CI runs
/// both tests. A tier mark, such as `#[ignore = "ci: slow"]`, may precede a name.
#[macro_export]
macro_rules! on_each_driver {
    ($($(#[ignore = $mark:literal])? $name:ident),* $(,)?) => {$(
        $crate::driver_tests!($name, [$($mark)?], [$($mark,)? "ci: repeats with epoll"]);
    )*};
}

/// Like [`on_each_driver`], for functions to which the driver should not matter. Only `./test all`
/// repeats them with epoll.
#[macro_export]
macro_rules! on_any_driver {
    ($($(#[ignore = $mark:literal])? $name:ident),* $(,)?) => {$(
        $crate::driver_tests!($name, [$($mark)?], ["all: repeats with epoll"]);
    )*};
}

/// Generates the tests of one function. The test with epoll gets the first mark of its list.
#[doc(hidden)]
#[macro_export]
macro_rules! driver_tests {
    ($name:ident, [$($uring_mark:literal)?], [$epoll_mark:literal $(, $unused:literal)?]) => {
        mod $name {
            #[test]
            $(#[ignore = $uring_mark])?
            fn uring() {
                super::$name("uring");
            }
            #[test]
            #[ignore = $epoll_mark]
            fn epoll() {
                super::$name("epoll");
            }
        }
    };
}

/// Generates one test per I/O driver that runs `$body` in a private network namespace
/// ([`tools::alone`]), where fixed ports are free.
///
/// Each test re-executes the test binary in that namespace. There, `$body` runs as an ignored test
/// of the generated module `in_a_network_of_its_own`.
#[macro_export]
macro_rules! alone_on_each_driver {
    ($name:ident, $body:ident) => {
        fn $name(driver: &str) {
            $crate::tools::alone(module_path!(), driver);
        }

        mod in_a_network_of_its_own {
            #[test]
            #[ignore = "inner: another test runs it in a network of its own"]
            fn uring() {
                super::$body("uring");
            }
            #[test]
            #[ignore = "inner: another test runs it in a network of its own"]
            fn epoll() {
                super::$body("epoll");
            }
        }
    };
}

/// Factor applied to test timeouts. Tests state timeouts for an idle machine, and this allows for a
/// busy one.
pub const BUSY: u32 = 6;

/// Polls `done` until it returns `true`. Panics after [`BUSY`] times `limit`.
#[track_caller]
pub fn eventually(what: &str, limit: Duration, done: impl FnMut() -> bool) {
    assert!(comes_about(limit, done), "not within {:?}: {what}", limit * BUSY);
}

/// Polls `done` until it returns `true`. Returns `false` after [`BUSY`] times `limit`.
pub fn comes_about(limit: Duration, mut done: impl FnMut() -> bool) -> bool {
    let end = Instant::now() + limit * BUSY;
    while !done() {
        if Instant::now() >= end {
            return false;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    true
}

/// Returns the workspace root, found from the working directory. The path is not compiled in,
/// because another checkout may share the target directory.
pub fn root() -> PathBuf {
    let start = std::env::current_dir().expect("a working directory");
    let root = start.ancestors().find(|dir| dir.join("Cargo.lock").exists());
    root.expect("tests run inside the workspace").to_owned()
}

/// Connects to `to` from the local source address `address`.
pub fn connect_from(address: Ipv4Addr, to: SocketAddr) -> TcpStream {
    let socket =
        rustix::net::socket(AddressFamily::INET, SocketType::STREAM, None).expect("socket");
    rustix::net::bind(&socket, &SocketAddr::new(address.into(), 0)).expect("bind");
    rustix::net::connect(&socket, &to).expect("connect");
    TcpStream::from(socket)
}

/// Opens the `n`-th of very many connections. The source address varies, because the kernel's
/// search for a free port slows down as one address fills up.
pub fn connect_one_of_many(n: usize, to: SocketAddr) -> TcpStream {
    connect_from(Ipv4Addr::new(127, 0, 1, 1 + (n / 2_000) as u8), to)
}

/// Fails a test that cannot go on without root. In the first tier, it also fails for root.
#[track_caller]
pub fn needs_root() {
    tier::assert_not_basic("root");
    assert!(rustix::process::geteuid().is_root(), "this test needs root");
}

/// Prints a measurement to stderr, even if the test passes.
pub fn notify(line: &str) {
    // The test harness captures `println!` and shows it only on failure.
    let _ = writeln!(std::io::stderr(), "{line}");
}

/// Returns the given quantile, such as 0.99, of the measured times.
pub fn quantile(times: &mut [Duration], quantile: f64) -> Duration {
    assert!(!times.is_empty(), "nothing was measured");
    times.sort_unstable();
    let rank = (times.len() as f64 * quantile).ceil() as usize;
    times[rank.clamp(1, times.len()) - 1]
}

/// The `main` function of a benchmark program: runs the named benchmarks in `parts` that the
/// command line selects, or all of them, against `binary`.
pub fn run_benchmarks(binary: &str, parts: &[(&str, fn())]) {
    node::set_default_binary(binary);
    let args: Vec<String> = std::env::args().skip(1).collect();
    // `cargo test --benches` only checks that the benchmark builds.
    if !args.iter().any(|arg| arg == "--bench") {
        return;
    }
    let is_chosen = |name: &str| args.iter().any(|arg| arg == name) || args.len() == 1;
    parts.iter().filter(|(name, _)| is_chosen(name)).for_each(|(_, part)| part());
}
