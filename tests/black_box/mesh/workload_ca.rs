//! The user's own CA signs for sidecars and programs.

use std::fs;
use std::process::Command;
use std::time::Duration;

use support::certificates::Authority;
use support::commands::{must, must_soon, refused};
use support::http_node::Folder;
use support::sidecar::{LIMIT, Sidecar};
use support::{Node, eventually, tools};

use super::{await_status, instance, try_get};
use crate::control::control_plane::{settled, start, token};
use crate::control::trust_boundaries::call_peer_port;

/// Creates a directory for `--workload-ca`, with an RSA intermediate under `root`.
fn intermediate(root: &Authority, name: &str) -> String {
    let dir = root.dir.path(name);
    fs::create_dir(&dir).expect("a new directory");
    fs::copy(root.file(), dir.join("ca.crt")).expect("a copy of the root");

    let arguments = format!(
        "req -x509 -newkey rsa:2048 -nodes -days 20 -keyout tls.key -out tls.crt -subj /CN={name} \
         -addext basicConstraints=critical,CA:TRUE -CA ../ca.crt -CAkey ../ca.key"
    );
    openssl(&dir, &arguments);
    dir.display().to_string()
}

fn openssl(dir: &std::path::Path, arguments: &str) -> String {
    let mut command = Command::new("openssl");
    tools::must(command.current_dir(dir).args(arguments.split(' ')), Duration::from_secs(60))
}

/// Issues a certificate, verifies its chain with OpenSSL, and returns the name of its issuer.
fn verified_issuer(node: &Node, root: &Authority) -> String {
    let out = root.dir.path("program");
    let path = out.display().to_string();
    must(node.admin, &["certificate", "issue", "--name", "spiffe://shop.test/a", "--out", &path]);

    let read = |path| fs::read(path).expect("a certificate");
    assert_eq!(read(out.join("ca.crt")), read(root.file()));
    openssl(&out, "verify -CAfile ca.crt -untrusted tls.crt tls.crt");
    openssl(&out, "x509 -in tls.crt -noout -issuer")
}

#[track_caller]
fn await_external_root(node: &Node) {
    eventually("only the new root is trusted", 6 * LIMIT, || {
        let bundle = support::http::get(node.admin, "/api/v1/certificates/authorities").2;
        bundle.contains("Signer: ") && bundle.matches("BEGIN CERTIFICATE").count() == 1
    });
}

/// Checks that the peer port of `join` rejects a certificate of `root` that names a node.
#[track_caller]
fn assert_no_node_under(root: &Authority, join: &str) {
    let (_, peer_port) = join.split_once('@').expect("an address");
    let anonymous = call_peer_port(&["node", peer_port]);
    assert!(anonymous.contains("only members of the cluster"), "{anonymous}");

    let files = root.issue_uri("node", "spiffe://corelane/node/1");
    let [certificate, key] = [files.certificate, files.key].map(|it| it.display().to_string());
    assert_eq!(call_peer_port(&["node", peer_port, &certificate, &key]), "closed\n");
}

#[test]
#[ignore = "ci: slow, needs Python"]
fn an_external_ca_signs_and_its_intermediate_is_replaced_at_once() {
    let dir = Folder::new();
    let node = start(&dir, "home", &[]);
    let join = token(&node);
    let root = Authority::new();

    let first = intermediate(&root, "first");
    must(node.admin, &["cluster", "rotate", "--workload-ca", &first]);
    await_external_root(&node);
    assert!(verified_issuer(&node, &root).contains("first"));
    assert_no_node_under(&root, &join);

    let _api = instance(&node, "api", "");
    let web = Sidecar::start(&node, "web", "--upstream 0=api");
    await_status(web.upstream("api"), "/head", 200);

    let second = intermediate(&root, "second");
    assert!(
        must(node.admin, &["cluster", "rotate", "--workload-ca", &second]).contains("from now on")
    );
    assert!(verified_issuer(&node, &root).contains("second"));
    eventually("the sidecar renews", LIMIT, || web.output().contains("certificate is renewed"));
    await_status(web.upstream("api"), "/head", 200);

    fs::copy(format!("{second}/tls.key"), format!("{first}/tls.key")).unwrap();
    let rejection = refused(node.admin, &["cluster", "rotate", "--workload-ca", &first]);
    assert!(rejection.contains("does not match"), "{rejection}");
    assert!(verified_issuer(&node, &root).contains("second"));
}

#[test]
#[ignore = "all: slow"]
fn three_nodes_replace_the_intermediate_under_load_and_a_backup_keeps_it() {
    let dir = Folder::new();
    let first = start(&dir, "a", &[]);
    let join = token(&first);
    let [second, third] = ["b", "c"].map(|name| start(&dir, name, &["--join", &join]));
    settled(&first, 3);

    let root = Authority::new();
    let rotate = |node: &Node, name: &str| {
        let directory = intermediate(&root, name);
        must_soon(node.admin, &["cluster", "rotate", "--workload-ca", &directory]);
    };
    rotate(&second, "first");
    [&first, &second, &third].into_iter().for_each(await_external_root);

    let (_program, api) = instance(&second, "api", "");
    let web = Sidecar::start(&third, "web", "--upstream 0=api");
    let upstream = web.upstream("api");
    await_status(upstream, "/head", 200);

    let renewals = || [&api, &web].map(|it| it.output().matches("certificate is renewed").count());
    let before = renewals();
    std::thread::scope(|scope| {
        let replacement = scope.spawn(|| {
            rotate(&third, "second");
            eventually("both sidecars renew", 2 * LIMIT, || {
                renewals().iter().zip(before).all(|(now, before)| *now > before)
            });
        });

        let mut is_last = false;
        while !is_last {
            is_last = replacement.is_finished();
            assert_eq!(try_get(upstream, "/head").map(|response| response.status), Some(200));
        }
    });

    let backup = dir.path("backup").display().to_string();
    must_soon(first.admin, &["cluster", "backup", &backup]);
    drop((first, second, third));

    let restored = start(&dir, "restored", &[]);
    must(restored.admin, &["cluster", "restore", &backup]);
    assert!(verified_issuer(&restored, &root).contains("second"));
}
