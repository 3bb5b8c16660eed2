//! JSON Web Tokens, and the use of their claims.

use std::process::Command;
use std::time::SystemTime;

use serde_json::{Value, json};
use support::commands::must;
use support::curl::{MULTIPLEXED, with_http3};
use support::http_client::HttpClient;
use support::http_node::{Folder, reload};
use support::http_server::Upstream;
use support::upgrade::Installation;
use support::{Options, eventually, http, root, tools};

use super::{
    Issuer, LIMIT, Mock, await_log, bearer, consumer, curl_output, document, policy, route, routes,
    send, start,
};

fn tokens<'a>(issuer: &'a Issuer, group: &str) -> impl Iterator<Item = (&'a String, &'a Value)> {
    issuer.made[group].as_object().expect("tokens").iter()
}

fn tokens_of_pyjwt_pass_and_bad_ones_do_not(driver: &str) {
    let (dir, backend, issuer) = (Folder::new(), Mock::echo(), Issuer::start(&json!({})));
    let documents = route(&backend) + &policy("AuthPolicy", &issuer.method());
    let node = start(&dir, with_http3(Options::driver(driver)), &documents);
    // The second round finds the tokens in the caches.
    for _ in 0..2 {
        for (name, token) in tokens(&issuer, "valid") {
            assert_eq!(consumer(&node, &[&bearer(token), "X-Consumer: root"]), "alice", "{name}");
        }
        for (name, token) in tokens(&issuer, "invalid") {
            let response = send(node.http[0], "GET /", &[&bearer(token)]);
            let challenge = response.field("www-authenticate").unwrap_or_default();
            assert!(
                response.status == 401 && challenge.contains("invalid_token"),
                "{name}: {}",
                response.head
            );
        }
    }
    let good = bearer(&issuer.made["valid"]["ES256"]);
    assert_eq!(consumer(&node, &[]), "401");
    assert_eq!(consumer(&node, &[&good, &good]), "401");
    assert_eq!(backend.heads().len(), 2 * tokens(&issuer, "valid").count());
    assert_eq!(issuer.fetches(), 1);

    for version in MULTIPLEXED {
        let output = |headers: &[&str]| curl_output(&node, version, headers);
        assert!(output(&[&good]).contains("X-Consumer: alice"));
        assert_eq!(output(&[]).split(' ').nth(1), Some("401"));
        assert!(output(&["content-type: application/grpc"]).contains("grpc-status: 16"));
    }
    let log = await_log(&dir, "\"grpc_status\":16");
    assert!(
        log.contains("\"consumer\":\"alice\"") && log.contains("\"denied_by\":\"default/api\"")
    );
    let everything = [log, node.output(), http::get(node.admin, "/metrics").2].concat();
    assert!(!everything.contains("eyJ"), "a token is visible:\n{everything}");
}

on_any_driver!(
    #[ignore = "ci: needs Python"]
    tokens_of_pyjwt_pass_and_bad_ones_do_not,
);

#[test]
#[ignore = "ci: needs Node.js"]
fn tokens_of_jose_open_a_websocket() {
    let issuer = Issuer::with(|url| {
        let mut command = Command::new("node");
        command.arg(root().join("tests/clients/jose_tokens.js")).arg(url);
        command.env("NODE_PATH", tools::node_modules());
        command
    });
    let (dir, backend, url) = (Folder::new(), Upstream::start(), issuer.server.url());
    let documents = routes(&format!("{{backendRefs: [{{url: 'http://{}'}}]}}", backend.addr))
        + &policy("AuthPolicy", &format!("jwt: {{issuer: '{url}', jwksUri: '{url}/keys'}}"));
    let node = start(&dir, Options::default(), &documents);
    let upgrade = "Connection: Upgrade\r\nUpgrade: websocket";
    assert_eq!(send(node.http[0], "GET /upgrade", &[upgrade]).status, 401);
    for (name, token) in tokens(&issuer, "valid") {
        let mut client = HttpClient::connect(node.http[0]);
        client.send(format!(
            "GET /upgrade HTTP/1.1\r\nHost: a\r\n{upgrade}\r\n{}\r\n\r\n",
            bearer(token)
        ));
        assert_eq!(client.response().status, 101, "{name}");
        client.send("ping");
        assert_eq!(client.take(4).expect("the echo"), b"ping");
    }
}

#[test]
#[ignore = "ci: needs Python"]
fn keys_rotate_and_outlast_an_outage() {
    let (dir, backend, issuer) = (Folder::new(), Mock::echo(), Issuer::start(&json!({})));
    let node = start(
        &dir,
        Options::default(),
        &(route(&backend) + &policy("AuthPolicy", &issuer.method())),
    );
    let (old, next) = (bearer(&issuer.made["valid"]["ES256"]), bearer(&issuer.made["next"]));
    eventually("the first key works", LIMIT, || consumer(&node, &[&old]) == "alice");

    issuer.serve(&Value::Null);
    let began = std::time::Instant::now();
    for token in issuer.made["unknownKeys"].as_array().expect("tokens") {
        assert_eq!(consumer(&node, &[&bearer(token)]), "401");
    }
    let (fetches, seconds) = (issuer.fetches(), began.elapsed().as_secs() as usize);
    assert!((2..=4 + seconds).contains(&fetches), "{fetches} fetches in {seconds} s");
    assert!(reload(&node));
    assert_eq!(consumer(&node, &[&bearer(&issuer.made["valid"]["RS512"])]), "alice");

    issuer.serve(&issuer.made["nextKeys"]);
    eventually("the next key works", LIMIT, || consumer(&node, &[&next]) == "alice");
    assert_eq!(consumer(&node, &[&old]), "401", "the cached token has lost its key");
}

#[test]
#[ignore = "ci: needs Python"]
fn keys_outlast_an_upgrade_but_not_a_restart() {
    let (dir, backend, issuer) = (Folder::new(), Mock::echo(), Issuer::start(&json!({})));
    let (installation, documents) =
        (Installation::new(), route(&backend) + &policy("AuthPolicy", &issuer.method()));
    let options = Options::default().arg("--data-dir").arg(dir.path("data").display().to_string());
    let node = start(&dir, installation.options(options), &documents);
    let token = bearer(&issuer.made["valid"]["ES256"]);
    eventually("the key works", LIMIT, || consumer(&node, &[&token]) == "alice");
    issuer.serve(&Value::Null);
    for _ in 0..2 {
        must(node.admin, &["upgrade"]);
        assert_eq!(consumer(&node, &[&token]), "alice");
    }
    let response = send(node.http[0], "GET /", &[&token, "X_Consumer: forged"]);
    assert!(response.status == 200 && !backend.heads().concat().contains("forged"));

    let restarted = start(&dir, Options::default(), &documents);
    let response = send(restarted.http[0], "GET /", &[&token]);
    assert_eq!(
        (response.status, response.field("www-authenticate")),
        (401, Some("Bearer realm=\"corelane\""))
    );
}

#[test]
#[ignore = "ci: needs Python"]
fn a_cached_token_expires() {
    let now = || SystemTime::UNIX_EPOCH.elapsed().expect("a clock").as_secs();
    // Tokens for each second to come, so that one is valid however long the start takes.
    let seconds = now()..now() + 300;
    let named = seconds.map(|exp| (exp.to_string(), json!({"exp": exp}))).collect();
    let (dir, backend, issuer) =
        (Folder::new(), Mock::echo(), Issuer::start(&Value::Object(named)));
    let node = start(
        &dir,
        Options::default(),
        &(route(&backend) + &policy("AuthPolicy", &issuer.method())),
    );
    let mut exp = 0;
    eventually("a short-lived token passes", LIMIT, || {
        exp = now() + 2;
        consumer(&node, &[&issuer.bearer(&exp.to_string())]) == "alice"
    });
    eventually("its time is over", LIMIT, || now() > exp);
    assert_eq!(consumer(&node, &[&issuer.bearer(&exp.to_string())]), "401");
}

#[test]
#[ignore = "ci: needs Python"]
fn access_policies_match_consumers_and_claims() {
    let issuer = Issuer::start(&json!({
        "admin": {"sub": "jörg", "realm": {"roles": ["user", "admin"]}, "plan": "paid\r\nX-Evil: 1"},
        "reader": {"sub": "bob", "scope": "read list"},
        "blocked": {"sub": "eve", "scope": "read"},
    }));
    let (dir, backend) = (Folder::new(), Mock::echo());
    let rules = "rules: [{action: Deny, consumers: [eve]}, {claims: {realm.roles: [admin, root]}}, \
        {claims: {scope: read}, methods: [GET]}, {paths: [/public]}]";
    let documents = route(&backend)
        + &policy("AuthPolicy", &format!("{}, optional: true", issuer.method()))
        + &policy("AccessPolicy", rules);
    let node = start(&dir, Options::default(), &documents);
    for (name, request, status) in [
        ("admin", "DELETE /", 200),
        ("reader", "GET /", 200),
        ("reader", "DELETE /", 403),
        ("blocked", "GET /", 403),
    ] {
        assert_eq!(
            send(node.http[0], request, &[&issuer.bearer(name)]).status,
            status,
            "{name} {request}"
        );
    }
    assert!(backend.heads()[0].contains("X-Plan: paid%0D%0AX-Evil: 1\r\n"));
    assert_eq!(consumer(&node, &[]), "403");
    assert!(!send(node.http[0], "GET /public", &["X-Consumer: root"]).text().contains("root"));
    assert_eq!(send(node.http[0], "GET /public", &["Authorization: Bearer a.b.c"]).status, 401);
    let log = await_log(&dir, "jörg");
    let line: Value =
        serde_json::from_str(log.lines().find(|it| it.contains("jörg")).expect("a line"))
            .expect("JSON");
    assert_eq!(line["claims"], json!({"plan": "paid\r\nX-Evil: 1", "realm.roles": "user,admin"}));
}

#[test]
#[ignore = "ci: needs Python"]
fn the_access_log_has_the_claims_that_any_filter_reads() {
    let issuer = Issuer::start(&json!({
        "ann": {"sub": "ann", "org": "a", "team": "b", "plan": "c", "zone": "d", "unused": "e"},
    }));
    let dir = Folder::new();
    let backend = Mock::echo();

    let filters = [
        "{type: RegexRewrite, regexRewrite: {pattern: '^/', replacement: '/${claim:org}/'}}",
        "{type: HeaderRules, headerRules: {request: [{name: X-Team, cases: [{value: '${claim:team}'}]}]}}",
        "{type: HeaderTemplate, headerTemplate: {addResponse: [{name: X-Plan, value: '${claim:plan}'}]}}",
        "{type: Reroute, reroute: {pattern: '^/moved', path: '/${claim:zone}'}}",
    ];
    let rule = format!(
        "{{backendRefs: [{{url: '{}'}}], filters: [{}]}}",
        backend.url(),
        filters.join(", ")
    );
    let node =
        start(&dir, Options::default(), &(routes(&rule) + &policy("AuthPolicy", &issuer.method())));

    assert_eq!(send(node.http[0], "GET /", &[&issuer.bearer("ann")]).status, 200);
    let line: Value = serde_json::from_str(&await_log(&dir, "}\n")).expect("JSON");
    assert_eq!(line["claims"], json!({"org": "a", "team": "b", "plan": "c", "zone": "d"}));
}

#[test]
#[ignore = "ci: needs Python"]
fn a_protected_rule_has_no_way_around_but_preflights() {
    let (dir, backend, issuer) = (Folder::new(), Mock::echo(), Issuer::start(&json!({})));
    let to = format!("backendRefs: [{{url: '{}'}}]", backend.url());
    let cors = "{type: CORS, cors: {allowOrigins: ['https://app.test'], allowMethods: [PUT]}}";
    let rewrite = "{type: RegexRewrite, regexRewrite: {pattern: '^/v1(/.*)', replacement: '$1'}}";
    let target = "targetRefs: [{name: shop, sectionName: admin}]";
    let documents = routes(&format!(
        "{{name: admin, matches: [{{path: {{value: /admin}}}}], filters: [{cors}], {to}}}, {{filters: [{rewrite}], {to}}}"
    )) + &document("AuthPolicy", "a", &format!("{target}, {}", issuer.method()))
        + &document("AccessPolicy", "a", &format!("{target}, rules: [{{consumers: ['*']}}]"));
    let node = start(&dir, Options::default(), &documents);
    for path in ["/admin", "/%61dmin", "/x/../admin", "//admin", "/admin;x", "/v1/admin"] {
        let status = send(node.http[0], &format!("GET {path}"), &[]).status;
        assert!(matches!(status, 401 | 403), "{path}: {status}");
    }
    let (origin, method) = ("Origin: https://app.test", "Access-Control-Request-Method: PUT");
    assert_eq!(send(node.http[0], "OPTIONS /admin", &[origin, method]).status, 200);
    let rejected = send(node.http[0], "OPTIONS /admin", &[origin]);
    assert_eq!(
        (rejected.status, rejected.field("access-control-allow-origin")),
        (401, Some("https://app.test"))
    );
    assert!(backend.heads().is_empty());
    assert_eq!(send(node.http[0], "GET /v1/open", &[]).status, 200);
}

#[test]
#[ignore = "ci: needs Python"]
fn an_issuers_clock_may_be_a_little_ahead() {
    let now = SystemTime::UNIX_EPOCH.elapsed().expect("the time").as_secs();
    let issuer = Issuer::start(&json!({"soon": {"nbf": now + 4}, "later": {"nbf": now + 3_000}}));
    let (dir, backend) = (Folder::new(), Mock::echo());
    let node = start(
        &dir,
        Options::default(),
        &(route(&backend) + &policy("AuthPolicy", &issuer.method())),
    );
    assert_eq!(
        ["soon", "later"].map(|it| consumer(&node, &[&issuer.bearer(it)])),
        ["alice", "401"]
    );
}

#[test]
#[ignore = "ci: needs Python"]
fn each_issuer_has_its_own_keys_and_audiences() {
    let first = Issuer::start(&json!({"shop": {}, "legacy": {"aud": "legacy"}}));
    let forged = json!({"iss": first.server.url()});
    let second = Issuer::start(&json!({"shop": {}, "legacy": {"aud": "legacy"}, "forged": forged}));
    let (dir, backend) = (Folder::new(), Mock::echo());
    let jwt = format!(
        "jwt: {{audiences: [shop], issuers: [{{issuer: '{}'}}, {{issuer: '{}', audiences: [legacy]}}]}}",
        first.server.url(),
        second.server.url()
    );
    let node = start(&dir, Options::default(), &(route(&backend) + &policy("AuthPolicy", &jwt)));
    let tokens = [
        (&first, "shop"),
        (&second, "legacy"),
        (&first, "legacy"),
        (&second, "shop"),
        (&second, "forged"),
    ];
    for _ in 0..2 {
        let callers = tokens.map(|(issuer, name)| consumer(&node, &[&issuer.bearer(name)]));
        assert_eq!(callers, ["alice", "alice", "401", "401", "401"]);
    }
}
