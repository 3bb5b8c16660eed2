//! Tests of the URLs, environment variables and retries of the exporter.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::mpsc::Receiver;

use super::*;

#[test]
fn urls_of_collectors() {
    for (url, expected) in [
        ("http://127.0.0.1:4318", Some("http://127.0.0.1:4318/v1/traces")),
        ("http://tempo.internal/", Some("http://tempo.internal:4318/v1/traces")),
        ("http://[::1]:9/otlp/v1/traces", Some("http://[::1]:9/otlp/v1/traces")),
        ("http://[::1]", Some("http://[::1]:4318/v1/traces")),
        ("https://a.example", Some("https://a.example:443/v1/traces")),
        ("http://user:key@a.example", None),
        ("http://a.example:99999", None),
        ("127.0.0.1:4318", None),
        ("http://", None),
        ("http://a b", None),
    ] {
        let parsed = url.parse::<Collector>().ok().map(|collector| collector.to_string());
        assert_eq!(parsed.as_deref(), expected, "{url}");
    }
}

#[test]
fn the_environment_names_the_service_and_adds_headers() {
    let env = |name: &str| match name {
        "OTEL_SERVICE_NAME" => Some("ed\"ge".to_owned()),
        "OTEL_RESOURCE_ATTRIBUTES" => Some("service.name=other, zone = a%2Cb".to_owned()),
        "OTEL_EXPORTER_OTLP_HEADERS" => Some("Authorization=Basic%20YQ==".to_owned()),
        _ => None,
    };
    let body = body(&resource("corelane", &env).to_string(), b"{\"a\":1}\n{\"b\":2}\n");
    let batch = &serde_json::from_slice::<Value>(&body).unwrap()["resourceSpans"][0];
    let attributes = batch["resource"]["attributes"].as_array().unwrap();
    let value = |key: &str| &attributes.iter().find(|it| it["key"] == key).unwrap()["value"];
    assert_eq!(value("service.name")["stringValue"], "ed\"ge");
    assert_eq!(value("zone")["stringValue"], "a,b");
    assert_eq!(batch["scopeSpans"][0]["spans"], json!([{"a": 1}, {"b": 2}]));
    assert_eq!(headers(&env).unwrap()["authorization"], "Basic YQ==");
    assert!(headers(&|_| Some("no value".to_owned())).is_err());
}

/// An exporter whose collector responds with these statuses, and a channel with one message for
/// each request.
fn exporter(statuses: &'static [u16], retry_after: u32) -> (Exporter, Receiver<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let collector = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
    let (count, requests) = std::sync::mpsc::channel();

    std::thread::spawn(move || {
        for (status, stream) in statuses.iter().zip(listener.incoming()) {
            let (mut stream, mut request, mut byte) = (stream.unwrap(), Vec::new(), [0]);
            while !request.ends_with(b"]}]}]}") {
                stream.read_exact(&mut byte).unwrap();
                request.push(byte[0]);
            }
            count.send(()).unwrap();
            let headers = format!("Retry-After: {retry_after}\r\nContent-Length: 0");
            write!(stream, "HTTP/1.1 {status} X\r\n{headers}\r\n\r\n").unwrap();
        }
    });

    (Exporter::new(collector, "test", Arc::new(|| Err("no TLS".into()))).unwrap(), requests)
}

/// Exports one batch to a collector that responds with these statuses, and counts the requests.
fn export_to(statuses: &'static [u16]) -> (Result<(), ExportError>, usize) {
    let (mut exporter, requests) = exporter(statuses, 0);
    (exporter.export(b"{}\n"), requests.try_iter().count())
}

#[test]
fn only_retryable_statuses_are_retried() {
    assert!(matches!(export_to(&[503, 200]), (Ok(()), 2)));
    assert!(matches!(export_to(&[400, 200]), (Err(ExportError::Rejected { .. }), 1)));
}

#[test]
fn retry_after_also_pauses_later_batches() {
    let (mut exporter, requests) = exporter(&[429, 200], 3_000);

    assert!(matches!(exporter.export(b"{}\n"), Err(ExportError::Rejected { .. })));
    assert!(matches!(exporter.export(b"{}\n"), Err(ExportError::Paused)));
    assert_eq!(requests.try_iter().count(), 1);
}
