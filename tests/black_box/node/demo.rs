//! `corelane demo`, and the web console in Chromium.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use support::http_node::Folder;
use support::node::binary;
use support::{eventually, http, root, tools};

const LIMIT: Duration = Duration::from_secs(60);

/// Serializes the demo tests, since each demo has ten busy processes.
static RUNNING: Mutex<()> = Mutex::new(());

/// A running demo. Its children die with it.
struct Demo {
    child: Child,
    /// The demo's `TMPDIR`.
    temporary: PathBuf,
    output: PathBuf,
    _folder: Folder,
    _running: MutexGuard<'static, ()>,
}

impl Demo {
    fn start() -> Self {
        let running = RUNNING.lock().unwrap_or_else(PoisonError::into_inner);
        let dir = Folder::new();
        let (temporary, output) = (dir.0.join("tmp"), dir.0.join("output"));
        fs::create_dir(&temporary).expect("create a directory");
        let file = File::create(&output).expect("create a file");
        let mut command = Command::new(binary());
        command.args(["demo", "--free-ports"]).env("TMPDIR", &temporary);
        command.stdout(file.try_clone().expect("a descriptor")).stderr(file);
        let child = command.spawn().expect("start the demo");
        let mut demo = Self { child, temporary, output, _folder: dir, _running: running };
        eventually("the demo is ready", LIMIT, || {
            let status = demo.child.try_wait().expect("the demo's status");
            assert_eq!(status, None, "{}", demo.output());
            demo.output().ends_with("\nready\n")
        });
        demo
    }

    fn output(&self) -> String {
        fs::read_to_string(&self.output).expect("read the output")
    }

    fn admin(&self) -> SocketAddr {
        let output = self.output();
        let rest = output.split_once("Console: http://").expect("a URL").1;
        rest.split_once("/ui/").expect("a URL").0.parse().expect("an address")
    }

    /// The number of running processes whose working directory is in the demo's directory.
    fn children(&self) -> usize {
        let temporary = self.temporary.canonicalize().expect("the directory exists");
        let processes = fs::read_dir("/proc").expect("read /proc").flatten();
        let directories = processes.filter_map(|it| fs::read_link(it.path().join("cwd")).ok());
        directories.filter(|directory| directory.starts_with(&temporary)).count()
    }
}

impl Drop for Demo {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
#[ignore = "ci: slow"]
fn the_demo_serves_pages_of_its_lists_and_removes_everything() {
    let mut demo = Demo::start();
    assert_eq!(demo.children(), 9, "three nodes and six sidecars");
    let admin = demo.admin();
    for (path, pointer, expected) in [
        ("routes?q=CATALOG", "/total", Value::from(1)),
        ("routes?offset=2&limit=1", "/total", 3.into()),
        ("jobs/search?offset=1&limit=1", "/jobs/0/name", "export-orders".into()),
        ("jobs/search?names=none,sync-rates", "/total", 1.into()),
        ("jobs/graph?job=build-report", "/steps/2/dependsOn/1", "update-search".into()),
        ("documents/search?kind=service&offset=4", "/items/0/name", "storefront".into()),
        ("documents/search?q=default/pay", "/kinds/AccessPolicy", 1.into()),
        ("revisions/diff?revision=1", "/truncated", false.into()),
        ("user", "/role", Value::Null),
    ] {
        eventually(path, LIMIT, || {
            let (_, _, body) = http::get(admin, &format!("/api/v1/{path}"));
            serde_json::from_str::<Value>(&body)
                .is_ok_and(|it| it.pointer(pointer) == Some(&expected))
        });
    }
    for (path, expected) in [
        ("/", 307),
        ("/ui/jobs/team/backup", 200),
        ("/ui/assets/missing.js", 404),
        ("/api/v1/routes?limit=many", 400),
        ("/api/v1/jobs/graph", 400),
        ("/api/v1/revisions/diff?revision=999", 404),
    ] {
        assert_eq!(http::get(admin, path).0, expected, "{path}");
    }

    kill_process(Pid::from_child(&demo.child), Signal::INT).expect("send a signal");
    eventually("the demo has ended", LIMIT, || matches!(demo.child.try_wait(), Ok(Some(_))));
    assert!(demo.child.wait().expect("its status").success(), "{}", demo.output());
    assert_eq!(demo.children(), 0);
    assert_eq!(fs::read_dir(&demo.temporary).expect("read the directory").count(), 0);
}

/// Drives the web console in Chromium. The browser script ends with `kill -9` of the demo.
#[test]
#[ignore = "ci: slow"]
fn the_console_in_a_browser() {
    let demo = Demo::start();
    let mut script = Command::new("node");
    script.arg(root().join("controlplane/console/tests/browser.js"));
    script.arg(demo.child.id().to_string()).arg(demo.output());
    let output = tools::must(&mut script, 6 * LIMIT);
    assert!(output.ends_with("passed: reportsAnUnreachableNode\n"), "{output}");
    eventually("the children have died with the demo", LIMIT, || demo.children() == 0);
}
