//! Tracing: `traceparent` propagation to backends, and span export to a test collector.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use serde_json::Value;

use support::http_client::HttpClient;
use support::http_node::{counter, flags};
use support::http_server::{Line, ScriptRequest, Upstream};
use support::threads::FailingWaits;
use support::{Node, Options};

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";

/// A handler that responds with the request's `traceparent` and `tracestate`.
fn echo_trace_headers(line: &mut Line, request: &ScriptRequest) -> std::io::Result<bool> {
    let field = |name| request.field(name).unwrap_or("none").to_owned();
    let text = format!("{} {}", field("traceparent"), field("tracestate"));
    line.head(&format!("Content-Length: {}\r\n", text.len()))?;
    line.write(text).map(|()| true)
}

/// Starts an OTLP collector that forwards the received spans to a channel.
fn collector() -> (SocketAddr, Receiver<Value>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("listen");
    let (address, (to, spans)) = (listener.local_addr().expect("an address"), mpsc::channel());
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let mut reader = BufReader::new(&stream);
            let mut len = 0;
            for line in
                reader.by_ref().lines().map_while(Result::ok).take_while(|it| !it.is_empty())
            {
                if let Some(text) = line.strip_prefix("Content-Length: ") {
                    len = text.parse().expect("a number");
                }
            }
            let mut body = vec![0; len];
            if reader.read_exact(&mut body).is_err() {
                continue;
            }
            let response = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}";
            (&stream).write_all(response).expect("an answer");
            let body: Value = serde_json::from_slice(&body).expect("JSON");
            let list = body["resourceSpans"][0]["scopeSpans"][0]["spans"].clone();
            for span in list.as_array().into_iter().flatten() {
                if to.send(span.clone()).is_err() {
                    return;
                }
            }
        }
    });
    (address, spans)
}

fn spans_follow_requests(driver: &str) {
    let server = Upstream::with("127.0.0.1:0".parse().expect("an address"), echo_trace_headers);
    let (address, spans) = collector();
    let options = Options::driver(driver).arg("--otlp").arg(format!("http://{address}"));
    let node = Node::start_with(flags(options, &[server.addr]));
    let mut client = HttpClient::connect(node.http[0]);
    let mut ask = |fields: &str| {
        client.send(format!("GET /shop?n=1 HTTP/1.1\r\nHost: a.test\r\n{fields}\r\n"));
        client.response().text()
    };
    let span = || spans.recv_timeout(Duration::from_secs(60)).expect("a span");

    let parent = format!("traceparent: 00-{TRACE}-00f067aa0ba902b7-01\r\ntracestate: a=1\r\n");
    let text = ask(&parent);
    let seen = span();
    let own = seen["spanId"].as_str().expect("its name").to_owned();
    assert_eq!(text, format!("00-{TRACE}-{own}-01 a=1"));
    assert_eq!(
        (&seen["traceId"], &seen["parentSpanId"]),
        (&TRACE.into(), &"00f067aa0ba902b7".into())
    );
    let attribute = |name: &str| {
        let list = seen["attributes"].as_array().expect("a list");
        let one = list.iter().find(|one| one["key"] == name).expect("an attribute");
        one["value"].as_object().and_then(|it| it.values().next()?.as_str()).map(str::to_owned)
    };
    assert_eq!(attribute("http.response.status_code").as_deref(), Some("200"));
    assert_eq!(seen["name"], "GET /");
    assert_eq!(attribute("http.route").as_deref(), Some("/"));
    assert_eq!(attribute("url.scheme").as_deref(), Some("http"));
    assert_eq!(attribute("url.path").as_deref(), Some("/shop"));
    assert_eq!(attribute("upstream.address"), Some(server.addr.to_string()));

    let unsampled = parent.replace("-01\r", "-00\r");
    assert!(ask(&unsampled).ends_with("-00 a=1"), "the client has decided");
    let text = ask("tracestate: a=1\r\n");
    assert!(text.starts_with("00-") && text.ends_with("-01 none"), "a new trace: {text}");
    assert_eq!(text[3..35], *span()["traceId"].as_str().expect("its name"));
    assert_eq!(counter(&node, "corelane_trace_spans_total", &["fate=\"passed_on\""]), 2);
}

#[test]
#[ignore = "ci: needs root"]
fn the_collector_is_looked_up_at_the_limit_of_threads() {
    let server = Upstream::with("127.0.0.1:0".parse().expect("an address"), echo_trace_headers);
    let (address, spans) = collector();
    let options = Options::default().arg(format!("--otlp=http://localhost:{}", address.port()));
    let node = Node::start_with(flags(options, &[server.addr]));
    let _fault = FailingWaits::refuse_new_threads(node.pid(), "traces");
    assert_eq!(HttpClient::connect(node.http[0]).get("/").status, 200);
    assert_eq!(spans.recv_timeout(Duration::from_secs(60)).expect("a span")["name"], "GET /");
}

/// Without a collector, no trace is started, and a client's `traceparent` is forwarded unchanged.
fn without_a_collector_traceparent_is_unchanged(driver: &str) {
    let server = Upstream::with("127.0.0.1:0".parse().expect("an address"), echo_trace_headers);
    let node = Node::start_with(flags(Options::driver(driver), &[server.addr]));
    let mut client = HttpClient::connect(node.http[0]);
    assert_eq!(client.get("/").text(), "none none");
    let parent = format!("00-{TRACE}-00f067aa0ba902b7-01");
    client.send(format!("GET / HTTP/1.1\r\nHost: a\r\ntraceparent: {parent}\r\n\r\n"));
    assert_eq!(client.response().text(), format!("{parent} none"));
}

on_any_driver!(spans_follow_requests, without_a_collector_traceparent_is_unchanged);
