//! API keys and passwords, on one node, in a cluster, and for a whole Gateway.

use std::process::Command;

use serde_json::{Value, json};
use support::commands::{apply_soon, must_soon};
use support::http_client::HttpClient;
use support::http_node::{Folder, reload};
use support::node::binary;
use support::peer::free_address;
use support::{Options, eventually, http, tools};

use super::{LIMIT, Mock, await_log, consumer, document, policy, route, secret, send, start};
use crate::control::limits::three_nodes;

pub(super) const KEYS: &str = "apiKey: {secretRef: {name: keys}}";
pub(super) const USERS: &str = "basic: {secretRef: {name: users}}";
/// The digest of `key-of-bob`.
const DIGEST: &str = "sha256:808a1d81b5de08d72083995df738947d519d230a20c236003268f0f4b65ee475";

/// A line of an htpasswd file, made by Apache's program with `flags`.
pub(super) fn htpasswd(flags: &str, user: &str, password: &str) -> String {
    let mut command = Command::new("htpasswd");
    tools::must(command.arg("-nb").args(flags.split(' ')).args([user, password]), LIMIT)
}

pub(super) fn basic(user: &str, password: &str) -> String {
    let mut command = Command::new("sh");
    command.args(["-c", "printf %s \"$0\" | base64 -w0", &format!("{user}:{password}")]);
    format!("Authorization: Basic {}", tools::must(&mut command, LIMIT))
}

fn keys_and_passwords_name_their_consumers(driver: &str) {
    let (dir, backend, long) = (Folder::new(), Mock::echo(), "pässword:".repeat(9));
    let file = [
        htpasswd("-B", "carol", "secret-1"),
        htpasswd("-m", "dave", &long),
        htpasswd("-B", "erin", &long),
    ]
    .concat();
    let documents = |keys: &Value, file: &str| {
        route(&backend)
            + &policy("AuthPolicy", &format!("{KEYS}, {USERS}"))
            + &secret("keys", keys)
            + &secret("users", &json!({"htpasswd": file}))
    };
    let keys = json!({"alice": "key-of-alice\n", "bob": DIGEST});
    let node = start(&dir, Options::driver(driver), &documents(&keys, &file));
    let (alice, carol) = ("X-Api-Key: key-of-alice", basic("carol", "secret-1"));
    for _ in 0..2 {
        for (headers, expected) in [
            (&[alice][..], "alice"),
            (&["x-api-key: key-of-bob"], "bob"),
            (&[&format!("X-Api-Key: {DIGEST}")], "401"),
            (&["X-Api-Key: key-of-alic"], "401"),
            (&[alice, alice], "401"),
            (&[&carol], "carol"),
            (&[&carol, "X-Api-Key: wrong"], "carol"),
            (&[&carol, &carol], "401"),
            (&[&basic("dave", &long)], "dave"),
            (&[&basic("erin", &long)], "erin"),
            (&[&basic("carol", "secret-2")], "401"),
            (&[&basic("carol", "")], "401"),
            (&[&basic("dave", "")], "401"),
            (&[&basic("nobody", "secret-1")], "401"),
            (&["Authorization: Basic !"], "401"),
        ] {
            assert_eq!(consumer(&node, headers), expected, "{headers:?}");
        }
    }
    assert!(
        send(node.http[0], "GET /", &[])
            .head
            .contains("WWW-Authenticate: Basic realm=\"corelane\"")
    );
    let everything =
        [await_log(&dir, "no_credentials"), node.output(), http::get(node.admin, "/config").2]
            .concat();
    assert!(
        ["key-of", "secret-1", "$2y$"].iter().all(|it| !everything.contains(it)),
        "{everything}"
    );

    dir.write("a.yaml", &documents(&json!({"bob": DIGEST}), &htpasswd("-B", "carol", "secret-2")));
    assert!(reload(&node));
    assert_eq!([alice, &carol].map(|it| consumer(&node, &[it])), ["401", "401"]);
    assert_eq!(consumer(&node, &[&basic("carol", "secret-2")]), "carol");
}

on_any_driver!(
    #[ignore = "ci: needs htpasswd"]
    keys_and_passwords_name_their_consumers,
);

#[test]
#[ignore = "ci: needs htpasswd"]
fn wrong_passwords_do_not_hold_up_other_clients() {
    let (dir, backend) = (Folder::new(), Mock::echo());
    let file = htpasswd("-B -C 8", "victim", "right") + &htpasswd("-B", "carol", "secret");
    let documents = route(&backend)
        + &policy("AuthPolicy", USERS)
        + &secret("users", &json!({"htpasswd": file}));
    let node = start(&dir, Options::default().arg("--shards").arg("1"), &documents);
    let (guess, carol) = (basic("victim", "wrong"), basic("carol", "secret"));
    let connect = |_| {
        let mut client = HttpClient::connect(node.http[0]);
        client.send(format!("GET / HTTP/1.1\r\nHost: a\r\n{guess}\r\n\r\n"));
        client
    };
    let flood: Vec<_> = (0..300).map(connect).collect();
    assert_eq!(consumer(&node, &[&carol]), "carol");
    let log = await_log(&dir, "\"consumer\":\"carol\"");
    let before = log.lines().take_while(|line| !line.contains("carol")).count();
    assert!(before < flood.len(), "the right password has waited for all {before} wrong ones");
}

#[test]
#[ignore = "ci: slow"]
fn a_removed_key_stops_working_on_all_nodes() {
    let (dir, backend) = (Folder::new(), Mock::echo());
    let nodes = three_nodes(&dir, |options| options);
    let keys = |first: usize| {
        secret(
            "keys",
            &(first..2_000).map(|n| (format!("user-{n}"), json!(format!("key-{n}")))).collect(),
        )
    };
    apply_soon(nodes[0].admin, &(route(&backend) + &policy("AuthPolicy", KEYS) + &keys(0)));
    for node in &nodes {
        eventually("the key works", LIMIT, || consumer(node, &["X-Api-Key: key-0"]) == "user-0");
    }
    apply_soon(nodes[1].admin, &keys(1));
    for node in &nodes {
        eventually("the key is gone", LIMIT, || consumer(node, &["X-Api-Key: key-0"]) == "401");
        assert_eq!(consumer(node, &["X-Api-Key: key-1999"]), "user-1999");
    }
    assert!(!must_soon(nodes[2].admin, &["get", "secret", "keys", "-o", "yaml"]).contains("key-1"));
}

#[test]
fn the_policies_of_a_gateway_cover_only_its_listeners() {
    let (dir, backend, ports) = (Folder::new(), Mock::echo(), [(); 3].map(|()| free_address()));
    let listener = |n: usize| format!("{{name: l{n}, port: {}, protocol: HTTP}}", ports[n].port());
    let gateway = |name: &str, listeners: String| {
        document("Gateway", name, &format!("listeners: [{listeners}]"))
            .replace("corelane.dev", "gateway.networking.k8s.io")
    };
    let target = "targetRefs: [{kind: Gateway, name: public}]";
    let documents = route(&backend)
        .replace("spec: {", "spec: {parentRefs: [{name: public}, {name: inner}], ")
        + &gateway("public", format!("{}, {}", listener(0), listener(1)))
        + &gateway("inner", listener(2))
        + &document("AuthPolicy", "a", &format!("{target}, {KEYS}"))
        + &document("AccessPolicy", "a", &format!("{target}, rules: [{{consumers: [alice]}}]"))
        + &document(
            "RateLimitPolicy",
            "a",
            "targetRefs: [{kind: Gateway, name: public, sectionName: l1}], limits: [{name: a, rate: 0}]",
        )
        + &secret("keys", &json!({"alice": "a", "bob": "b"}));
    let _node = start(&dir, Options::default(), &documents);
    for (header, expected) in [
        ("X-Api-Key: a", [200, 429, 200]),
        ("X-Api-Key: b", [403, 403, 200]),
        ("X: y", [401, 401, 200]),
    ] {
        assert_eq!(ports.map(|port| send(port, "GET /", &[header]).status), expected, "{header}");
    }
}

#[test]
#[ignore = "ci: needs htpasswd"]
fn unusable_policies_and_secrets_are_errors() {
    let (dir, backend) = (Folder::new(), Mock::echo());
    let users = secret("users", &json!({"htpasswd": htpasswd("-s", "carol", "secret")}));
    for (spec, more, expected) in [
        ("optional: true", String::new(), "expected at least one of jwt"),
        (KEYS, String::new(), "there is no Secret default/keys"),
        (KEYS, secret("keys", &json!({"a": "hidden", "b": "hidden"})), "a and b have the same key"),
        (KEYS, secret("keys", &json!({"a": "sha256:hidden"})), "expected 64 hexadecimal digits"),
        (KEYS, secret("keys", &json!({"a": ""})), "the key of a is empty"),
        (USERS, users, "line 1 of htpasswd: expected USER:HASH with bcrypt"),
        (USERS, secret("users", &json!({"other": "hidden"})), "there is no key htpasswd"),
        ("jwt: {issuer: shop}", String::new(), "or add jwksUri"),
        (
            "jwt: {issuer: a, jwksUri: 'http://a/keys', issuers: [{issuer: b}]}",
            String::new(),
            "spec.jwt.issuers[0].issuer: expected a URL",
        ),
        ("forward: {url: 'http://a:hidden@auth/'}", String::new(), "without credentials"),
        (
            "forward: {url: 'http://auth/', responseHeaders: [Content-Length]}",
            String::new(),
            "belongs to HTTP itself",
        ),
    ] {
        let file = dir.write("a.yaml", &(route(&backend) + &policy("AuthPolicy", spec) + &more));
        let output = tools::run(Command::new(binary()).arg("validate").arg(file), LIMIT);
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && errors.contains(expected), "{spec}: {errors}");
        assert!(!errors.contains("hidden") && !errors.contains("{SHA}"), "{errors}");
    }
}
