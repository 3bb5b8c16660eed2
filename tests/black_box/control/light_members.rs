//! Creating and revoking role tokens with the CLI.

use super::control_plane::start;
use support::commands::{must, refused};
use support::http_node::Folder;
use support::{Node, Options};

#[test]
#[ignore = "ci: slow"]
fn role_tokens_are_created_and_revoked_but_admit_no_node() {
    let dir = Folder::new();
    let node = start(&dir, "a", &["--trust-domain", "example.org"]);
    let line = must(node.admin, &["cluster", "token", "--service", "shop/api"]);
    assert!(line.starts_with("corelane sidecar --join role-"), "{line}");
    let join = must(node.admin, &["cluster", "token", "--worker", "--valid", "1h", "-q"]);
    assert_eq!(join.split_whitespace().count(), 1, "{join}");

    let by_variable = vec![("CORELANE_JOIN".to_owned(), join.clone())];
    let by_flag = Options::default().arg("--join").arg(join.trim());
    for options in [by_flag, Options { env: by_variable, ..Options::default() }] {
        let message = Node::try_start(options).err().expect("no node");
        assert!(message.contains("this token is for a worker, not for a node"), "{message}");
    }

    let token = |flags: &[&str]| refused(node.admin, &[&["cluster", "token"], flags].concat());
    assert!(token(&["--service", "corelane/gateway"]).contains("reserved"));
    assert!(token(&["--service", "Api"]).contains("lowercase"));
    assert!(token(&["--service", "a", "--trust-domain", "b.org"]).contains("example.org"));
    assert!(refused(node.admin, &["cluster", "revoke", "api"]).contains("never been a token"));
    assert!(must(node.admin, &["cluster", "revoke", "shop/api"]).contains("revoked"));
    assert!(must(node.admin, &["audit"]).contains("cluster revoke shop/api"));
    assert_eq!(must(node.admin, &["get", "instances"]).lines().count(), 1);
}
