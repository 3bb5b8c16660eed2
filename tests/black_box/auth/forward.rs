//! Tests of forward authentication, in which an external service authorizes each request.

use std::process::Command;
use std::sync::{Mutex, mpsc};

use serde_json::json;
use support::curl::{MULTIPLEXED, with_http3};
use support::http_client::HttpClient;
use support::http_node::{Folder, errors, reload};
use support::http_server::Upstream;
use support::kubernetes::Process;
use support::peer::free_address;
use support::{Options, eventually, http, tools};

use super::{
    Issuer, LIMIT, Mock, await_log, bearer, consumer, curl_output, policy, response, route, routes,
    send, start,
};

/// Starts a forward authentication service that decides by the request's cookie.
fn service() -> Mock {
    Mock::start(|head| match http::header(head, "cookie").unwrap_or_default() {
        "alice" => {
            response(200, "X-User: alice\r\nX-Groups: a\r\nX-Groups: b\r\nX-Other: 1\r\n", "ok")
        }
        "nameless" => response(202, "", ""),
        "banned" => response(403, "Content-Type: text/html\r\n", "<p>no</p>"),
        "crash" => String::new(),
        "silent" => "HTTP/1.1 200 OK\r\nX-User: root\r\nContent-Length: 1\r\n\r\n".into(),
        _ => response(302, "Location: /login\r\nSet-Cookie: a=1\r\nSet-Cookie: b=2\r\n", "log in"),
    })
}

fn forward(url: &str, more: &str) -> String {
    policy(
        "AuthPolicy",
        &format!("forward: {{url: '{url}/check?a=1', responseHeaders: [X-User, X-Groups]{more}}}"),
    )
}

fn the_service_decides(driver: &str) {
    let (dir, backend, service) = (Folder::new(), Mock::echo(), service());
    let limit = "limits: [{name: a, rate: 3, period: 1000h, key: ['header:X-User'], when: {'header:X-User': alice}}]";
    let documents =
        route(&backend) + &forward(&service.url(), "") + &policy("RateLimitPolicy", limit);
    let node = start(&dir, with_http3(Options::driver(driver)), &documents);
    let forged = "X-User: root\r\nX_User: root\r\nX-Forwarded-Uri: /root\r\nX-Original-URL: /root";
    let head = send(
        node.http[0],
        "DELETE /a/../b?c=d",
        &["Cookie: alice", forged, "Connection: X-Groups"],
    )
    .text();
    assert!(
        head.contains("X-User: alice\r\nX-Groups: a\r\nX-Groups: b\r\n")
            && head.contains("X-Consumer: alice"),
        "{head}"
    );
    assert!(!head.contains("User: root") && !head.contains("X-Other"), "{head}");
    let asked = service.heads().remove(0);
    assert!(asked.starts_with("GET /check?a=1 HTTP/1.1\r\n") && !asked.contains("root"), "{asked}");
    for (name, value) in [
        ("x-forwarded-method", "DELETE"),
        ("x-forwarded-host", "shop.test"),
        ("x-forwarded-uri", "/b?c=d"),
        ("x-forwarded-for", "127.0.0.1"),
        ("x-original-url", "http://shop.test/b?c=d"),
    ] {
        assert_eq!(http::header(&asked, name), Some(value), "{asked}");
    }
    assert!(!send(node.http[0], "GET /", &["Cookie: nameless", forged]).text().contains("User"));
    for version in MULTIPLEXED {
        let output = |headers: &[&str]| curl_output(&node, version, headers);
        assert!(output(&["cookie: alice"]).contains("X-Consumer: alice"));
        assert!(output(&[]).contains("location: /login"));
        assert!(output(&["content-type: application/grpc"]).contains("grpc-status: 16"));
    }
    assert_eq!(consumer(&node, &["Cookie: alice", forged]), "429");

    let login = send(node.http[0], "GET /", &[]);
    assert_eq!(
        (login.status, login.field("location"), &*login.text()),
        (302, Some("/login"), "log in")
    );
    assert_eq!(login.head.matches("Set-Cookie").count(), 2);
    let banned = send(node.http[0], "GET /", &["Cookie: banned"]);
    assert_eq!(
        (banned.status, banned.field("content-type"), &*banned.text()),
        (403, Some("text/html"), "<p>no</p>")
    );
    assert_eq!(consumer(&node, &["Cookie: crash"]), "403");
    assert_eq!(backend.heads().len(), 4);
    assert!(await_log(&dir, "auth_unavailable").contains("auth_denied"));

    assert_eq!(send(node.http[0], "OPTIONS *", &[]).status, 302);
    let asked = service.heads().pop().unwrap_or_default();
    assert_eq!(http::header(&asked, "x-original-url"), Some("http://shop.test"), "{asked}");
}

on_any_driver!(
    #[ignore = "ci: needs curl with HTTP/3"]
    the_service_decides,
);

#[test]
fn a_failing_service_denies() {
    let (dir, backend, service) = (Folder::new(), Mock::echo(), service());
    for policy in [
        forward(&format!("http://{}", free_address()), ""),
        forward(&service.url(), ", timeout: 200ms"),
    ] {
        let node = start(
            &dir,
            Options::default(),
            &(route(&backend) + &policy.replace("forward:", "optional: true, forward:")),
        );
        assert_eq!(consumer(&node, &["Cookie: silent"]), "403");
        assert_eq!(errors(&node, "auth_unavailable"), 1);
    }
    assert!(backend.heads().is_empty());
}

#[test]
fn bodies_wait_for_the_decision_and_connections_are_reused() {
    let (dir, backend, service) = (Folder::new(), Upstream::start(), service());
    let documents = routes(&format!("{{backendRefs: [{{url: 'http://{}'}}]}}", backend.addr))
        + &forward(&service.url(), "");
    let node = start(&dir, Options::default(), &documents);
    let mut client = HttpClient::connect(node.http[0]);
    let post = |cookie: &str, body: &str| {
        format!(
            "POST /echo HTTP/1.1\r\nHost: a\r\nCookie: {cookie}\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        )
    };
    let large = "x".repeat(30_000);
    client.send([post("alice", &large), post("banned", "dropped"), post("alice", "last")].concat());
    assert_eq!([(); 3].map(|()| client.response().text()), [&*large, "<p>no</p>", "last"]);
    assert!(service.heads().iter().all(|head| !head.contains("Content-Length")));
    assert_eq!(
        support::http_node::counter(&node, "corelane_http_connections", &["side=\"upstream\""]),
        2
    );
}

#[test]
fn a_verdict_survives_a_reload_and_trailers_cannot_forge_it() {
    let (dir, (release, released)) = (Folder::new(), mpsc::channel::<()>());
    let released = Mutex::new(released);
    let service = Mock::start(move |_| {
        let _ = released.lock().expect("a receiver").recv_timeout(LIMIT);
        response(200, "X-User: alice\r\n", "")
    });
    // The mock takes the body with its trailers for a second request head.
    let backend = Mock::start(|head| {
        if head.starts_with("POST") {
            "HTTP/1.1 100 Continue\r\n\r\n".into()
        } else {
            response(200, "", "")
        }
    });
    let documents = route(&backend) + &forward(&service.url(), ", timeout: 60s");
    let node = start(&dir, Options::default(), &documents);
    let mut client = HttpClient::connect(node.http[0]);
    client.send(
        "POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n\
         0\r\nX-User: root\r\nx_groups: root\r\nX-Consumer: root\r\nX-Sum: 1\r\n\r\n",
    );
    eventually("the service is asked", LIMIT, || service.heads().len() == 1);
    assert!(reload(&node));
    drop(release);
    eventually("the backend gets the trailers", LIMIT, || backend.heads().len() == 2);
    assert!(backend.heads()[0].contains("X-User: alice"));
    assert_eq!((&*backend.heads()[1], service.heads().len()), ("0\r\nX-Sum: 1\r\n\r\n", 1));
}

#[test]
#[ignore = "ci: needs Python"]
fn oauth2_proxy_accepts_sessions_and_starts_logins() {
    let (dir, backend, issuer) = (Folder::new(), Mock::echo(), Issuer::start(&json!({})));
    let (address, url) = (free_address(), issuer.server.url());
    let flags = format!(
        "--http-address={address} --provider=oidc --oidc-issuer-url={url} --skip-oidc-discovery \
         --login-url={url}/login --redeem-url={url}/token --oidc-jwks-url={url}/keys --client-id=shop \
         --client-secret=x --cookie-secret={} --email-domain=* --skip-jwt-bearer-tokens \
         --upstream=static://202 --reverse-proxy --set-xauthrequest --skip-provider-button",
        "x".repeat(32)
    );
    let _service = Process::start(Command::new(tools::oauth2_proxy()).args(flags.split(' ')));
    let method =
        format!("forward: {{url: 'http://{address}/', responseHeaders: [X-Auth-Request-User]}}");
    let node = start(&dir, Options::default(), &(route(&backend) + &policy("AuthPolicy", &method)));
    let token = bearer(&issuer.made["valid"]["RS256"]);
    eventually("oauth2-proxy accepts the token", LIMIT, || {
        consumer(&node, &[&token, "X-Auth-Request-User: root"]) == "alice"
    });
    let login = send(node.http[0], "GET /cart", &["X-Auth-Request-User: root"]);
    let location = login.field("location").unwrap_or_default();
    assert!(location.starts_with(&format!("{url}/login?")), "{}", login.head);
    assert!(
        location.contains("shop.test%2Foauth2%2Fcallback") && location.contains("%2Fcart"),
        "{location}"
    );
    assert!(login.field("set-cookie").is_some_and(|it| it.contains("csrf")));
    assert!(backend.heads().iter().all(|head| !head.contains("root")));
}
