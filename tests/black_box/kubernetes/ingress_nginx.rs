//! Sends the same requests to an Ingress, and to nginx with the directives that its annotations stand
//! for in ingress-nginx. Where that controller uses Lua, plain directives have the same effect.

mod cases;

use std::fs;
use std::net::TcpStream;
use std::process::Command;

use serde_json::{Value, json};
use support::certificates::{Authority, Certificate};
use support::http_server::Upstream;
use support::kubernetes::{ApiServer, LIMIT, Process, endpoint_slice};
use support::machines::{self, Machines};
use support::{eventually, http, root, tools};

use super::{add_service, await_outcome, on_machine, start_backends};
use cases::{CASES, Case};

/// The ports for HTTP and HTTPS.
const GATEWAY_PORTS: [u16; 2] = [80, 443];
const NGINX_PORTS: [u16; 2] = [7_080, 7_443];
/// A backend that sends no response.
const SILENT_PORT: u16 = 7_001;
/// A backend with TLS.
const TLS_PORT: u16 = 7_002;

/// The servers that both proxies call: a backend with TLS, and the service of `auth-url`.
const SHARED_SERVERS: &str = r#"
server { listen 7002 ssl; location / { proxy_pass http://127.0.0.1:3001; } }
server {
  listen 7003;
  location /token { if ($http_x_token != valid) { return 401; } add_header X-User ann; return 200; }
  location /post { if ($request_method != POST) { return 403; } return 200; }
  location /host { if ($http_x_forwarded_host = "") { return 403; } return 200; }
  location /ada {
    if ($http_ssl_client_verify != SUCCESS) { return 403; }
    if ($http_ssl_client_subject_dn != "CN=ada") { return 403; }
    return 200;
  }
}"#;

fn host(index: usize) -> String {
    format!("case{index}.test")
}

fn add_ingress(api: &ApiServer, name: &str, host: &str, case: &Case) {
    let annotation = |text: &&str| {
        let (name, value) = text.split_once('=').expect("NAME=VALUE");
        (format!("nginx.ingress.kubernetes.io/{name}"), value.to_owned())
    };
    let annotations: Value = case.annotations.iter().map(annotation).collect();

    let backend = json!({"service": {"name": case.service, "port": {"number": 80}}});
    let path = json!({"path": case.path, "pathType": "ImplementationSpecific", "backend": backend});
    let mut spec = json!({"ingressClassName": "corelane", "rules": [{"host": host, "http": {"paths": [path]}}]});
    if case.has_tls {
        spec["tls"] = json!([{"hosts": [host], "secretName": "site"}]);
    }
    api.apply(
        "Ingress",
        &format!("shop/{name}"),
        &format!("  annotations: {annotations}\nspec: {spec}"),
    );
}

fn add_objects(api: &ApiServer, authority: &Authority, site: &Certificate, users: &str) {
    api.apply("Namespace", "shop", "");
    add_service(api, "shop", "a", "a");
    add_service(api, "shop", "b", "b");
    for (name, port) in [("silent", SILENT_PORT), ("tls", TLS_PORT)] {
        let id = format!("shop/{name}");
        let ports = format!("[{{name: '', port: {port}}}]");
        api.apply("Service", &id, "spec: {ports: [{port: 80}]}");
        api.apply("EndpointSlice", &id, &endpoint_slice(name, &[machines::address(0)], &ports));
    }

    let read = |path| fs::read_to_string(path).expect("PEM");
    let pair =
        json!({"tls.crt": read(site.certificate.clone()), "tls.key": read(site.key.clone())});
    api.apply("Secret", "shop/site", &format!("type: kubernetes.io/tls\nstringData: {pair}"));
    api.apply(
        "Secret",
        "shop/ca",
        &format!("stringData: {}", json!({"ca.crt": read(authority.file())})),
    );
    api.apply("Secret", "shop/users", &format!("stringData: {}", json!({"auth": users})));

    for (index, case) in CASES.iter().enumerate() {
        add_ingress(api, &format!("case{index}"), &host(index), case);
        if !case.canary.is_empty() {
            let canary = Case { annotations: case.canary, service: "b", ..Case::PLAIN };
            add_ingress(api, &format!("canary{index}"), &host(index), &canary);
        }
    }
    add_ingress(api, "ready", "ready.test", &Case::PLAIN);
}

/// Starts nginx in the folder of `authority`, which has its certificates and passwords.
fn start_nginx(authority: &Authority) -> Process {
    let [http, https] = NGINX_PORTS;
    let mut text = "user root; daemon off; master_process off; pid pid; events {}\n\
                    http { access_log off; ssl_certificate site.crt; ssl_certificate_key site.key;\n\
                    limit_req_status 503; limit_conn_status 503; proxy_http_version 1.1;\n"
        .to_owned();
    for kind in ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"] {
        text += &format!("{kind}_temp_path {kind};\n");
    }

    for (index, case) in CASES.iter().enumerate() {
        let body = case.server.replace("PASS", "proxy_pass http://127.0.0.1:3001;");
        let name = host(index);
        text += &format!(
            "{}\nserver {{ listen {http}; listen {https} ssl; server_name {name};\n{body}\n}}\n",
            case.http
        );
    }
    let file = authority.dir.write("nginx.conf", &format!("{text}{SHARED_SERVERS}\n}}\n"));

    let mut nginx = Command::new("nginx");
    let nginx = Process::start(
        nginx.args(["-e", "stderr", "-p"]).arg(&authority.dir.0).arg("-c").arg(file),
    );
    eventually("nginx listens", LIMIT, || TcpStream::connect(on_machine(0, http)).is_ok());
    nginx
}

/// Sends a request with curl, and describes the status, the backend's request line and the `compared`
/// headers.
fn observe(
    authority: &Authority,
    ports: [u16; 2],
    host: &str,
    request: &str,
    case: &Case,
) -> String {
    let mut words = request.split(' ');
    let (scheme, path) = words.next().and_then(|it| it.split_once(':')).expect("SCHEME:PATH");
    let port = ports[usize::from(scheme == "https")];

    let mut curl = Command::new("curl");
    curl.current_dir(&authority.dir.0).args([
        "-sik",
        "--http1.1",
        "--path-as-is",
        "--noproxy",
        "*",
    ]);
    curl.args(["--connect-to", &format!("::{}", on_machine(0, port))]);
    let output = tools::run(curl.args(words).arg(format!("{scheme}://{host}{path}")), LIMIT);
    let text = String::from_utf8_lossy(&output.stdout);

    // nginx refuses a client certificate with 400, and the gateway within the handshake.
    let status = text.get(9..12).unwrap_or("400").replace("204", "200");
    let mut seen = vec![status];

    let (_, body) = text.split_once("\r\n\r\n").unwrap_or_default();
    let forwarded = if http::header(&text, "x-backend").is_some() { body } else { "" };
    seen.extend(forwarded.lines().next().map(String::from));

    for name in case.compared {
        let value = match name.strip_prefix('>') {
            Some(name) => http::header(forwarded, name),
            None => http::header(&text, name),
        };
        seen.extend(value.map(|value| format!("{name}: {}", (case.normalize)(value))));
    }
    seen.join("; ")
}

#[test]
#[ignore = "ci: needs root"]
fn annotations_have_the_effect_of_their_nginx_directives() {
    let machines = Machines::new(1);
    machines.on(0, || {
        let authority = Authority::new();
        let site = authority.issue("site", "*.test");
        authority.issue("ada", "ada");
        authority.issue("bob", "bob");
        let hash = tools::must(Command::new("openssl").args(["passwd", "-apr1", "secret"]), LIMIT);
        let users = format!("ada:{hash}");
        authority.dir.write("users", &users);

        let _backends = start_backends();
        let _silent = Upstream::with(([0, 0, 0, 0], SILENT_PORT).into(), |_, _| Ok(true));
        let _nginx = start_nginx(&authority);

        let api = ApiServer::start();
        api.install_chart("corelane", &["gateway.ingress.rateLimits=true", "gateway.ingress.nginxHeaders=true"]);
        add_objects(&api, &authority, &site, &users);
        let _gateway = api.run(&api.container_of("corelane")).started();
        await_outcome(on_machine(0, 80), "ready.test/", "a");

        let mut differences = Vec::new();
        for (index, case) in CASES.iter().enumerate() {
            for (status, request) in case.requests {
                let [own, nginx] = [GATEWAY_PORTS, NGINX_PORTS]
                    .map(|ports| observe(&authority, ports, &host(index), request, case));

                if own != nginx || !nginx.starts_with(&status.to_string()) {
                    let annotations = [case.annotations, case.canary].concat();
                    differences.push(format!(
                        "{annotations:?} {request}, expected {status}\n  gateway: {own}\n  nginx:   {nginx}"
                    ));
                }
            }
        }
        assert!(differences.is_empty(), "{}", differences.join("\n"));
    });
}

#[test]
fn each_documented_annotation_is_compared() {
    let page = fs::read_to_string(root().join("docs/reference/ingress.md")).expect("the page");
    let (_, table) = page.split_once("| annotations | notes |").expect("the table");
    let rows = table.lines().skip(2).take_while(|line| line.starts_with('|'));
    let cells = rows.map(|row| row.split('|').nth(1).expect("a cell"));
    let documented: Vec<_> = cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).collect();
    assert!(documented.len() > 50, "{documented:?}");

    let used = CASES.iter().flat_map(|case| case.annotations.iter().chain(case.canary));
    let known: Vec<_> = used.filter_map(|text| text.split('=').next()).collect();

    // The page abbreviates names to endings such as `-code`.
    for name in documented {
        let is_meant = |own: &&str| *own == name || name.starts_with('-') && own.ends_with(name);
        assert!(known.iter().any(is_meant), "{name} has no case");
    }
}
