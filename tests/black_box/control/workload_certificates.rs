//! Workload certificates issued by the cluster CA, verified with OpenSSL.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use super::control_plane::{SOON, join_three, start, token};
use support::commands::{must, must_soon, refused};
use support::http_node::Folder;
use support::node::binary;
use support::{eventually, tools};

fn openssl(dir: &Path, words: &str) -> String {
    let mut command = Command::new("openssl");
    command.args(words.split(' ')).current_dir(dir);
    tools::must(&mut command, Duration::from_secs(10))
}

#[test]
#[ignore = "ci: slow"]
fn a_workload_certificate_is_issued_with_its_names() {
    let dir = Folder::new();
    let first = start(&dir, "a", &[]);
    let out = dir.path("shop");
    let files = out.display().to_string();
    let issue =
        |name| ["certificate", "issue", "--name", name, "--out", &files, "--dns", "shop.test"];
    let name = "spiffe://example.org/shop";
    assert!(refused(first.admin, &issue(name)).contains("`corelane cluster token`"));
    let join = token(&first);
    let others = join_three(&dir, &first, &join);
    // The fourth node is not a voter, so it does not have the CA key.
    for node in [&first, &others[2]] {
        let output = must_soon(node.admin, &issue(name));
        assert!(
            output.starts_with("spiffe://example.org/shop in ") && output.contains("valid"),
            "{output}"
        );
        let verified = openssl(&out, "verify -x509_strict -CAfile ca.crt tls.crt");
        assert_eq!(verified, "tls.crt: OK\n");
        let names = openssl(&out, "x509 -in tls.crt -noout -ext subjectAltName");
        assert!(names.contains("URI:spiffe://example.org/shop") && names.contains("DNS:shop.test"));
        let of_key = openssl(&out, "pkey -in tls.key -pubout");
        assert_eq!(
            openssl(&out, "x509 -in tls.crt -noout -pubkey"),
            of_key,
            "they belong together"
        );
        let mode = fs::metadata(out.join("tls.key")).expect("a key").permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }
    assert!(refused(first.admin, &issue("spiffe://corelane/node/1")).contains("for nodes"));
    eventually("it is recorded", SOON, || {
        must_soon(first.admin, &["audit"]).contains("certificate issue spiffe://example.org/shop")
    });
}

/// A long-running command that is killed on drop.
struct Program(Child);

impl Drop for Program {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Checks that during a CA rotation, `certificate issue --renew` first makes the workload trust
/// both CAs, and that the cluster keeps trusting the old CA meanwhile.
#[test]
#[ignore = "ci: slow"]
fn a_renewed_certificate_follows_a_ca_rotation() {
    let dir = Folder::new();
    let node = start(&dir, "a", &[]);
    token(&node); // creating a token bootstraps the cluster
    let out = dir.path("shop");
    let mut command = Command::new(binary());
    command.args([
        "certificate",
        "issue",
        "--renew",
        "--name",
        "spiffe://example.org/shop",
        "--out",
    ]);
    command.arg(&out).args(["--server", &node.admin.to_string()]).stdout(Stdio::null());
    let _program = Program(command.spawn().expect("run it"));
    let trusted = || {
        let text = fs::read_to_string(out.join("ca.crt")).unwrap_or_default();
        text.matches("-----BEGIN CERTIFICATE-----").count()
    };
    eventually("it has a certificate", SOON, || out.join("tls.crt").exists());
    let old = fs::read(out.join("tls.crt")).expect("read");
    must(node.admin, &["cluster", "rotate"]);
    eventually("it trusts both", SOON, || trusted() == 2);
    assert!(
        !node.output().contains("no longer trusted"),
        "the old one is needed for other programs"
    );
    eventually("it has another certificate", SOON, || {
        fs::read(out.join("tls.crt")).expect("read") != old
    });
}
