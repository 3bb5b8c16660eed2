//! FastCGI with scripts that misbehave, or work on after their response.

use std::sync::{Mutex, mpsc};
use std::time::Duration;

use support::fastcgi_server::FastCgiServer;
use support::http_client::HttpClient;
use support::http_node::Folder;
use support::{Node, Options, eventually};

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
