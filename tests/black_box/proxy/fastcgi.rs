//! FastCGI with a mock backend: scripts that misbehave or work on, and converted sites.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, mpsc};
use std::time::Duration;

use support::fastcgi_server::FastCgiServer;
use support::http_client::HttpClient;
use support::http_node::Folder;
use support::{Node, Options, eventually};

use super::convert_original::{convert, start_converted};

const SOON: Duration = Duration::from_secs(60);

fn php_node(site: &Folder, backend: &FastCgiServer) -> Node {
    site.write("index.php", "");

    let options = Options::default().arg("--proxy").arg(format!("php://{}", site.0.display()));
    Node::start_with(options.arg("--php").arg(backend.addr.to_string()))
}

#[test]
fn an_error_after_a_complete_response_is_logged_with_its_request() {
    let (go_on, gate) = mpsc::channel();
    let gate = Mutex::new(gate);
    let backend = FastCgiServer::start(move |script| {
        script.print("Content-Length: 2\r\n\r\nok")?;
        gate.lock().expect("the gate").recv().expect("the test's signal");
        script.log("a late error")
    });
    let site = Folder::new();
    let node = php_node(&site, &backend);

    let mut client = HttpClient::connect(node.http[0]);
    client.send("GET / HTTP/1.1\r\nHost: a\r\nX-Request-Id: first-request\r\n\r\n");
    assert_eq!(client.response().text(), "ok");
    go_on.send(()).expect("the script waits");

    eventually("the error is logged", SOON, || {
        node.output().lines().any(|it| it.contains("a late error") && it.contains("first-request"))
    });
}

#[test]
fn a_page_with_sloppy_header_lines_is_served() {
    let backend = FastCgiServer::start(|script| {
        script.print("application/json\r\nContent-Disposition: attachment;\x01a\r\n\r\n{}")
    });
    let site = Folder::new();
    let node = php_node(&site, &backend);

    let response = HttpClient::connect(node.http[0]).get("/");
    assert_eq!(response.text(), "{}");
    assert_eq!(response.field("content-disposition"), Some("attachment; a"));
    eventually("the line is logged", SOON, || node.output().contains("application/json"));
}

/// A converted nginx site, whose scripts respond with their name, two parameters and a serial number.
struct Converted {
    node: Node,
    is_complete: bool,
    _backend: FastCgiServer,
    _dir: Folder,
}

impl Converted {
    /// In `server`, `PASS` stands for the directives that run a script.
    fn start(http: &str, server: &str) -> Self {
        let runs = AtomicU64::new(0);
        let backend = FastCgiServer::start(move |script| {
            let values = ["SCRIPT_NAME", "HTTPS", "HTTP_X_DN"].map(|name| script.parameter(name));
            let run = runs.fetch_add(1, Ordering::Relaxed);
            script.print(&format!("Run: {run}\r\n\r\n{}", values.join(",")))
        });

        let dir = Folder::new();
        std::fs::create_dir(dir.path("site")).expect("a directory");
        for name in ["site/index.php", "site/a.php", "site/source.txt"] {
            dir.write(name, "source");
        }

        let pass = format!(
            "fastcgi_param SCRIPT_FILENAME $document_root$fastcgi_script_name; fastcgi_pass {};",
            backend.addr
        );
        let text = format!(
            "events {{}} http {{ {http} server {{ listen {}; root {}; {} }} }}",
            support::peer::free_address(),
            dir.path("site").display(),
            server.replace("PASS", &pass),
        );
        let output = convert("nginx", &dir.write("nginx.conf", &text));
        let node = start_converted(&dir, &output);

        Self { node, is_complete: output.status.success(), _backend: backend, _dir: dir }
    }

    fn get(&self, target: &str, headers: &str) -> support::http_client::Response {
        let mut client = HttpClient::connect(*self.node.http.last().expect("a listener"));
        client.send(format!("GET {target} HTTP/1.1\r\nHost: a\r\n{headers}\r\n"));
        client.response()
    }
}

#[test]
fn a_converted_site_keeps_its_cache_its_map_and_its_fallback() {
    let site = Converted::start(
        "map $http_x_tls $tls { default off; yes on; } fastcgi_cache_path /tmp/c keys_zone=z:1m;",
        r"location ~ \.php {
              fastcgi_split_path_info ^(.+?\.php)(\/.*|)$;
              try_files $fastcgi_script_name /index.php$uri&$args;
              fastcgi_param HTTPS $tls;
              fastcgi_cache z; fastcgi_cache_key $request_uri; fastcgi_cache_valid 60m;
              PASS
          }",
    );
    assert!(site.is_complete);

    let first = site.get("/a.php/more", "");
    assert_eq!(first.text(), "/a.php,off,");
    assert_eq!(site.get("/a.php/more", "").field("run"), first.field("run"));
    assert_eq!(site.get("/a.php/more", "X-Tls: yes\r\n").text(), "/a.php,on,");
    assert_eq!(site.get("/missing.php", "").text(), "/index.php,off,");
}

#[test]
fn an_empty_optional_parameter_hides_the_header_of_the_client() {
    let site = Converted::start(
        "map $http_x_key $name { default ''; secret ann; }",
        "location /a.php { fastcgi_param HTTP_X_DN $name if_not_empty; PASS }",
    );

    assert_eq!(site.get("/a.php", "X-DN: forged\r\n").text(), "/a.php,,");
    assert_eq!(site.get("/a.php", "X-DN: forged\r\nX-Key: secret\r\n").text(), "/a.php,,ann");
}

#[test]
fn what_is_not_converted_opens_nothing() {
    let site = Converted::start(
        "",
        "location /a.php { fastcgi_param HTTP_X_DN $ssl_client_s_dn; PASS }
         location /source { content_by_lua_block { ngx.say('generated') } }",
    );
    assert!(!site.is_complete);

    assert_eq!(site.get("/a.php", "X-DN: forged\r\n").text(), "/a.php,,");
    assert_eq!(site.get("/source.txt", "").status, 501);
}
