//! Tests `corelane convert` by sending the same requests to the real nginx or Caddy and to a node
//! with the converted configuration. The files in `tests/convert` list the requests in comments.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Output};
use std::{fs, io};

use support::daemon::Daemon;
use support::http_client::HttpClient;
use support::http_node::{Folder, configured};
use support::http_server::{Line, ScriptRequest, Upstream};
use support::node::binary;
use support::peer::free_address;
use support::{Node, Options, tools};

use super::tls::LIMIT;

const COMPARED_HEADERS: [&str; 7] = [
    "location",
    "cache-control",
    "content-encoding",
    "x-frame-options",
    "x-test-allow",
    "x-test-backend",
    "x-test-channel",
];

const NGINX_MAIN: &str = "daemon off; master_process off; pid nginx.pid; error_log stderr; events {}
http {
    types { text/html html; text/css css; text/plain txt; }
    access_log off;
    client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; uwsgi_temp_path tmp; scgi_temp_path tmp;
    include site*.conf;
}";
const CADDY_MAIN: &str =
    "{\n\tadmin off\n\tauto_https off\n\tdefault_bind 127.0.0.1\n}\nimport site.caddy\n";

/// Responds with the parts of the request that the configurations change.
fn echo(line: &mut Line, request: &ScriptRequest) -> io::Result<bool> {
    while line.piece()?.is_some() {}
    let headers =
        ["host", "x-test-client", "x-test-scheme", "x-test-secret", "x_test_secret", "x-test-uri"]
            .map(|name| request.field(name));
    let body = format!("{} {} {headers:?}", request.method, request.target);
    line.head(&format!("X-Test-Backend: yes\r\nContent-Length: {}\r\n", body.len()))?;
    line.write(body).map(|()| true)
}

/// Sends a request, and returns the parts of the response that must match between servers. Each
/// server has its own default error pages.
fn observe(server: SocketAddr, request: &str) -> String {
    let words: Vec<_> = request.splitn(4, ' ').collect();
    let (host, method, target, header) =
        (words[0], words[1], words[2], words.get(3).unwrap_or(&"Accept: */*"));
    let header = header.replace(" | ", "\r\n");
    let mut client = HttpClient::connect(server);
    client.send(format!(
        "{method} {target} HTTP/1.1\r\nHost: {host}\r\nContent-Length: 0\r\n{header}\r\n\r\n"
    ));
    let response = client.try_answer(method == "HEAD").expect("a response");
    let lines = response.head.lines().filter_map(|line| line.split_once(": "));
    let headers =
        lines.map(|(name, value)| (name.to_ascii_lowercase(), value)).filter(|(name, value)| {
            COMPARED_HEADERS.contains(&&**name) && (response.status < 400 || *value != "no-store")
        });
    let text = String::from_utf8_lossy(&response.body);
    let is_compared = response.status < 300 && response.field("content-encoding").is_none()
        || text.starts_with("error.html");
    let body = if is_compared { &*text } else { "" };
    format!("{} {:?} {body:.200}", response.status, headers.collect::<BTreeSet<_>>())
}

fn convert(server: &str, file: &Path) -> Output {
    tools::run(Command::new(binary()).args(["convert", server]).arg(file), LIMIT)
}

fn start_converted(dir: &Folder, converted: &Output) -> Node {
    let documents = String::from_utf8_lossy(&converted.stdout);
    // The test node has its own `--http`.
    let flags = documents.lines().next().expect("the flags").split(' ').skip(4);
    let options = flags.fold(Options::default(), |options, flag| options.arg(flag));
    Node::start_with(configured(options, &dir.write("converted.yaml", &documents)))
}

fn compare(server: &str, name: &str) {
    let (dir, address) = (Folder::new(), free_address());
    let upstream = Upstream::with(([127, 0, 0, 1], 0).into(), echo);
    for file in
        ["index.html", "error.html", "notes.txt", ".env", "docs/index.html", "assets/app.css"]
    {
        let path = dir.path("root").join(file);
        fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
        fs::write(path, format!("{file} ").repeat(100)).expect("write");
    }
    let source = fs::read_to_string(support::root().join("tests/convert").join(name))
        .expect("the configuration");
    let site = source
        .replace("PORT", &address.port().to_string())
        .replace("BACKEND", &upstream.addr.port().to_string());
    let site = site.replace("ROOT", &dir.path("root").display().to_string());
    let mut command = Command::new(server);
    let (main, site_name) = if server == "nginx" {
        command.args(["-e", "stderr", "-c", "main", "-p"]).arg(&dir.0);
        (NGINX_MAIN, "site.conf")
    } else {
        command.args(["run", "--adapter", "caddyfile", "--config", "main"]).current_dir(&dir.0);
        command.envs(["HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME"].map(|name| (name, &dir.0)));
        (CADDY_MAIN, "site.caddy")
    };
    let (main, _) = (dir.write("main", main), dir.write(site_name, &site));
    let requests: Vec<_> =
        site.lines().filter_map(|line| line.trim().strip_prefix("# > ")).collect();
    let original = Daemon::start(&mut command, dir.path("log"), &[address]);
    let expected: Vec<_> = requests.iter().map(|request| observe(address, request)).collect();
    drop(original);

    let converted = convert(server, &main);
    assert!(converted.status.success(), "{}", String::from_utf8_lossy(&converted.stderr));
    let _node = start_converted(&dir, &converted);
    let results = requests
        .iter()
        .zip(expected)
        .map(|(request, expected)| (request, expected, observe(address, request)));
    let differences: Vec<_> = results.filter(|(_, expected, got)| expected != got).collect();
    assert!(
        requests.len() > 10 && differences.is_empty(),
        "{differences:#?}\n{}",
        String::from_utf8_lossy(&converted.stdout)
    );

    dir.write(site_name, &format!("\u{feff}{}", site.replace("    ", "\t").replace('\n', "\r\n")));
    assert_eq!(convert(server, &main).stdout, converted.stdout, "with BOM, CRLF and tabs");
}

#[test]
fn nginx_application() {
    compare("nginx", "application.conf");
}

#[test]
fn nginx_rewrites() {
    compare("nginx", "rewrites.conf");
}

#[test]
fn nginx_details() {
    compare("nginx", "details.conf");
}

#[test]
fn nginx_locations() {
    compare("nginx", "locations.conf");
}

#[test]
fn nginx_guards() {
    compare("nginx", "guards.conf");
}

#[test]
fn nginx_real_ip() {
    compare("nginx", "real_ip.conf");
}

#[test]
fn caddy_guards() {
    compare("caddy", "guards.caddy");
}

#[test]
fn caddy_details() {
    compare("caddy", "details.caddy");
}

#[test]
fn caddy_application() {
    compare("caddy", "application.caddy");
}

#[test]
fn caddy_rewrites() {
    compare("caddy", "rewrites.caddy");
}

#[test]
fn unconverted_access_rules_deny_and_fail_the_command() {
    let nginx = "server { listen 127.0.0.1:PORT; location / { return 200; }\nlocation /private { auth_request /check; root /srv; } }";
    let caddy = "http://:PORT {\n\tforward_auth /private* 127.0.0.1:9\n\trespond 200\n}";
    for (server, text) in [("nginx", nginx), ("caddy", caddy)] {
        let (dir, address) = (Folder::new(), free_address());
        let converted =
            convert(server, &dir.write("site", &text.replace("PORT", &address.port().to_string())));
        let errors = String::from_utf8_lossy(&converted.stderr);
        assert!(converted.status.code() == Some(1) && errors.contains("site:2: "), "{errors}");
        let _node = start_converted(&dir, &converted);
        assert_eq!(
            ["/", "/private/a"].map(|path| HttpClient::connect(address).get(path).status),
            [200, 403]
        );
    }
}

#[test]
fn directives_that_protect_files_are_not_dropped() {
    let dir = Folder::new();
    for (directives, reported, expected) in [
        (
            r"index index.php; location ~ \.php$ { fastcgi_pass a:1; }",
            "index.php belongs",
            "[no-index-file]",
        ),
        ("include missing/*.conf;", "missing/*.conf cannot be read", "status: 403"),
        (
            "set_real_ip_from balancer.test; allow 10.0.0.0/8; deny all;",
            "a trusted proxy has no address",
            "status: 403",
        ),
        (
            "location /a { set_real_ip_from ::1; deny 10.0.0.1; } \
             location /b { set_real_ip_from ::2; deny 10.0.0.1; }",
            "trusts proxies in one way",
            "status: 403",
        ),
        (
            r"location /a/ { deny all; location ~ (.)\1 { return 200; } }",
            "all paths that it could match are denied",
            "status: 403",
        ),
        (
            "location / { try_files $uri /app.html; } location = /app.html { deny all; }",
            "a missing file can lead",
            "StaticFiles",
        ),
        (
            "location / { try_files $uri /app.html; } location = /app.html { deny 10.0.0.1; }",
            "the fallback has its own address list",
            "AccessPolicy",
        ),
        ("disable_symlinks on;", "disable_symlinks: not converted", "StaticFiles"),
        (
            "if (-f /srv/down.html) { return 503; }",
            "/srv/down.html is taken as false",
            "StaticFiles",
        ),
    ] {
        let converted =
            convert("nginx", &dir.write("site", &format!("server {{ root /srv; {directives} }}")));
        let [out, errors] =
            [&converted.stdout, &converted.stderr].map(|it| String::from_utf8_lossy(it));
        assert!(
            !converted.status.success() && errors.contains(reported) && out.contains(expected),
            "{errors}{out}"
        );
    }
}

#[test]
fn an_unknown_order_of_caddy_directives_denies() {
    let paths: Vec<_> = (0..20).map(|n| format!("respond /{n} 200")).collect();
    let site = format!(":80 {{\n@put method PUT\nrespond @put 405\n{}\n}}", paths.join("\n"));
    let converted = convert("caddy", &Folder::new().write("site", &site));
    let [out, errors] =
        [&converted.stdout, &converted.stderr].map(|it| String::from_utf8_lossy(it));
    assert!(errors.contains("the block denies") && !out.contains("status: 200"), "{errors}{out}");
}

#[test]
fn a_timeout_can_be_in_milliseconds() {
    let site =
        "server { location / { proxy_pass http://127.0.0.1:9; proxy_read_timeout 300000ms; } }";
    let converted = convert("nginx", &Folder::new().write("site", site));
    let documents = String::from_utf8_lossy(&converted.stdout);
    assert!(documents.contains("responseTimeout: 300s"), "{documents}");
}

/// The Caddy of Debian 12 is too old for `client_ip`, so this test has no original.
#[test]
fn client_ip_is_the_first_address_of_its_header() {
    let (dir, address) = (Folder::new(), free_address());
    let options = "servers {\ntrusted_proxies static 127.0.0.1\nclient_ip_headers X-Client\n}";
    let site = "@blocked client_ip 192.0.2.1\nrespond @blocked 403";
    let text = format!("{{\n{options}\n}}\n:{} {{\n{site}\n}}", address.port());
    let converted = convert("caddy", &dir.write("site", &text));
    assert!(converted.status.success(), "{}", String::from_utf8_lossy(&converted.stderr));
    let _node = start_converted(&dir, &converted);
    for (header, status) in [
        ("X-Client: 192.0.2.1, 192.0.2.2", "403"),
        ("X-Client: 192.0.2.2, 192.0.2.1", "200"),
        ("X-Forwarded-For: 192.0.2.1", "200"),
    ] {
        assert_eq!(&observe(address, &format!("a.test GET / {header}"))[..3], status, "{header}");
    }
}

#[test]
fn invalid_files_give_an_error_and_no_documents() {
    let dir = Folder::new();
    for server in ["nginx", "caddy"] {
        for (text, expected) in
            [("", "no site"), ("a.test {\n", "site:"), ("a \"b {\n}\n", "site:1")]
        {
            let converted = convert(server, &dir.write("site", text));
            let errors = String::from_utf8_lossy(&converted.stderr);
            assert!(
                converted.status.code() == Some(1)
                    && converted.stdout.is_empty()
                    && errors.contains(expected),
                "{errors}"
            );
        }
    }
}

#[test]
fn a_replaced_x_forwarded_for_loses_the_entries_of_a_trusted_proxy() {
    let upstream = Upstream::with(([127, 0, 0, 1], 0).into(), |line, request| {
        let addresses = format!("{:?}", request.field("x-forwarded-for"));
        line.head(&format!("Content-Length: {}\r\n", addresses.len()))?;
        line.write(addresses).map(|()| true)
    });
    let (dir, address) = (Folder::new(), free_address());
    let [replace, append] = ["remote_addr", "proxy_add_x_forwarded_for"].map(|variable| {
        format!(
            "proxy_set_header X-Forwarded-For ${variable}; proxy_pass http://{};",
            upstream.addr
        )
    });
    let site = format!(
        "server {{ listen {address}; set_real_ip_from 127.0.0.1; real_ip_header X-Forwarded-For; \
         location /replace {{ {replace} }} location /append {{ {append} }} }}"
    );
    let _node = start_converted(&dir, &convert("nginx", &dir.write("site", &site)));
    let [replaced, appended] = ["replace", "append"].map(|path| {
        observe(address, &format!("a GET /{path} X-Forwarded-For: 10.0.0.1, 192.0.2.1"))
    });
    assert!(replaced.contains("192.0.2.1") && !replaced.contains("10.0.0.1"), "{replaced}");
    assert!(appended.contains("10.0.0.1, 192.0.2.1, 127.0.0.1"), "{appended}");
}
