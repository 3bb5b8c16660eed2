//! FastCGI with Debian's PHP-FPM: `php://`, the permission, and converted sites beside nginx.

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use support::commands::{apply, must};
use support::http_client::{HttpClient, Response};
use support::http_node::Folder;
use support::http_server::Upstream;
use support::peer::free_address;
use support::{Node, Options, eventually};

use super::convert_original::{convert, start_converted};

const SOON: Duration = Duration::from_secs(30);

const SCRIPTS: &str =
    "index.php remote.php admin.php docs/index.php uploads/x.php config/config.php";
/// Files with PHP's source that are no scripts.
const SOURCES: &str = "a.PHP a.php.bak a.php5 a.phtml a.phar a.inc a.inc.orig .env uploads/a.jpg";
/// Symbolic links, and their targets.
const LINKS: [(&str, &str); 8] = [
    ("site-link", "site"),
    ("site/theme.css", "app.css"),
    ("site/notes.txt", "admin.php"),
    ("site/app.css.gz", "admin.php"),
    ("site/config/index.html", "../a.inc"),
    ("site/alias.php", "admin.php"),
    ("site/outside.php", "../outside.php"),
    ("site/outside.txt", "../outside.php"),
];

/// Parameters that depend on the server, and the headers that only Corelane adds.
const OWN_PARAMETERS: [&str; 9] = [
    "SERVER_SOFTWARE=",
    "SERVER_PORT=",
    "REMOTE_PORT=",
    "REQUEST_TIME",
    "HTTP_X_FORWARDED_",
    "HTTP_FORWARDED=",
    "HTTP_X_REAL_IP=",
    "HTTP_X_REQUEST_ID=",
    "HTTP_CDN_LOOP=",
];

/// A server that is stopped on drop, together with its workers.
struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        let _ = kill_process(Pid::from_child(&self.0), Signal::TERM);
        let _ = self.0.wait();
    }
}

/// The files of a site, and a PHP-FPM with two workers.
struct Site {
    _php: Server,
    root: String,
    socket: String,
    /// An HTTP backend that responds with the target of its request.
    backend: Upstream,
    dir: Folder,
}

fn source(name: &str) -> String {
    fs::read_to_string(support::root().join("tests/php").join(name)).expect("a source")
}

impl Site {
    fn start() -> Self {
        let dir = Folder::new();
        for name in ["site/docs", "site/uploads", "site/config"] {
            fs::create_dir_all(dir.path(name)).expect("a directory");
        }
        for name in SCRIPTS.split(' ').chain(SOURCES.split(' ')) {
            dir.write(&format!("site/{name}"), &source("echo.php"));
        }
        dir.write("site/app.css", "style");
        dir.write("outside.php", &source("echo.php"));
        for (link, target) in LINKS {
            std::os::unix::fs::symlink(target, dir.path(link)).expect("a link");
        }

        let socket = dir.path("php.sock").display().to_string();
        let settings = format!(
            "error_log = {}\n[site]\nlisten = {socket}\npm = static\npm.max_children = 2\n",
            dir.path("php.log").display()
        );
        let child = Command::new(support::tools::installed("/usr/sbin/php-fpm8.2"))
            .args(["-n", "-F", "-R", "-d", "extension=posix", "-d", "log_errors=1", "-y"])
            .arg(dir.write("php.conf", &settings))
            .stdin(Stdio::null())
            .spawn()
            .expect("PHP-FPM runs; apt-get install php-fpm");
        let php = Server(child);
        eventually("PHP listens", SOON, || UnixStream::connect(&socket).is_ok());

        let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
        let backend =
            Upstream::with(any_port, |line, request| line.whole(request.target.as_bytes()));

        let root = dir.path("site").display().to_string();
        Self { _php: php, root, socket, backend, dir }
    }

    fn node(&self) -> Node {
        Node::start_with(self.options())
    }

    fn options(&self) -> Options {
        let options = Options::default().arg("--shards").arg("4");
        let options = options.arg("--proxy").arg(format!("php://{}", self.root));
        options.arg("--php").arg(format!("unix:{}", self.socket))
    }

    /// A file of `tests/php`, for a server at `address`.
    fn configuration(&self, name: &str, address: SocketAddr) -> String {
        source(name)
            .replace("@ROOT@", &self.root)
            .replace("@SOCKET@", &self.socket)
            .replace("@BACKEND@", &self.backend.addr.to_string())
            .replace("@ADDRESS@", &address.to_string())
            .replace("@PORT@", &address.port().to_string())
    }

    /// Converts a configuration, which must succeed, and serves the result at `address`.
    fn converted(&self, server: &str, name: &str, address: SocketAddr) -> Node {
        self.dir.write("parameters", &source("parameters"));
        let output = convert(server, &self.dir.write(name, &self.configuration(name, address)));
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

        start_converted(&self.dir, &output)
    }

    fn nginx(&self, address: SocketAddr) -> Server {
        let main = format!(
            "daemon off; master_process off; pid nginx.pid; error_log nginx.log; events {{}}
            http {{ access_log off; client_body_temp_path tmp; proxy_temp_path tmp;
            fastcgi_temp_path tmp; uwsgi_temp_path tmp; scgi_temp_path tmp;\n{} }}",
            self.configuration("sites.conf", address)
        );
        let child = Command::new("nginx")
            .arg("-p")
            .arg(&self.dir.0)
            .arg("-c")
            .arg(self.dir.write("nginx.conf", &main))
            .stdin(Stdio::null())
            .spawn()
            .expect("nginx runs; apt-get install nginx-light");
        let nginx = Server(child);

        eventually("nginx listens", SOON, || TcpStream::connect(address).is_ok());
        nginx
    }
}

fn send(server: SocketAddr, request: &str) -> Response {
    let mut client = HttpClient::connect(server);
    client.send(request);
    client.response()
}

fn get(server: SocketAddr, host: &str, target: &str) -> Response {
    send(server, &format!("GET {target} HTTP/1.1\r\nHost: {host}\r\nProxy: x\r\nX_A: b\r\n\r\n"))
}

/// The status, and the script that has run.
fn outcome(response: &Response) -> String {
    assert!(!response.text().contains("<?php"), "source code is served: {}", response.head);
    format!("{} {}", response.status, response.field("x-script").unwrap_or("-"))
}

#[test]
#[ignore = "ci: needs php-fpm"]
fn one_flag_runs_only_existing_scripts_and_serves_no_source() {
    let site = Site::start();
    let node = site.node();

    for (target, expected) in [
        ("/", "200 /index.php"),
        ("/a/pretty/url?b", "200 /index.php"),
        ("/docs", "301 -"),
        ("/docs/", "200 /docs/index.php"),
        ("//%61dmin.php/x.php", "200 /admin.php"),
        ("/admin.php?status=418", "418 /admin.php"),
        ("/app.css", "200 -"),
        ("/.env", "200 /index.php"),
        ("/missing.php", "404 -"),
        ("/uploads/a.jpg/x.php", "404 -"),
        ("/admin.php/%0A", "400 -"),
        ("/admin.php/..%2F..%2Fx", "400 -"),
        ("/admin.php.", "200 /index.php"),
        ("/admin.php%20", "200 /index.php"),
        ("/a.PHP", "404 -"),
        ("/a.php.bak", "404 -"),
        ("/a.php5", "404 -"),
        ("/a.%70html", "404 -"),
        ("/a.phar", "404 -"),
        ("/a.inc", "404 -"),
        ("/a.inc.orig", "404 -"),
        ("/theme.css", "200 -"),
        ("/notes.txt", "404 -"),
        ("/config/", "404 -"),
        ("/alias.php", "200 /admin.php"),
        ("/outside.php", "404 -"),
        ("/outside.txt", "200 /index.php"),
    ] {
        assert_eq!(outcome(&get(node.http[0], "a.test", target)), expected, "{target}");
    }

    let compressed = "GET /app.css HTTP/1.1\r\nHost: a\r\nAccept-Encoding: gzip\r\n\r\n";
    assert_eq!(send(node.http[0], compressed).text(), "style");

    let text = get(node.http[0], "a.test", "/admin.php/a%20b?log=first%0Asecond").text();
    assert!(text.contains("\nPATH_INFO=/a b\n") && !text.contains("HTTP_PROXY"), "{text}");
    let text = get(node.http[0], "a.test", "/admin/x/../%2e%2e/public?a").text();
    assert!(text.contains("\nREQUEST_URI=/public?a\n"), "{text}");

    let stream = TcpStream::connect(node.http[0]).expect("a connection");
    let port = stream.local_addr().expect("an address").port();
    let text = HttpClient::over(stream).get("/").text();
    assert!(text.contains(&format!("\nREMOTE_PORT={port}\n")), "{text}");
    assert!(text.contains(&format!("\nSERVER_ADDR={}\n", node.http[0].ip())), "{text}");

    eventually("the error stream is logged", SOON, || {
        get(node.http[0], "a.test", "/?log=first%0Asecond");
        node.output().contains("first")
    });
}

#[test]
#[ignore = "ci: needs php-fpm"]
fn a_new_release_behind_a_link_gets_new_script_names() {
    let site = Site::start();
    fs::create_dir(site.dir.path("next")).expect("a directory");
    site.dir.write("next/index.php", &source("echo.php"));

    let link = site.dir.path("site-link");
    let options = Options::default().arg("--proxy").arg(format!("php://{}", link.display()));
    let node = Node::start_with(options.arg("--php").arg(format!("unix:{}", site.socket)));
    let runs = |release: &str| {
        let script = site.dir.path(release).join("index.php").canonicalize().expect("a script");
        let line = format!("\nSCRIPT_FILENAME={}\n", script.display());
        get(node.http[0], "a.test", "/").text().contains(&line)
    };
    assert!(runs("site"));

    std::os::unix::fs::symlink("next", site.dir.path("new-link")).expect("a link");
    fs::rename(site.dir.path("new-link"), &link).expect("the switch");
    eventually("the new release runs", SOON, || runs("next"));
}

#[test]
#[ignore = "ci: needs php-fpm"]
fn a_server_that_is_down_fails_no_request() {
    let site = Site::start();
    let missing = format!("unix:{}", site.dir.path("missing.sock").display());
    let options = site.options().arg("--php").arg(missing);
    let node = Node::start_with(options.arg("--php").arg(free_address().to_string()));

    let post = "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\nab";
    for _ in 0..8 {
        assert_eq!(outcome(&get(node.http[0], "a", "/")), "200 /index.php");
        assert!(send(node.http[0], post).text().starts_with("BODY=2 "));
    }
}

#[test]
#[ignore = "ci: needs php-fpm"]
fn bodies_arrive_whole_and_a_crash_cuts_the_response() {
    let site = Site::start();
    let node = site.node();
    let mut client = HttpClient::connect(node.http[0]);

    for len in [1, 70_000, 3_000_000] {
        let body = "x".repeat(len);
        client.send(format!("PUT /a HTTP/1.1\r\nHost: a\r\nContent-Length: {len}\r\n\r\n{body}"));
        let sized = client.response().text();
        assert!(sized.starts_with(&format!("BODY={len} ")), "{sized}");

        let chunks = format!("{len:x}\r\n{body}\r\n0\r\n\r\n");
        client.send(format!(
            "POST /a HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n{chunks}"
        ));
        assert_eq!(client.response().text().lines().next(), sized.lines().next());
    }
    assert!(client.get("/?repeat=300000").text() == "0123456789".repeat(300_000));

    client.send("HEAD / HTTP/1.1\r\nHost: a\r\n\r\n");
    assert_eq!(client.try_answer(true).expect("a response").status, 200);

    let with_trailer =
        "POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\nTrailer: A\r\n\r\n";
    assert_eq!(send(node.http[0], with_trailer).status, 411);

    assert!(client.try_get("/?crash").is_err());
    assert_eq!(get(node.http[0], "a", "/").status, 200);
}

#[test]
#[ignore = "ci: needs php-fpm"]
fn applied_filters_need_the_flag_and_no_spelling_passes_a_policy() {
    let site = Site::start();
    let documents = format!(
        "
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {{name: site}}
spec:
  rules:
  - filters: &php [{{type: FastCGI, fastCGI: {{root: '{root}'}}}}]
    backendRefs: &workers [{{url: 'unix:{socket}'}}]
  - name: admin
    matches: [{{path: {{type: Exact, value: /admin.php}}}}, {{path: {{type: Exact, value: /docs/index.php}}}}]
    filters: *php
    backendRefs: *workers
---
apiVersion: corelane.dev/v1
kind: AccessPolicy
metadata: {{name: admin}}
spec:
  targetRefs: [{{kind: HTTPRoute, name: site, sectionName: admin}}]
  rules: [{{action: Deny}}]
",
        root = site.root,
        socket = site.socket
    );
    let data = Folder::new();
    let start = |name: &str, options: Options| {
        let options = options.arg("--data-dir").arg(data.path(name).display().to_string());
        let options = options.arg("--allow-path").arg(site.dir.0.display().to_string());
        let node = Node::start_with(options);
        apply(node.admin, &documents);
        node
    };

    let node = start("without", Options::default());
    eventually("the filter is rejected", SOON, || {
        get(node.http[0], "a", "/").text().contains("fastcgi_not_allowed")
    });

    let node = start("with", Options::default().arg("--allow-fastcgi"));
    eventually("the route is served", SOON, || get(node.http[0], "a", "/").status == 200);
    for target in
        ["/admin.php", "/%61dmin.php", "/admin.php/x", "//admin.php", "//admin.php/", "/docs/"]
    {
        assert_eq!(outcome(&get(node.http[0], "a", target)), "403 -", "{target}");
    }

    let explained = must(node.admin, &["explain", "request", "GET", "http://a/remote.php/dav"]);
    assert!(explained.contains("PATH_INFO=/dav"), "{explained}");
}

#[test]
#[ignore = "ci: needs php-fpm"]
fn the_front_controller_leads_past_no_policy() {
    let site = Site::start();
    let policies = "
apiVersion: corelane.dev/v1
kind: AccessPolicy
metadata: {name: closed}
spec:
  targetRefs: [{kind: HTTPRoute, name: proxy-1}]
  defaultAction: Allow
  rules: [{action: Deny, paths: [/closed, /docs/drafts]}]
---
apiVersion: corelane.dev/v1
kind: RateLimitPolicy
metadata: {name: login}
spec:
  targetRefs: [{kind: HTTPRoute, name: proxy-1}]
  limits: [{name: login, rate: 1, period: 1h, when: {path: /login}}]
";
    let file = site.dir.write("policies.yaml", policies);
    let node = Node::start_with(site.options().arg("--config").arg(file.display().to_string()));

    for (target, expected) in [
        ("/closed", "403 -"),
        ("/index.php/closed", "403 -"),
        ("//%69ndex.php//closed/a?b", "403 -"),
        ("/index.php%2Fclosed", "403 -"),
        ("/index.phpclosed", "403 -"),
        ("/docs/index.php/drafts", "403 -"),
        ("/docs/index.php/closed", "200 /docs/index.php"),
        ("/index.php/open", "200 /index.php"),
        ("/remote.php/closed", "200 /remote.php"),
        ("/index.php/login", "200 /index.php"),
        ("/index.php/login", "429 -"),
        ("/login", "429 -"),
    ] {
        assert_eq!(outcome(&get(node.http[0], "a.test", target)), expected, "{target}");
    }

    let explained = must(node.admin, &["explain", "request", "GET", "http://a/index.php/closed"]);
    assert!(explained.contains("a backend may read the path as /closed"), "{explained}");
}

#[test]
#[ignore = "ci: needs php-fpm"]
fn the_front_controller_leads_past_no_authentication() {
    let site = Site::start();
    let documents = format!(
        "
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {{name: account}}
spec:
  rules:
  - matches: [{{path: {{value: /account}}}}]
    filters:
    - {{type: FastCGI, fastCGI: {{root: '{root}', parameters: {{SCRIPT_FILENAME: '{root}/index.php'}}}}}}
    backendRefs: [{{url: 'unix:{socket}'}}]
---
apiVersion: v1
kind: Secret
metadata: {{name: keys}}
stringData: {{ann: key-of-ann}}
---
apiVersion: corelane.dev/v1
kind: AuthPolicy
metadata: {{name: account}}
spec:
  targetRefs: [{{kind: HTTPRoute, name: account}}]
  apiKey: {{secretRef: {{name: keys}}, header: X-Api-Key}}
",
        root = site.root,
        socket = site.socket
    );
    let file = site.dir.write("account.yaml", &documents);
    let node = Node::start_with(site.options().arg("--config").arg(file.display().to_string()));

    for target in
        ["/account", "/index.php/account", "//%69ndex.php//account/a?b", "/index.phpaccount"]
    {
        let response = get(node.http[0], "a.test", target);
        assert!(matches!(&*outcome(&response), "401 -" | "403 -"), "{target}: {}", response.head);
    }
    assert_eq!(outcome(&get(node.http[0], "a.test", "/index.php/open")), "200 /index.php");

    let with_key = "GET /account HTTP/1.1\r\nHost: a\r\nX-Api-Key: key-of-ann\r\n\r\n";
    assert!(send(node.http[0], with_key).text().contains("\nREMOTE_USER=ann\n"));
}

#[test]
#[ignore = "ci: needs php-fpm"]
fn converted_sites_respond_as_nginx_does() {
    let site = Site::start();
    let ours = free_address();
    let _node = site.converted("nginx", "sites.conf", ours);
    let theirs = free_address();
    let _nginx = site.nginx(theirs);

    for (host, target, expected) in [
        ("wordpress.test", "/", "200 /index.php"),
        ("wordpress.test", "/2026/post/?a=b", "200 /index.php"),
        ("wordpress.test", "/docs/", "200 /docs/index.php"),
        ("wordpress.test", "/admin.php/a%20b?status=418", "418 /admin.php"),
        ("wordpress.test", "/uploads/x.php", "403 -"),
        ("wordpress.test", "//uploads/%78.php", "403 -"),
        ("wordpress.test", "/missing.php", "404 -"),
        ("wordpress.test", "/.env", "403 -"),
        ("nextcloud.test", "/", "200 /index.php"),
        ("nextcloud.test", "/apps/files/", "200 /index.php"),
        ("nextcloud.test", "/remote.php/dav/a%20b", "200 /remote.php"),
        ("nextcloud.test", "/admin.php", "200 /index.php"),
        ("nextcloud.test", "/config/config.php", "404 -"),
        ("nextcloud.test", "/.env", "404 -"),
        ("nextcloud.test", "/app.css?v=1", "200 -"),
        ("laravel.test", "/users/1?a", "200 /index.php"),
        ("laravel.test", "/.env", "403 -"),
        ("directory.test", "/docs/old.php", "200 /docs/index.php"),
        ("directory.test", "/docs/index.php/a", "200 /docs/index.php"),
        ("directory.test", "/admin.php", "200 /admin.php"),
        ("multisite.test", "/blog/admin.php", "200 /admin.php"),
        ("multisite.test", "/blog/dashboard", "301 -"),
        ("multisite.test", "/blog/news-Sitemap2.xml", "410 -"),
        ("fixed.test", "/a%20b/c", "200 /index.php"),
        ("container.test", "/admin.php/a", "200 /admin.php"),
        ("container.test", "/uploads/a.jpg/x.php", "404 -"),
    ] {
        let [own, original] = [ours, theirs].map(|server| get(server, host, target));
        assert_eq!([outcome(&own), outcome(&original)], [expected; 2], "{host}{target}");

        if own.field("x-script").is_some() {
            assert_eq!(parameters(&own), parameters(&original), "{host}{target}");
            for name in ["content-type", "via", "x-powered-by", "x-frame-options"] {
                assert_eq!(own.field(name), original.field(name), "{host}{target}: {name}");
            }
        }
    }

    for server in [ours, theirs] {
        assert_eq!(get(server, "escapes.test", "/git/a%2Fb?c=d").text(), "/a%2Fb?c=d");
    }
}

/// The lines of a script's response that are the same for all servers.
fn parameters(response: &Response) -> Vec<String> {
    let is_own = |line: &str| OWN_PARAMETERS.iter().any(|start| line.starts_with(start));
    let text = response.text();
    text.lines().filter(|line| !is_own(line)).map(String::from).collect()
}

#[test]
#[ignore = "ci: needs php-fpm"]
fn a_converted_caddy_site_runs_its_scripts() {
    let site = Site::start();
    let address = free_address();
    let _node = site.converted("caddy", "site.caddy", address);

    for (target, expected) in [
        ("/", "200 /index.php"),
        ("/pretty", "200 /index.php"),
        ("/missing.php", "200 /index.php"),
        ("/missing.php/a", "200 /index.php"),
        ("/uploads/a.jpg/x.php/a", "200 /index.php"),
        ("/admin.php/a", "200 /admin.php"),
        ("/docs", "308 -"),
        ("/docs/", "200 /docs/index.php"),
        ("/app.css", "200 -"),
        ("/uploads/x.php", "403 -"),
        ("/a.PHP", "404 -"),
    ] {
        assert_eq!(outcome(&get(address, "a.test", target)), expected, "{target}");
    }
    assert!(get(address, "a.test", "/").text().contains("\nAPP_ENV=test\n"));
}
