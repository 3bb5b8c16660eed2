//! Ingresses with the chart's gateway, in a cluster without the Gateway API.

use std::fs;
use std::io::{self, BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use serde_json::{Value, json};
use support::certificates::{Authority, Certificate};
use support::http_client::HttpClient;
use support::http_server::{Line, ScriptRequest, Upstream};
use support::kubernetes::{ApiServer, LIMIT, Process, SYSTEM, endpoint_slice};
use support::machines::{self, Machines};
use support::tcp_server::Server;
use support::{http, tools};

use super::{add_service, await_outcome, await_result, get, on_machine, start_backends};

/// Applies an Ingress for the host `NAME.test`, with annotations of ingress-nginx.
fn add_ingress(api: &ApiServer, name: &str, (path, service): (&str, &str), annotations: &[&str]) {
    let annotation = |text: &&str| {
        let (name, value) = text.split_once('=').expect("NAME=VALUE");
        (format!("nginx.ingress.kubernetes.io/{name}"), value.to_owned())
    };
    let backend = json!({"service": {"name": service, "port": {"number": 80}}});
    let paths = json!([{"path": path, "pathType": "ImplementationSpecific", "backend": backend}]);
    let mut spec = json!({
        "ingressClassName": "corelane",
        "rules": [{"host": format!("{name}.test"), "http": {"paths": paths}}],
    });
    if name.starts_with("secure") {
        spec["tls"] = json!([{"secretName": "secure"}]);
    }
    let annotations: Value = annotations.iter().map(annotation).collect();
    api.apply(
        "Ingress",
        &format!("shop/{name}"),
        &format!("  annotations: {annotations}\nspec: {spec}"),
    );
}

/// A header of the response to a GET.
fn response_header(url: &str, headers: &[&str], name: &str) -> String {
    let response = get(on_machine(0, 80), url, headers).unwrap_or_default();
    response.field(name).unwrap_or_default().into()
}

#[test]
#[ignore = "ci: needs root"]
fn ingresses_are_served_with_their_annotations() {
    let machines = Machines::new(1);
    machines.on(0, || {
        let (api, _backends) = (ApiServer::start(), start_backends());
        api.install_chart("corelane", &["gateway.ingress.rateLimits=true"]);
        let balancer = json!({"loadBalancer": {"ingress": [{"hostname": "lb.test"}]}});
        api.set_status("Service", &format!("{SYSTEM}/corelane"), &balancer);
        let _gateway = api.run(&api.container_of("corelane")).started();
        api.apply("Namespace", "shop", "");
        add_service(&api, "shop", "a", "a");
        rewrites_and_limits_requests(&api);
        denies_and_reports_authentication(&api);
        redirects_as_a_snippet_says(&api);
        authenticates(&api);
        keeps_request_values_in_their_place_in_auth_urls(&api);
        limits_only_the_pauses_of_a_response(&api);
        uses_tls_on_both_sides(&api);
        verifies_the_clients_of_each_host(&api);
        a_changed_client_ca_ends_connections_and_sessions(&api);
        limits_the_depth_of_client_chains(&api);
        limits_the_rate_of_each_client(&api);
        limits_the_parallel_requests_of_each_client(&api);
    });
}

fn rewrites_and_limits_requests(api: &ApiServer) {
    let annotations = [
        "rewrite-target=/v1/$2",
        "upstream-vhost=$service_name.$namespace.svc",
        "x-forwarded-prefix=/api",
        "proxy-body-size=1k",
        "proxy-read-timeout=120",
        "affinity=cookie",
        "session-cookie-name=route",
        "enable-cors=true",
        "configuration-snippet=expires 1h; add_header X-Fine 1; add_header X-Any 1 always;",
    ];
    add_ingress(api, "api", ("/api(/|$)(.*)", "a"), &annotations);
    await_outcome(on_machine(0, 80), "api.test/api", "a");
    let head = get(on_machine(0, 80), "api.test/API/items?page=2", &[]).expect("a response").text();
    assert!(head.starts_with("GET /v1/items?page=2 "), "{head}");
    assert_eq!(http::header(&head, "host"), Some("a.shop.svc"));
    assert_eq!(http::header(&head, "x-forwarded-prefix"), Some("/api"));
    assert!(response_header("api.test/api", &[], "set-cookie").starts_with("route="));
    let from_page = |name| response_header("api.test/api", &["Origin:https://page.test"], name);
    assert_ne!(from_page("access-control-allow-origin"), "");
    assert_eq!(from_page("access-control-allow-credentials"), "");
    let mut client = HttpClient::try_connect(on_machine(0, 80)).expect("a connection");
    let upload = "POST /api HTTP/1.1\r\nHost: api.test\r\nContent-Length: 1025\r\n\r\n";
    client.try_send(upload).expect("send");
    let rejection = client.try_answer(false).expect("a response");
    assert_eq!(rejection.status, 413);
    let names = ["x-fine", "x-any", "cache-control"];
    assert_eq!(names.map(|it| rejection.field(it)), [None, Some("1"), Some("no-store")]);
    assert_eq!(
        names.map(|it| response_header("api.test/api", &[], it)),
        ["1", "1", "max-age=3600"]
    );
    await_result("the status", r#"[{"hostname":"lb.test"}]"#, || {
        api.get("Ingress", "shop/api")["status"]["loadBalancer"]["ingress"].to_string()
    });
}

fn denies_and_reports_authentication(api: &ApiServer) {
    add_ingress(api, "admin", ("/", "a"), &["auth-tls-secret=shop/ca", "proxy-buffering=off"]);
    await_outcome(on_machine(0, 80), "admin.test/", "403");
    await_result("the Events", "admin AccessDenied, admin UnsupportedAnnotation", || {
        let (_, list) = api.send("GET", "/api/v1/namespaces/shop/events", "");
        let list: Value = serde_json::from_str(&list).expect("JSON");
        let describe = |it: &Value| format!("{} {}", it["involvedObject"]["name"], it["reason"]);
        let mut events: Vec<_> =
            list["items"].as_array().into_iter().flatten().map(describe).collect();
        // The gateway may have seen the first Ingress before its Service.
        events.retain(|event| event.contains("admin") && !event.contains("BackendNotFound"));
        events.sort();
        events.join(", ").replace('"', "")
    });
    add_ingress(
        api,
        "admin",
        ("/", "a"),
        &[&format!("whitelist-source-range={}/24", machines::address(0))],
    );
    await_outcome(on_machine(0, 80), "admin.test/", "a");
}

fn redirects_as_a_snippet_says(api: &ApiServer) {
    let snippets = [
        "server-snippet=location = /old/dav { return 302 $scheme://$host/remote.php; }",
        "configuration-snippet=return 301 https://www.$host$request_uri;",
    ];
    add_ingress(api, "moved", ("/old", "a"), &snippets);
    let location = |url| response_header(url, &[], "location");
    await_result("the redirect", "https://www.moved.test/older?a=1&b", || {
        location("moved.test/older?a=1&b")
    });
    assert_eq!(location("moved.test/old/dav?a=1"), "http://moved.test/remote.php");
    assert_eq!(location("moved.test/old//dav"), "http://moved.test/remote.php");
    assert_eq!(location("moved.test//old%2Fdav"), "http://moved.test/remote.php");
    add_ingress(api, "app", ("/", "a"), &["app-root=/#/home"]);
    await_result("app-root", "http://app.test/#/home", || location("app.test/?a=1"));
}

fn authenticates(api: &ApiServer) {
    let hash = tools::must(Command::new("openssl").args(["passwd", "-apr1", "secret"]), LIMIT);
    api.apply("Secret", "shop/users", &format!("stringData: {{auth: 'ada:{}'}}", hash.trim()));
    add_ingress(
        api,
        "basic",
        ("/", "a"),
        &["auth-type=basic", "auth-secret=users", "auth-realm=Staff"],
    );
    let status = |url, headers: &[&str]| {
        get(on_machine(0, 80), url, headers).unwrap_or_default().status.to_string()
    };
    await_result("a valid password", "200", || {
        status("basic.test/", &["Authorization:Basic YWRhOnNlY3JldA=="])
    });
    assert_eq!(status("basic.test/", &["Authorization:Basic YWRhOndyb25n"]), "401");
    assert!(response_header("basic.test/", &[], "www-authenticate").contains("\"Staff\""));

    let service = Server::start(|mut stream| {
        let lines = BufReader::new(&stream).lines().map_while(Result::ok);
        let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        let is_known = head.iter().any(|line| line.ends_with("session=old"));
        let status = if is_known && head[0].starts_with("POST /check/x?a=1 ") { 202 } else { 401 };
        let headers = "Set-Cookie: session=new\r\nContent-Length: 0\r\nConnection: close";
        let _ = write!(stream, "HTTP/1.1 {status} X\r\n{headers}\r\n\r\n");
    });
    let url = format!("auth-url=$scheme://{}/check$request_uri", service.at);
    add_ingress(
        api,
        "sso",
        ("/", "a"),
        &[&url, "auth-method=POST", "auth-signin=https://$host/start?rm=$request_method"],
    );
    await_result(
        "the sign-in page",
        "https://sso.test/start?rm=GET&rd=http://sso.test%2Fx%3Fa%3D1",
        || response_header("sso.test/x?a=1", &[], "location"),
    );
    let accepted =
        get(on_machine(0, 80), "sso.test/x?a=1", &["Cookie:session=old"]).expect("a response");
    assert_eq!((accepted.status, accepted.field("set-cookie")), (200, Some("session=new")));
}

fn keeps_request_values_in_their_place_in_auth_urls(api: &ApiServer) {
    // Rejects each request, and returns its target in a cookie.
    let service = Server::start(|mut stream| {
        let lines = BufReader::new(&stream).lines().map_while(Result::ok);
        let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        let target = head.first().and_then(|line| line.split(' ').nth(1)).unwrap_or_default();
        let headers = format!("Set-Cookie: {target}\r\nContent-Length: 0\r\nConnection: close");
        let _ = write!(stream, "HTTP/1.1 401 X\r\n{headers}\r\n\r\n");
    });
    let url = format!("auth-url=http://{}/auth?rd=$escaped_request_uri&host=$host", service.at);
    let sign_in = "auth-signin=https://$host:8443/oauth2/start?rd=$escaped_request_uri";
    add_ingress(api, "oauth", ("/", "a"), &[&url, sign_in]);
    let (request, escaped) = ("oauth.test:81/x/../a&b?host=%26", "%2Fa%26b%3Fhost%3D%2526");
    let expected = format!("/auth?rd={escaped}&host=oauth.test");
    await_result("the subrequest", &expected, || response_header(request, &[], "set-cookie"));
    assert_eq!(
        response_header(request, &[], "location"),
        format!("https://oauth.test:8443/oauth2/start?rd={escaped}")
    );

    let url = format!("auth-url=http://{}/check$request_uri", service.at);
    add_ingress(api, "oauth", ("/", "a"), &[&url]);
    await_result("the subrequest", "/check/b", || {
        response_header("oauth.test/a/%2e%2e/b", &[], "set-cookie")
    });
    let mut client = HttpClient::connect(on_machine(0, 80));
    client.send("OPTIONS * HTTP/1.1\r\nHost: oauth.test\r\n\r\n");
    assert_eq!(client.response().field("set-cookie"), Some("/check/"));
}

/// Sends `/stream` in short steps that take 1.5 s together, and never responds to other paths.
fn trickle(line: &mut Line, request: &ScriptRequest) -> io::Result<bool> {
    if request.head.starts_with("GET /stream ") {
        line.head("Content-Length: 30\r\n")?;
        for _ in 0..30 {
            std::thread::sleep(Duration::from_millis(50));
            line.write(b".")?;
        }
    }
    Ok(true)
}

fn limits_only_the_pauses_of_a_response(api: &ApiServer) {
    let _backend = Upstream::with(([0, 0, 0, 0], 8_081).into(), trickle);
    api.apply("ProxySettings", &format!("{SYSTEM}/default"), "spec: {responseTimeout: 1h}");
    api.apply("Service", "shop/slow", "spec: {ports: [{port: 80}]}");
    let slice = endpoint_slice("slow", &[machines::address(0)], "[{name: '', port: 8081}]");
    api.apply("EndpointSlice", "shop/slow", &slice);
    add_ingress(api, "slow", ("/", "slow"), &["proxy-read-timeout=1"]);
    await_result("the whole stream", &".".repeat(30), || {
        get(on_machine(0, 80), "slow.test/stream", &[]).unwrap_or_default().text()
    });
    await_outcome(on_machine(0, 80), "slow.test/silent", "504");
}

fn uses_tls_on_both_sides(api: &ApiServer) {
    let (authority, unknown) = (Authority::new(), Authority::new());
    let own = unknown.issue("backend", "backend.test");
    let mut server = Command::new("openssl");
    server.args(["s_server", "-www", "-accept", "8443", "-cert"]).arg(own.certificate);
    let _backend = Process::start(server.arg("-key").arg(own.key));
    api.apply("Service", "shop/tls", "spec: {ports: [{port: 80}]}");
    let slice = endpoint_slice("tls", &[machines::address(0)], "[{name: '', port: 8443}]");
    api.apply("EndpointSlice", "shop/tls", &slice);
    add_ingress(api, "secure", ("/", "tls"), &["backend-protocol=HTTPS"]);
    await_result("the redirect", "https://secure.test/x", || {
        response_header("secure.test/x", &["X-Forwarded-Proto:https"], "location")
    });

    let issued = authority.issue("secure", "secure.test");
    let [certificate, key] =
        [issued.certificate, issued.key].map(|it| fs::read_to_string(it).expect("PEM"));
    let data = json!({"tls.crt": certificate, "tls.key": key});
    api.apply("Secret", "shop/secure", &format!("type: kubernetes.io/tls\nstringData: {data}"));
    await_result("the page of openssl", "true", || {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--noproxy", "*", "--cacert"]).arg(authority.file());
        curl.args(["--connect-to", &format!("::{}", on_machine(0, 443)), "https://secure.test/"]);
        String::from_utf8_lossy(&tools::run(&mut curl, LIMIT).stdout)
            .contains("s_server")
            .to_string()
    });
}

/// Sends a GET with curl to the server name `NAME.test`. Returns the echoed request and the status.
fn get_with_certificate(name: &str, own: Option<&Certificate>, headers: &[&str]) -> String {
    let mut curl = Command::new("curl");
    curl.args(["--silent", "--insecure", "--noproxy", "*", "--write-out", "%{http_code}"]);
    curl.args(["--connect-to", &format!("::{}", on_machine(0, 443))]);
    curl.args(headers.iter().flat_map(|header| ["--header", *header]));
    if let Some(own) = own {
        curl.arg("--cert").arg(&own.certificate).arg("--key").arg(&own.key);
    }

    let output = tools::run(curl.arg(format!("https://{name}.test/")), LIMIT);
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn verifies_the_clients_of_each_host(api: &ApiServer) {
    let first = Authority::new();
    let second = Authority::new();
    for (name, authority) in [("shop/first", &first), ("shop/second", &second)] {
        let data = json!({"ca.crt": fs::read_to_string(authority.file()).expect("PEM")});
        api.apply("Secret", name, &format!("stringData: {data}"));
    }
    let ada = first.issue("ada", "ada");
    let bob = second.issue("bob", "bob");

    let required = ["auth-tls-secret=shop/first", "auth-tls-pass-certificate-to-upstream=true"];
    add_ingress(api, "secure-a", ("/", "a"), &required);
    let optional = ["auth-tls-secret=shop/second", "auth-tls-verify-client=optional"];
    add_ingress(api, "secure-b", ("/", "a"), &[optional[0], optional[1], "ssl-redirect=false"]);
    let status = |name: &str, own: Option<&Certificate>, headers: &[&str]| {
        let text = get_with_certificate(name, own, headers);
        text[text.len() - 3..].to_owned()
    };
    await_result("the first host", "200", || status("secure-a", Some(&ada), &[]));
    await_result("the second host", "200", || status("secure-b", Some(&bob), &[]));

    let own_headers = ["ssl-client-verify: mine", "ssl-client-cert: mine", "ssl-client-x: mine"];
    let head = get_with_certificate("secure-a", Some(&ada), &own_headers);
    assert_eq!(http::header(&head, "ssl-client-verify"), Some("SUCCESS"));
    assert_eq!(http::header(&head, "ssl-client-subject-dn"), Some("CN=ada"));
    assert_eq!(http::header(&head, "ssl-client-issuer-dn"), Some("CN=authority"));
    assert!(head.contains("-----BEGIN%20CERTIFICATE-----%0A") && !head.contains("mine"), "{head}");
    let head = get_with_certificate("secure-b", None, &own_headers);
    assert_eq!(http::header(&head, "ssl-client-verify"), Some("NONE"));
    assert!(!head.contains("mine"), "{head}");

    assert_eq!(status("secure-a", None, &[]), "000");
    assert_eq!(status("secure-a", Some(&bob), &[]), "000");
    assert_eq!(status("secure-b", Some(&bob), &["Host: secure-a.test"]), "421");
    assert_eq!(status("secure-b", Some(&bob), &["Host: secure.test"]), "421");
    assert_eq!(status("secure", None, &["Host: secure-a.test"]), "421");
    await_outcome(on_machine(0, 80), "secure-a.test/", "308");
    await_outcome(on_machine(0, 80), "secure-b.test/", "403");

    add_ingress(api, "plain", ("/", "a"), &[optional[0], "auth-tls-verify-client=off"]);
    await_outcome(on_machine(0, 80), "plain.test/", "a");
    let mut client = HttpClient::connect(on_machine(0, 80));
    client
        .send("GET / HTTP/1.1\r\nHost: plain.test\r\nSSL_client-verify: mine\r\nx_y: kept\r\n\r\n");
    let head = client.response().text();
    assert!(head.contains("x_y: kept") && !head.contains("mine"), "{head}");

    let ticket = second.dir.path("ticket");
    let is_resumed = |name: &str, ticket_flag: &str| {
        let mut client = Command::new("openssl");
        client.args(["s_client", "-tls1_2", "-servername", name, ticket_flag]).arg(&ticket);
        client.arg("-connect").arg(on_machine(0, 443).to_string());
        client.arg("-cert").arg(&bob.certificate).arg("-key").arg(&bob.key);
        String::from_utf8_lossy(&tools::run(&mut client, LIMIT).stdout).contains("Reused,")
    };
    assert!(!is_resumed("secure-b.test", "-sess_out"));
    assert!(is_resumed("secure-b.test", "-sess_in"));
    assert!(!is_resumed("secure-a.test", "-sess_in"));
}

/// A TLS 1.3 connection of `openssl s_client` to `secure-c.test`.
struct TlsClient {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl TlsClient {
    /// `ticket_flag` is `-sess_out` to store the session in `ticket`, or `-sess_in` to resume it.
    fn connect(own: Option<&Certificate>, ticket_flag: &str, ticket: &Path) -> Self {
        let mut command = Command::new("openssl");
        command.args(["s_client", "-quiet", "-tls1_3", "-servername", "secure-c.test"]);
        command.arg("-connect").arg(on_machine(0, 443).to_string()).arg(ticket_flag).arg(ticket);
        if let Some(own) = own {
            command.arg("-cert").arg(&own.certificate).arg("-key").arg(&own.key);
        }

        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut child = command.spawn().expect("openssl runs");
        let output = BufReader::new(child.stdout.take().expect("a pipe"));
        Self { child, output }
    }

    /// Sends a GET, and returns its status. `None` if the connection has ended.
    fn status(&mut self) -> Option<u16> {
        let input = self.child.stdin.as_mut().expect("a pipe");
        input.write_all(b"GET / HTTP/1.1\r\nHost: secure-c.test\r\n\r\n").ok()?;

        // The body of the previous response consists of whole lines.
        let mut lines = (&mut self.output).lines().map_while(Result::ok);
        lines.find_map(|line| line.strip_prefix("HTTP/1.1 ")?.get(..3)?.parse().ok())
    }
}

impl Drop for TlsClient {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn a_changed_client_ca_ends_connections_and_sessions(api: &ApiServer) {
    let old = Authority::new();
    let new = Authority::new();
    let ada = old.issue("ada", "ada");
    let bob = new.issue("bob", "bob");
    let trust = |authority: &Authority, client: &Certificate| {
        let data = json!({"ca.crt": fs::read_to_string(authority.file()).expect("PEM")});
        api.apply("Secret", "shop/changing", &format!("stringData: {data}"));
        await_result("the client of the CA", "true", || {
            get_with_certificate("secure-c", Some(client), &[]).ends_with("200").to_string()
        });
    };
    add_ingress(api, "secure-c", ("/", "a"), &["auth-tls-secret=shop/changing"]);
    trust(&old, &ada);

    // The tickets precede the first response. Only a resumed session needs no certificate.
    let ticket = old.dir.path("ticket");
    let mut open = TlsClient::connect(Some(&ada), "-sess_out", &ticket);
    assert_eq!(open.status(), Some(200));
    assert_eq!(TlsClient::connect(None, "-sess_in", &ticket).status(), Some(200));

    trust(&new, &bob);
    await_result("the old connection", "Some(421)", || format!("{:?}", open.status()));
    assert_eq!(open.status(), None);
    await_result("the old ticket", "None", || {
        format!("{:?}", TlsClient::connect(Some(&ada), "-sess_in", &ticket).status())
    });
}

fn limits_the_depth_of_client_chains(api: &ApiServer) {
    let root = Authority::new();
    let intermediate = Authority::new();
    let direct = root.issue("ada", "ada");
    let indirect = intermediate.issue("bob", "bob");

    let mut sign = Command::new("openssl");
    sign.args(["x509", "-in"]).arg(intermediate.file()).arg("-CA").arg(root.file());
    let signed = tools::must(sign.arg("-CAkey").arg(root.dir.path("ca.key")), LIMIT);
    let leaf = fs::read_to_string(&indirect.certificate).expect("PEM");
    fs::write(&indirect.certificate, leaf + &signed).expect("the chain");

    let data = json!({"ca.crt": fs::read_to_string(root.file()).expect("PEM")});
    api.apply("Secret", "shop/root", &format!("stringData: {data}"));
    let await_status = |client: &Certificate, expected: &str| {
        await_result("the status", expected, || {
            let text = get_with_certificate("secure-d", Some(client), &[]);
            text[text.len() - 3..].to_owned()
        });
    };

    for (depth, status) in [(1, "200"), (0, "000")] {
        let depth = format!("auth-tls-verify-depth={depth}");
        let error_page = "auth-tls-error-page=https://help.test/";
        add_ingress(
            api,
            "secure-d",
            ("/", "a"),
            &["auth-tls-secret=shop/root", &depth, error_page],
        );

        await_status(&indirect, status);
        await_status(&direct, "200");
    }
}

/// Sends the head of the response to `/held`, and never its body. Other paths get an empty response.
fn hold(line: &mut Line, request: &ScriptRequest) -> io::Result<bool> {
    let len = u8::from(request.target == "/held");
    line.head(&format!("Content-Length: {len}\r\n")).map(|()| true)
}

fn limits_the_parallel_requests_of_each_client(api: &ApiServer) {
    let _backend = Upstream::with(([0, 0, 0, 0], 8_082).into(), hold);
    api.apply("Service", "shop/holding", "spec: {ports: [{port: 80}]}");
    let slice = endpoint_slice("holding", &[machines::address(0)], "[{name: '', port: 8082}]");
    api.apply("EndpointSlice", "shop/holding", &slice);
    add_ingress(api, "parallel", ("/", "holding"), &["limit-connections=2"]);
    await_outcome(on_machine(0, 80), "parallel.test/", "200");

    let mut held = Vec::new();
    await_result("two requests in progress", "2", || {
        let mut client = HttpClient::connect(on_machine(0, 80));
        client.send("GET /held HTTP/1.1\r\nHost: parallel.test\r\n\r\n");
        if client.head().expect("a response").status == 200 {
            held.push(client);
        }
        held.len().to_string()
    });
    assert_eq!(get(on_machine(0, 80), "parallel.test/", &[]).expect("a response").status, 503);

    held.pop().expect("a client").reset_on_drop();
    await_outcome(on_machine(0, 80), "parallel.test/", "200");
}

fn limits_the_rate_of_each_client(api: &ApiServer) {
    let status = |url: &str| get(on_machine(0, 80), url, &[]).unwrap_or_default().status;
    let limits = ["limit-rpm=1", "limit-burst-multiplier=2", "limit-connections=5"];
    add_ingress(api, "limited", ("/", "a"), &limits);
    await_outcome(on_machine(0, 80), "limited.test/", "a");
    assert_eq!([(); 2].map(|()| status("limited.test/other")), [200; 2]);
    await_outcome(on_machine(0, 80), "limited.test/", "503");

    let exempt = format!("limit-whitelist={}/24", machines::address(0));
    add_ingress(api, "exempt", ("/", "a"), &["limit-rpm=1", &exempt]);
    await_outcome(on_machine(0, 80), "exempt.test/", "a");
    assert_eq!([(); 10].map(|()| status("exempt.test/")), [200; 10]);
}
