//! The cluster's identity in both recoveries, and the life cycle of tokens.

use support::commands::{apply, must, must_soon, run_with};
use support::held_port::HeldPort;
use support::http_node::Folder;
use support::sidecar::{LIMIT, Sidecar, instances, service_token};
use support::{Node, Options, eventually};

use super::{await_status, instance};
use crate::control::control_plane::{start, token};

/// Starts a node whose peer port has the number of `port`, so that sidecars find its successor.
fn start_at(dir: &Folder, name: &str, port: &HeldPort) -> Node {
    let options = Options::default().arg("--data-dir").arg(dir.path(name).display().to_string());
    Node::start_with(options.arg("--peer").arg(format!("127.0.0.40:{}", port.addr.port())))
}

fn policy(action: &str, identity: &str) -> String {
    format!(
        "apiVersion: corelane.dev/v1\nkind: AccessPolicy\nmetadata: {{name: api}}\nspec: {{targetRefs: \
         [{{kind: Service, name: api}}], defaultAction: Allow, rules: [{{action: {action}, \
         identities: ['{identity}']}}]}}\n"
    )
}

fn authorities(node: &Node) -> String {
    support::http::get(node.admin, "/api/v1/certificates/authorities").2
}

#[track_caller]
fn assert_rejected(token: &str, reason: &str) {
    let mut sidecar = Sidecar::spawn(token, "");
    assert!(!sidecar.wait().success());
    assert!(sidecar.output().contains(reason), "{}", sidecar.output());
}

#[test]
#[ignore = "ci: slow"]
fn sidecars_and_their_policies_survive_both_recoveries() {
    let dir = Folder::new();
    let port = HeldPort::new();
    let lost = start_at(&dir, "lost", &port);
    must(lost.admin, &["cluster", "token", "--worker", "--trust-domain", "shop.test"]);
    let _api = instance(&lost, "api", "");
    let web = Sidecar::start(&lost, "web", "--upstream 0=api");
    let revoked = service_token(&lost, "old");
    must(lost.admin, &["cluster", "revoke", "old"]);

    let web_identity = "spiffe://shop.test/ns/default/sa/web";
    apply(lost.admin, &policy("Deny", web_identity));
    let backup = dir.path("backup").display().to_string();
    assert!(must(lost.admin, &["cluster", "backup", &backup]).contains("holds secrets"));

    // The sidecars learn a revision that the backup lacks.
    apply(lost.admin, &policy("Allow", web_identity));
    await_status(web.upstream("api"), "/head", 200);
    let former_authorities = authorities(&lost);
    let former_join = token(&lost);
    drop(lost);

    let restored = start_at(&dir, "restored", &port);
    must(restored.admin, &["cluster", "restore", &backup]);
    await_status(web.upstream("api"), "/head", 403);
    assert_eq!(authorities(&restored), former_authorities);
    assert_rejected(&revoked, "revoked");

    let data = dir.path("former").display().to_string();
    let former = Options::default().arg("--data-dir").arg(data).arg("--join").arg(former_join);
    let reason = Node::try_start(former).map(drop).expect_err("the token is of the lost cluster");
    assert!(reason.contains("not of this cluster"), "{reason}");
    drop(restored);

    let data = dir.path("restored").display().to_string();
    let mut leave = std::process::Command::new(support::node::binary());
    let left = leave.args(["cluster", "leave", &data, "--keep-configuration"]).output();
    assert!(left.expect("run").status.success());

    let survivor = start_at(&dir, "restored", &port);
    token(&survivor);
    assert_eq!(authorities(&survivor), former_authorities);
    let new_web = Sidecar::start(&survivor, "web", "--upstream 0=api");
    await_status(new_web.upstream("api"), "/head", 403);
    apply(survivor.admin, &policy("Allow", web_identity));
    await_status(new_web.upstream("api"), "/head", 200);
}

#[test]
#[ignore = "ci: slow"]
fn only_a_cluster_without_tokens_takes_over_an_identity() {
    let dir = Folder::new();
    let lost = start(&dir, "lost", &["--trust-domain", "shop.test"]);
    service_token(&lost, "api");
    let member = start(&dir, "member", &["--join", &token(&lost)]);
    eventually("the member knows the token", LIMIT, || {
        must(member.admin, &["audit"]).contains("cluster join")
    });

    // The member has no vote, so it must fetch the key of the CA. A warning would go to stderr.
    let backup = dir.path("backup").display().to_string();
    must_soon(member.admin, &["cluster", "backup", &backup]);

    let used = start(&dir, "used", &[]);
    service_token(&used, "api");
    let output = run_with(used.admin, &["cluster", "restore", &backup], "");
    assert!(output.good && output.err.contains("spiffe://shop.test match none"), "{output:?}");
    assert_ne!(authorities(&used), authorities(&lost));

    let unused = start(&dir, "unused", &[]);
    let joined = start(&dir, "joined", &["--join", &token(&unused)]);
    must(unused.admin, &["cluster", "restore", "--new-identity", &backup]);
    assert_ne!(authorities(&unused), authorities(&lost));

    eventually("a member without a vote restores the identity", LIMIT, || {
        run_with(joined.admin, &["cluster", "restore", &backup], "").good
    });
    assert_eq!(authorities(&unused), authorities(&lost));
    let _api = instance(&unused, "api", "");
    assert_eq!(instances(&unused, "api"), ["ready"]);
}

#[test]
#[ignore = "ci: slow"]
fn one_token_of_a_service_is_revoked_by_its_id() {
    let dir = Folder::new();
    let node = start(&dir, "a", &[]);
    let (_program, mut first) = instance(&node, "api", "");
    let listed = must(node.admin, &["cluster", "tokens"]);
    let id = listed.lines().nth(1).and_then(|row| row.split(' ').next()).expect("a token");
    let _second = instance(&node, "api", "");

    let short = must(node.admin, &["cluster", "token", "--service", "web", "--valid", "1d", "-q"]);
    let _web = Sidecar::spawn(short.trim(), "").ready();
    eventually("a token that expires soon is a problem", LIMIT, || {
        must(node.admin, &["status"]).contains("credential_expiring: Token of web")
    });

    must(node.admin, &["cluster", "revoke", "--id", id]);

    assert!(!first.wait().success() && first.output().contains("revoked"));
    eventually("the other instance stays", LIMIT, || instances(&node, "api") == ["ready"]);
    let listed = must(node.admin, &["cluster", "tokens"]);
    assert!(listed.contains(" revoked\n") && listed.contains(" valid\n"), "{listed}");
    assert!(!run_with(node.admin, &["cluster", "revoke", "--id", "none"], "").good);
}

#[test]
#[ignore = "ci: slow"]
fn connected_members_outlast_a_new_token_key() {
    let dir = Folder::new();
    let node = start(&dir, "home", &[]);
    let _api = instance(&node, "api", "");
    let old_token = service_token(&node, "web");
    let web = Sidecar::spawn(&old_token, "--upstream 0=api").ready();
    let linked = start(&dir, "linked", &[]);
    service_token(&linked, "web");
    apply(linked.admin, &must(node.admin, &["cluster", "export", "home"]));

    must(node.admin, &["cluster", "rotate", "--token-key"]);
    eventually("the linked cluster stores its new token", LIMIT, || {
        must(linked.admin, &["audit"]).contains("replace the token")
    });
    eventually("the old key is gone", 6 * LIMIT, || node.output().contains("no longer trusted"));

    assert_rejected(&old_token, "invalid");
    assert!(web.output().contains("has replaced its token key"), "{}", web.output());
    eventually("status names the token", LIMIT, || {
        run_with(node.admin, &["status"], "").out.contains("credential_expiring: Token of web")
    });

    await_status(web.upstream("api"), "/head", 200);
    apply(node.admin, &policy("Deny", "spiffe://none.test/ns/a/sa/b").replace("Allow", "Deny"));
    await_status(web.upstream("api"), "/head", 403);
}
