//! Registration and removal of instances, expiry of tokens, and outages and CA rotation of the
//! control plane.

use std::time::Duration;

use rustix::process::Signal;
use support::commands::must;
use support::held_port::HeldPort;
use support::http_client::HttpClient;
use support::http_load::Load;
use support::http_node::Folder;
use support::http_server::{Upstream, site};
use support::sidecar::{LIMIT, Sidecar, instances, service_token};
use support::{eventually, http};

use super::{await_status, cluster, instance, try_get};
use crate::control::control_plane::{in_role, settled, start, status, token};
use crate::node::alerts::Scrape;

const PAUSE: Duration = Duration::from_millis(2);

#[test]
#[ignore = "ci: slow"]
fn a_rolling_restart_loses_no_request() {
    let dir = Folder::new();
    let node = cluster(&dir, "home", &[]);
    // A sidecar still dials the port of its stopped program, which no other test may get.
    let ports = [(); 4].map(|()| HeldPort::new());
    let mut instances_to_start = ports.iter().map(|port| {
        let program = Upstream::on(port.listen(), site);
        (program, Sidecar::start(&node, "api", &format!("--port 80:{}/http", port.addr.port())))
    });
    let mut running: Vec<_> = instances_to_start.by_ref().take(2).collect();
    let web = Sidecar::start(&node, "web", "--upstream 0=api");
    await_status(web.upstream("api"), "/bytes/1", 200);
    let load = Load::start(web.upstream("api"), 4, &["/bytes/100", "/slow/20/10"], PAUSE);
    for stops_program_first in [false, true] {
        running.extend(instances_to_start.next());
        eventually("the new instance gets requests", LIMIT, || running[2].0.requests() > 0);
        let (program, mut sidecar) = running.remove(0);
        let _kept = (!stops_program_first).then_some(program);
        load.wait_for(50);
        sidecar.signal(Signal::TERM);
        assert!(sidecar.wait().success());
        load.wait_for(50);
    }
    load.stop().expect_no_failures(200);
    eventually("two instances are left", LIMIT, || instances(&node, "api") == ["ready", "ready"]);
}

#[test]
#[ignore = "ci: slow"]
fn an_instance_follows_its_program_and_ends_with_its_lease() {
    let dir = Folder::new();
    let node = cluster(&dir, "home", &[]);
    let port = HeldPort::new();
    let api = Sidecar::spawn(
        &service_token(&node, "api"),
        &format!("--port 80:{}/http", port.addr.port()),
    );
    eventually("the instance is down", LIMIT, || instances(&node, "api") == ["down"]);
    assert_eq!(http::get(api.admin(), "/readyz").0, 503);
    let scrape = Scrape::parse(&http::get(api.admin(), "/metrics").2);
    scrape.assert_alerts(&dir, &["CorelaneSidecarNotReady"], &[]);
    let program = port.listen();
    eventually("the instance is ready", LIMIT, || instances(&node, "api") == ["ready"]);
    drop(program);
    eventually("the instance is down again", LIMIT, || instances(&node, "api") == ["down"]);
    let web = Sidecar::start(&node, "web", "--upstream 0=api");
    let call = || _ = try_get(web.upstream("api"), "/");
    api.signal(Signal::KILL);
    eventually("the lease ends", LIMIT, || {
        call();
        instances(&node, "api").is_empty()
    });
    eventually("calls to a service without instances are a problem", LIMIT, || {
        call();
        must(node.admin, &["status"]).contains("http_errors: Service api")
    });
}

#[test]
#[ignore = "ci: slow"]
fn wrong_expired_and_revoked_tokens_get_an_error() {
    let dir = Folder::new();
    let (node, other) = (cluster(&dir, "home", &[]), cluster(&dir, "other", &[]));
    let error = |token: &str| {
        let mut sidecar = Sidecar::spawn(token, "");
        assert!(!sidecar.wait().success());
        sidecar.output()
    };
    let short = must(node.admin, &["cluster", "token", "--service", "api", "--valid", "1s", "-q"]);
    let good = service_token(&node, "api");
    let address = good.split_once('@').expect("an address").1;
    let foreign = service_token(&other, "api");
    assert!(
        error(&format!("{}@{address}", foreign.split_once('@').expect("a token").0))
            .contains("invalid")
    );
    // "api" becomes "apj".
    assert!(error(&good.replace("2261706922", "2261706a22")).contains("invalid"));
    assert!(error(&token(&node)).contains("for a node"));
    assert!(
        error(&must(node.admin, &["cluster", "token", "--worker", "-q"])).contains("for a worker")
    );
    std::thread::sleep(Duration::from_secs(2));
    assert!(error(&short).contains("expired"));

    let (_program, mut running) = instance(&node, "api", "");
    must(node.admin, &["cluster", "revoke", "api"]);
    assert!(!running.wait().success() && running.output().contains("revoked"));
    assert!(error(&good).contains("revoked"));
    eventually("its instance is gone", LIMIT, || instances(&node, "api").is_empty());
    let _again = instance(&node, "api", "");
}

#[test]
#[ignore = "ci: slow"]
fn sidecars_outlive_their_node_and_the_whole_control_plane() {
    let dir = Folder::new();
    let first = cluster(&dir, "home", &[]);
    let (join, early_token) = (token(&first), service_token(&first, "web"));
    let [second, third] = ["b", "c"].map(|name| start(&dir, name, &["--join", &join]));
    settled(&first, 3);
    let old = instance(&first, "api", "");
    let web_token = service_token(&first, "web");
    let flags = format!("--upstream 0=api --data-dir {}", dir.path("web").display());
    let mut web = Sidecar::spawn(&web_token, &flags).ready();
    await_status(web.upstream("api"), "/head", 200);
    assert_eq!(status(&first)["nodes"].as_array().map(Vec::len), Some(3), "sidecars are no nodes");

    drop(first);
    eventually("another node leads", LIMIT, || {
        in_role(&status(&second), &["leader"]).iter().any(|leader| leader != "1")
    });
    let new = instance(&second, "api", "");
    eventually("the caller hears of a new instance", LIMIT, || {
        super::try_get(web.upstream("api"), "/head").is_some() && new.0.requests() > 0
    });

    // A token contains the nodes that existed at its creation, and accepts further addresses.
    let other = service_token(&second, "web");
    let early_token = format!("{early_token},{}", other.split_once('@').expect("an address").1);
    for token in [&web_token, &early_token] {
        let late = Sidecar::spawn(token, "--upstream 0=api").ready();
        await_status(late.upstream("api"), "/head", 200);
    }

    drop((second, third));
    assert_eq!(HttpClient::connect(web.upstream("api")).get("/head").status, 200);
    web.signal(Signal::TERM);
    assert!(web.wait().success());
    let web = Sidecar::spawn(&web_token, &flags).ready();
    await_status(web.upstream("api"), "/head", 200);
    drop(old);
}

#[test]
#[ignore = "ci: slow"]
fn the_ca_rotates_under_load() {
    let dir = Folder::new();
    let node = cluster(&dir, "home", &[]);
    let old_token = service_token(&node, "late");
    // The caller of a TCP port makes a handshake for each connection.
    let program = super::program();
    let api = Sidecar::start(&node, "api", &format!("--port {}", program.addr.port()));
    let web = Sidecar::start(&node, "web", "--upstream 0=api");
    await_status(web.upstream("api"), "/head", 200);
    let load = Load::start(web.upstream("api"), 2, &["/close/100"], 10 * PAUSE);
    must(node.admin, &["cluster", "rotate"]);
    eventually("the old CA is gone", 4 * LIMIT, || node.output().contains("no longer trusted"));
    load.wait_for(200);
    load.stop().expect_no_failures(200);
    assert!([&api, &web].iter().all(|it| it.output().contains("the certificate is renewed")));
    let late = Sidecar::spawn(&old_token, "--upstream 0=api").ready();
    await_status(late.upstream("api"), "/head", 200);
}
