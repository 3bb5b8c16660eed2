//! Runs a configuration in the real nginx or Caddy, and converted in a node.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::{fs, io};

use support::certificates::Authority;
use support::daemon::Daemon;
use support::http_client::HttpClient;
use support::http_node::{Folder, configured};
use support::http_server::{Line, ScriptRequest, Upstream};
use support::node::binary;
use support::peer::free_address;
use support::{Node, Options, tools};

use super::tls::LIMIT;

const COMPARED_HEADERS: &str = "location cache-control content-encoding set-cookie \
    www-authenticate x-frame-options x-test-allow x-test-backend x-test-channel via";
const ECHOED_HEADERS: &str =
    "host x-test-client x-test-scheme x-test-secret x_test_secret x-test-uri";
const FILES: &str = "index.html error.html notes.txt .env docs/index.html docs/page.html \
    assets/app.css assets/app.css.gz";
/// The user ann with the password `secret`.
const USERS: &str = "ann:$apr1$salt$VEpBc9VHGUKwI9.yg13Iu0\n";

const NGINX_MAIN: &str = "daemon off; master_process off; pid nginx.pid; error_log stderr; events {}
http {
    types { text/html html; text/css css; text/plain txt; }
    access_log off;
    client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; uwsgi_temp_path tmp; scgi_temp_path tmp;
    include site*.conf;
}";

/// Responds with the parts of the request that the configurations change. The last segment of the
/// path selects the status and further headers.
fn echo(line: &mut Line, request: &ScriptRequest) -> io::Result<bool> {
    let mut received = 0;
    while let Some(piece) = line.piece()? {
        // nginx keeps the body of a request that it turns into a GET.
        received += if request.method == "GET" { 0 } else { piece.len() };
    }
    let path = request.target.split('?').next().unwrap_or_default();
    let (status, header) = match path.rsplit('/').next().unwrap_or_default() {
        "gone" => (404, ""),
        "fail" => (503, ""),
        "moved" => (302, "Location: http://app/v1/next\r\n"),
        "login" => (200, "Set-Cookie: id=1; Domain=backend.test; Path=/app/x\r\n"),
        "session" => (200, "Set-Cookie: id=1; Secure; HttpOnly; SameSite=Strict\r\n"),
        "personal" => (200, "Set-Cookie: id=1\r\nCache-Control: public, max-age=3600\r\n"),
        "fresh" => (200, "X-Accel-Expires: 0\r\n"),
        "hand" => (200, "X-Accel-Redirect: @other\r\n"),
        "sign" => (200, "X-Accel-Redirect: /signed/a\r\n"),
        "dotted" => (200, "X-Accel-Redirect: /private/./page.html\r\n"),
        "download" => (200, "X-Accel-Redirect: /private/page.html\r\n"),
        "check" if request.field("x-test-secret") == Some("a") => (200, "X-Test-User: ann\r\n"),
        "check" => (403, ""),
        _ => (200, ""),
    };
    let headers: Vec<_> = ECHOED_HEADERS.split(' ').map(|name| request.field(name)).collect();
    let body = format!("backend {} {} {received} {headers:?}", request.method, request.target);
    let (length, is_check) = (body.len(), path.ends_with("/check"));
    // The originals differ in what they pass on of a rejection.
    let (length, body, own) = match (is_check, &*request.method) {
        (true, _) => (0, "", ""),
        (_, "HEAD") => (length, "", "X-Test-Backend: yes\r\n"),
        _ => (length, &*body, "X-Test-Backend: yes\r\n"),
    };
    let head = format!("{header}{own}Content-Type: text/html\r\nContent-Length: {length}");
    line.write(format!("HTTP/1.1 {status} Status\r\n{head}\r\n\r\n{body}")).map(|()| true)
}

/// Sends a request, written as `HOST METHOD TARGET HEADER | HEADER`. Returns the parts of the
/// response that must match between servers, each of which has its own default error pages.
/// A POST has ten bytes, or as many as its header `X-Test-Body` says.
pub(super) fn observe(server: SocketAddr, request: &str) -> String {
    let words: Vec<_> = request.splitn(4, ' ').collect();
    let (host, method, target) = (words[0], words[1], words[2]);
    let header = words.get(3).unwrap_or(&"Accept: */*").replace(" | ", "\r\n");
    let size = header.lines().find_map(|line| line.strip_prefix("X-Test-Body: ")?.parse().ok());
    let body = "x".repeat(if method == "POST" { size.unwrap_or(10) } else { 0 });
    let (head, body) = match header.contains("Transfer-Encoding: chunked") {
        true => (header, format!("{:x}\r\n{body}\r\n0\r\n\r\n", body.len())),
        false => (format!("Content-Length: {}\r\n{header}", body.len()), body),
    };
    let head = format!("Host: {host}\r\n{head}");
    let mut client = HttpClient::connect(server);
    client.send(format!("{method} {target} HTTP/1.1\r\n{head}\r\n\r\n{body}"));
    let response = client.try_answer(method == "HEAD").expect("a response");
    let text = String::from_utf8_lossy(&response.body);
    let is_own = FILES.split_whitespace().chain(["backend "]).any(|start| text.starts_with(start));
    let is_compared = response.field("content-encoding").is_none()
        && (response.status < 300 || is_own || text.starts_with("text "));
    let lines = response.head.lines().filter_map(|line| line.split_once(": "));
    let lines = lines.map(|(name, value)| (name.to_ascii_lowercase(), value));
    let mut headers: Vec<_> = lines
        .filter(|(name, value)| match &**name {
            "content-type" => is_own && response.status / 100 != 3,
            _ if response.status >= 400 && *value == "no-store" => false,
            name => COMPARED_HEADERS.split_whitespace().any(|it| it == name),
        })
        .collect();
    // The order of the lines of one header counts.
    headers.sort_by(|a, b| a.0.cmp(&b.0));
    let body = if is_compared { &*text } else { "" };
    format!("{} {headers:?} {body:.200}", response.status)
}

pub(super) fn convert(server: &str, file: &Path) -> Output {
    tools::run(Command::new(binary()).args(["convert", server]).arg(file), LIMIT)
}

pub(super) fn start_converted(dir: &Folder, converted: &Output) -> Node {
    let documents = String::from_utf8_lossy(&converted.stdout);
    // The test node has its own `--http`.
    let flags = documents.lines().next().expect("the flags").split(' ').skip(4);
    let options = flags.fold(Options::default(), |options, flag| options.arg(flag));
    Node::start_with(configured(options, &dir.write("converted.yaml", &documents)))
}

pub(super) fn source(name: &str) -> String {
    fs::read_to_string(support::root().join("tests/convert").join(name)).expect("a source")
}

/// The files and the backend of the sites of one server, `nginx` or `caddy`.
pub(super) struct Sites {
    pub(super) dir: Folder,
    pub(super) address: SocketAddr,
    server: &'static str,
    placeholders: Vec<(&'static str, String)>,
    _upstream: Upstream,
    authority: Authority,
    tls_port: u16,
}

impl Sites {
    pub(super) fn new(server: &'static str) -> Self {
        let (dir, address, authority) = (Folder::new(), free_address(), Authority::new());
        let upstream = Upstream::with(([127, 0, 0, 1], 0).into(), echo);
        for file in FILES.split_whitespace() {
            let path = dir.path("root").join(file);
            fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
            fs::write(path, format!("{file} ").repeat(100)).expect("write");
        }
        std::os::unix::fs::symlink(dir.write("outside", "outside"), dir.path("root/link.txt"))
            .expect("a link");
        dir.write(
            "main",
            &if server == "nginx" { NGINX_MAIN.into() } else { source("main.caddy") },
        );
        let [_, certificate, _, key] = authority.issue("site", "localhost").flags();
        let tls_port = free_address().port();
        let text = |path: PathBuf| path.display().to_string();
        let placeholders = vec![
            ("PORT", address.port().to_string()),
            ("SECURE", tls_port.to_string()),
            ("CLOSED", free_address().port().to_string()),
            ("BACKEND", upstream.addr.port().to_string()),
            ("ROOT", text(dir.path("root"))),
            ("USERS", text(dir.write("users", USERS))),
            ("CERTIFICATE", certificate),
            ("KEY", key),
        ];
        Self { dir, address, server, placeholders, _upstream: upstream, authority, tls_port }
    }

    /// Writes the file `site{name}.conf` with the values of the placeholders, and returns its text.
    pub(super) fn write(&self, name: &str, source: &str) -> String {
        let fill = |text: String, (name, value): &(&str, String)| text.replace(name, value);
        let text = self.placeholders.iter().fold(source.to_owned(), fill);
        self.dir.write(&format!("site{name}.conf"), &text);
        text
    }

    pub(super) fn convert(&self) -> Output {
        convert(self.server, &self.dir.path("main"))
    }

    fn get_over_tls(&self, path: &str) -> String {
        let (mut curl, url) =
            (Command::new("curl"), format!("https://localhost:{}", self.tls_port));
        curl.args(["-sS4", "--noproxy", "*", "--cacert"]).arg(self.authority.file());
        let output = tools::run(curl.arg(url + path), LIMIT);
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stdout).into()
    }

    /// The responses of the original server to `requests`, and those of a node with `converted`.
    pub(super) fn responses(&self, converted: &Output, requests: &[String]) -> Vec<[String; 2]> {
        let (mut command, dir) = (Command::new(self.server), &self.dir.0);
        if self.server == "nginx" {
            command.args(["-e", "stderr", "-c", "main", "-p"]).arg(dir);
        } else {
            command.args(["run", "--adapter", "caddyfile", "--config", "main"]).current_dir(dir);
            command.envs(["HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME"].map(|name| (name, dir)));
        }
        let observe = |request: &String| match request.strip_prefix("https ") {
            Some(path) => self.get_over_tls(path),
            None => observe(self.address, request),
        };
        let observe_all = || requests.iter().map(observe).collect();
        let original = Daemon::start(&mut command, self.dir.path("log"), &[self.address]);
        let expected: Vec<_> = observe_all();
        drop(original);
        let _node = start_converted(&self.dir, converted);
        expected.into_iter().zip::<Vec<_>>(observe_all()).map(Into::into).collect()
    }
}
