//! `corelane upgrade` of sidecars.

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use support::commands::{must, refused, run_with};
use support::http_load::Load;
use support::http_node::Folder;
use support::http_server::Upstream;
use support::sidecar::{LIMIT, Sidecar, instances, service_token};
use support::upgrade::Installation;
use support::{Node, eventually, http};

use super::quotas::{admitted, quota};
use super::{
    apply_policy, await_status, cluster, echo_tunnel, echoes, instance, open_tunnel, program,
};

/// The process that serves after an upgrade. It is killed on drop.
pub(super) struct Successor(Pid);

impl Successor {
    #[track_caller]
    fn of(sidecar: &Sidecar) -> Self {
        let process: serde_json::Value =
            serde_json::from_str(&http::get(sidecar.admin(), "/api/v1/process").2).expect("JSON");
        let pid = process["pid"].as_i64().and_then(|pid| Pid::from_raw(pid as i32));
        Self(pid.expect("a process ID"))
    }

    /// Whether the process is gone or a zombie. It is no child of the test.
    fn has_ended(&self) -> bool {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.0.as_raw_nonzero()));
        stat.ok().is_none_or(|stat| stat.contains(") Z "))
    }
}

impl Drop for Successor {
    fn drop(&mut self) {
        let _ = kill_process(self.0, Signal::KILL);
    }
}

#[track_caller]
pub(super) fn upgrade(admin: SocketAddr) -> Successor {
    let output = must(admin, &["upgrade", "--keep-streams", "1h"]);
    let pid = output.split_whitespace().nth(2).and_then(|pid| Pid::from_raw(pid.parse().ok()?));
    Successor(pid.expect("a process ID"))
}

fn start_installed(installation: &Installation, node: &Node, flags: &str) -> Sidecar {
    let command = Command::new(installation.program());
    Sidecar::spawn_by(command, &service_token(node, "api"), flags).ready()
}

#[test]
#[ignore = "ci: slow"]
fn upgrades_of_both_sidecars_lose_no_request_and_no_stream() {
    let dir = Folder::new();
    let node = cluster(&dir, "home", &[]);
    let program = Upstream::with(([127, 0, 0, 1], 0).into(), echo_tunnel);
    let flags = format!("--port 80:{}/http --drain-timeout 1m", program.addr.port());
    let mut api = Sidecar::start(&node, "api", &flags);
    let mut web = Sidecar::start(&node, "web", "--upstream 0=api --drain-timeout 1m");
    let mut tunnel = open_tunnel(web.upstream("api"));

    let paths = ["/bytes/100", "/close/100"];
    let load = Load::start(web.upstream("api"), 2, &paths, Duration::from_millis(10));
    load.wait_for(10);
    let successors = [upgrade(api.admin()), upgrade(web.admin())];
    load.wait_for(20);
    load.stop().expect_no_failures(30);

    assert!(echoes(&mut tunnel));
    drop(tunnel);
    assert!(api.wait().success() && web.wait().success());

    await_status(web.upstream("api"), "/bytes/1", 200);
    assert_eq!(instances(&node, "api"), ["ready"]);
    drop(successors);
}

#[test]
#[ignore = "ci: slow"]
fn an_upgrade_keeps_quotas_and_needs_no_node() {
    let dir = Folder::new();
    let node = cluster(&dir, "home", &[]);
    let (_program, mut api) = instance(&node, "api", "");
    let web = Sidecar::start(&node, "web", "--upstream 0=api");
    apply_policy(&node, &api, "RateLimitPolicy", &quota("node"));
    assert_eq!(admitted(web.upstream("api"), 3), 3);

    drop(node);
    let _successor = upgrade(api.admin());
    assert!(api.wait().success());
    assert_eq!(admitted(web.upstream("api"), 5), 2);
}

#[test]
#[ignore = "ci: slow"]
fn unreported_usage_outlasts_an_upgrade_and_a_restart() {
    let dir = Folder::new();
    let node = cluster(&dir, "home", &[]);
    let program = program();
    let token = service_token(&node, "api");
    let data_dir = dir.path("api");
    let flags = format!("--port 80:{}/http --data-dir {}", program.addr.port(), data_dir.display());
    let mut api = Sidecar::spawn(&token, &flags).ready();
    let web = Sidecar::start(&node, "web", "--upstream 0=api");
    await_status(web.upstream("api"), "/bytes/1", 200);
    apply_policy(&node, &api, "RateLimitPolicy", &quota("cluster"));

    node.signal(Signal::STOP);
    assert_eq!(admitted(web.upstream("api"), 6), 5);

    let successor = upgrade(api.admin());
    assert!(api.wait().success());
    kill_process(successor.0, Signal::TERM).expect("it runs");
    eventually("the new process ends", 4 * LIMIT, || successor.has_ended());

    let _api = Sidecar::spawn(&token, &flags);
    node.signal(Signal::CONT);
    eventually("the node has the usage", 4 * LIMIT, || {
        run_with(node.admin, &["limit", "get", "quota"], "").out.contains("0 of 5 left")
    });
    eventually("it is not reported again", LIMIT, || !data_dir.join("unreported").exists());
}

#[test]
#[ignore = "ci: slow"]
fn a_broken_binary_leaves_the_sidecar_serving() {
    let dir = Folder::new();
    let node = cluster(&dir, "home", &[]);
    let installation = Installation::new();
    let program = program();
    let flags = format!("--port 80:{}/http", program.addr.port());
    let mut api = start_installed(&installation, &node, &flags);
    let web = Sidecar::start(&node, "web", "--upstream 0=api");

    installation.install_script("exit 7");
    assert!(refused(api.admin(), &["upgrade"]).contains("the sidecar runs unchanged"));

    // This one passes the check, and fails when it is started again.
    installation
        .install_script("[ -e \"$0.ran\" ] && exit 7; touch \"$0.ran\"; exec \"$REAL\" \"$@\"");
    assert!(refused(api.admin(), &["upgrade"]).contains("the previous binary serves again"));
    assert!(api.wait().success());

    let _successor = Successor::of(&api);
    await_status(web.upstream("api"), "/bytes/1", 200);
}

#[test]
#[ignore = "ci: slow"]
fn a_sidecar_applies_changes_while_the_new_process_hangs() {
    let dir = Folder::new();
    let node = cluster(&dir, "home", &[]);
    let (_program, mut api) = instance(&node, "api", "--upstream 0=api");

    // The new process waits for its first health check, which gets no response.
    apply_policy(&node, &api, "TrafficPolicy", "healthCheck: {path: /hold, timeout: 1h}");
    api.signal(Signal::USR2);
    eventually("it has started", LIMIT, || api.output().matches("sidecar of api").count() == 2);

    apply_policy(&node, &api, "AccessPolicy", "rules: []");
    await_status(api.upstream("api"), "/bytes/1", 403);

    api.signal(Signal::TERM);
    assert!(api.wait().success());
}
