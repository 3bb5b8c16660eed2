//! The main features with only the system calls of the oldest supported kernel.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;
use std::time::Duration;

use rustix::io::Errno;
use support::certificates::Authority;
use support::commands::{apply_soon, must, run_with};
use support::http_client::{HttpClient, content};
use support::http_node::{Folder, proxy};
use support::seccomp::{on_oldest_kernel, refusing};
use support::upgrade::Installation;
use support::{Node, Options, Value, eventually, threads, tools};

use crate::proxy::tls::port;

const LIMIT: Duration = Duration::from_secs(20);

/// Generates `mod NAME { enosys, eperm }` for each given function.
macro_rules! with_each_error {
    ($($(#[$mark:meta])? $name:ident),* $(,)?) => {$(
        mod $name {
            #[test]
            $(#[$mark])?
            fn enosys() {
                super::on_oldest_kernel(super::Errno::NOSYS, super::$name);
            }
            #[test]
            $(#[$mark])?
            fn eperm() {
                super::on_oldest_kernel(super::Errno::PERM, super::$name);
            }
        }
    )*};
}

with_each_error!(
    a_long_ttl,
    #[ignore = "ci: slow"]
    restarts_and_upgrades,
    #[ignore = "ci: slow"]
    a_site,
    #[ignore = "ci: slow"]
    a_job,
);

fn stored_in(dir: &Folder) -> Options {
    Options::default().arg("--data-dir").arg(dir.path("data").display().to_string())
}

/// The timeout in milliseconds of the `epoll_pwait` in which a thread sleeps.
fn epoll_timeout_ms(pid: u32, thread: u32) -> Option<i32> {
    let call = fs::read_to_string(format!("/proc/{pid}/task/{thread}/syscall")).expect("it runs");
    let timeout = call.split(' ').nth(4)?.strip_prefix("0x")?;
    u64::from_str_radix(timeout, 16).ok().map(|timeout| timeout as i32)
}

fn a_long_ttl() {
    let node = Node::start_with(Options::default().arg("--shards").arg("1"));
    assert_eq!(node.driver, "epoll");
    assert_eq!(node.client().call("SET session 1 EX 31536000").text(), "OK");
    let shard = threads::find(node.pid(), "shard-0");
    eventually("the shard sleeps for the key's TTL", LIMIT, || {
        epoll_timeout_ms(node.pid(), shard) == Some(86_400_000)
    });
    assert_eq!(node.client().call("GET session").text(), "1");
}

fn restarts_and_upgrades() {
    let (dir, installation) = (Folder::new(), Installation::new());
    let options = installation.options(stored_in(&dir).arg("--durability").arg("always"));
    let node = Node::start_with(options.clone());
    for command in ["SET snapshot 1 EX 31536000", "SAVE", "SET journal 2"] {
        assert_eq!(node.client().call(command).text(), "OK");
    }
    drop(node);
    let mut node = Node::start_with(options);
    must(node.admin, &["upgrade"]);
    assert!(node.wait(LIMIT).success());
    let values = ["GET snapshot", "GET journal"].map(|get| node.client().call(get).text());
    assert_eq!(values, ["1", "2"]);
}

fn a_site() {
    let (dir, authority, large) = (Folder::new(), Authority::new(), content("large", 300_000));
    fs::create_dir_all(dir.path("site/docs")).expect("mkdir");
    fs::write(dir.path("site/large"), &large).expect("write");
    dir.write("site/docs/index.html", "docs");
    symlink(dir.write("secret", "secret"), dir.path("site/absolute")).expect("link");
    symlink("../..", dir.path("site/docs/out")).expect("link");
    symlink("../large", dir.path("site/docs/inside")).expect("link");
    let options = Options::default().arg(format!("--proxy=file://{}", dir.path("site").display()));
    let options = options.arg("--https=127.0.0.1:0").arg("--resp-tls=127.0.0.1:0");
    let flags = authority.issue("node", "localhost").flags();
    let site = Node::start_with(flags.into_iter().fold(options, Options::arg));
    let mut curl = Command::new("curl");
    curl.args(["-fsS", "--cacert"]).arg(authority.file());
    curl.arg(format!("https://localhost:{}/docs/", port(&site, "https")));
    assert_eq!(tools::must(&mut curl, LIMIT), "docs");

    let front = proxy("epoll", &[site.http[0]]);
    let mut client = HttpClient::connect(front.http[0]);
    assert!(client.get("/docs/inside").body == large);
    for path in ["/absolute", "/docs/out/secret", "/docs/out/site/large", "/large/", "/missing"] {
        assert_eq!(client.get(path).status, 404, "{path}");
    }
}

fn a_job() {
    let dir = Folder::new();
    let node = Node::start_with(stored_in(&dir).arg("--worker"));
    let pid_file = dir.path("pid").display().to_string();
    // The daemon leaves the process group, so it has to be found and killed by its ID.
    let script = format!("setsid sh -c 'echo $$ > {pid_file}; exec sleep 600' & sleep 600");
    let job = serde_json::json!({
        "apiVersion": "corelane.dev/v1", "kind": "ScheduledJob", "metadata": {"name": "daemon"},
        "spec": {"schedule": "@yearly", "command": {"argv": ["sh", "-c", script]}},
    });
    apply_soon(node.admin, &job.to_string());
    eventually("the worker has registered", LIMIT, || {
        run_with(node.admin, &["job", "run", "daemon"], "").good
    });
    let mut pid = String::new();
    eventually("the daemon runs", LIMIT, || {
        pid = fs::read_to_string(&pid_file).unwrap_or_default();
        pid.ends_with('\n')
    });
    must(node.admin, &["job", "cancel", "1"]);
    eventually("the run ends", LIMIT, || must(node.admin, &["job", "runs"]).contains("Cancelled"));
    eventually("the daemon is killed", LIMIT, || {
        fs::read(format!("/proc/{}/cmdline", pid.trim())).unwrap_or_default().is_empty()
    });
}

/// Linux 5.1 to 5.5 can set up a ring but not probe it, and a sandbox may forbid any one call.
#[test]
fn a_part_of_io_uring_is_not_used() {
    const ENTER: i64 = 426;
    const REGISTER: i64 = 427;
    let dir = Folder::new();
    for (count, call, errno) in [(1, ENTER, Errno::PERM), (2, REGISTER, Errno::INVAL)] {
        let mut node = refusing(&[call], errno, || Node::start_with(stored_in(&dir)));
        assert_eq!(node.driver, "epoll");
        assert_eq!(node.client().call("INCR starts"), Value::Int(count));
        assert_eq!(node.client().call("SAVE").text(), "OK");
        assert!(node.try_wait().is_none());
    }
}
