//! HTTP/2 and gRPC load against nginx.

use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use serde_json::Value;

use super::support::{bench, run, web};

/// An nginx configuration that ends each connection with GOAWAY after 7 requests, and allows 3
/// concurrent streams.
const CONFIG: &str = "daemon off; master_process off; pid pid; error_log errors; events {}
http {
    client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path fastcgi;
    uwsgi_temp_path uwsgi; scgi_temp_path scgi;
    log_format short '$request $host $content_type $content_length';
    access_log requests short;
    keepalive_requests 7; http2_max_concurrent_streams 3;
    server {
        listen ADDRESS http2; root .;
        location /ok { add_trailer grpc-status 0; return 200 'reply'; }
        location /denied { add_header grpc-status 7; return 200; }
        location /upload { proxy_pass http://BACKEND; proxy_pass_request_body off; proxy_set_header Content-Length ''; }
    }
}";

struct Nginx {
    child: Child,
    url: String,
    directory: PathBuf,
}

impl Nginx {
    fn start(name: &str) -> Self {
        let directory =
            Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{name}-{}", std::process::id()));
        std::fs::create_dir_all(&directory).unwrap();
        // Each test has a loopback address of its own, so that no other test can take its port.
        let address = format!(
            "127.{}.{}.{}:18080",
            fastrand::u8(1..),
            fastrand::u8(..),
            fastrand::u8(1..255)
        );
        let backend = web(|_| "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n".into());
        let config = CONFIG.replace("ADDRESS", &address).replace("BACKEND", &backend.to_string());
        std::fs::write(directory.join("nginx.conf"), config).unwrap();
        std::fs::write(directory.join("large"), vec![b'x'; 300_000]).unwrap();
        let mut command = Command::new("nginx");
        command.arg("-p").arg(&directory).args(["-c", "nginx.conf", "-e", "errors"]);
        let child = command.spawn().expect("nginx (apt-get install nginx-light)");
        let nginx = Self { child, url: format!("http://{address}"), directory };
        let since = Instant::now();
        while TcpStream::connect(&address).is_err() {
            assert!(since.elapsed() < Duration::from_secs(30), "nginx does not listen");
            std::thread::sleep(Duration::from_millis(10));
        }
        nginx
    }

    fn load(&self, path: &str, flags: &[&str]) -> Value {
        let url = format!("{}{path}", self.url);
        run(&[&[&url, "-c2", "-m8", "-d1s", "--warmup=0", "-T30"], flags].concat()).1
    }

    fn logged(&self) -> String {
        std::fs::read_to_string(self.directory.join("requests")).unwrap()
    }
}

impl Drop for Nginx {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        let _ = std::fs::remove_dir_all(&self.directory);
    }
}

#[track_caller]
fn assert_all_answered(document: &Value) {
    assert!(document["latency"]["requests"].as_u64().unwrap() > 0, "{document}");
    assert_eq!(document["wrong"], serde_json::json!({}), "{document}");
    assert_eq!(document["unanswered"], 0, "{document}");
}

#[test]
#[ignore = "ci: needs nginx"]
fn streams_survive_flow_control_and_goaway() {
    let nginx = Nginx::start("h2");
    assert_all_answered(&nginx.load("/large", &["--http2", "--closed", "-H", "host: a.test"]));
    let body = format!("@{}", nginx.directory.join("large").display());
    assert_all_answered(
        &nginx.load("/upload", &["--http2", "-R10", "--method=PUT", "--body", &body]),
    );
    let logged = nginx.logged();
    assert!(
        logged.contains("GET /large HTTP/2.0 a.test") && logged.contains(" 300000"),
        "{logged}"
    );
}

#[test]
#[ignore = "ci: needs nginx"]
fn requests_that_a_goaway_excludes_are_sent_again_with_their_values() {
    let nginx = Nginx::start("templates");
    let load = ["--http2", "--template", "--closed", "-n50", "-c1", "-m3", "-T30"];
    let (_, document) = run(&[&[&*format!("{}/ok/{{{{seq}}}}", nginx.url)], &load[..]].concat());
    assert_all_answered(&document);
    // nginx logs a request after it has sent the response.
    let since = Instant::now();
    while nginx.logged().lines().count() < 50 && since.elapsed() < Duration::from_secs(30) {
        std::thread::sleep(Duration::from_millis(10));
    }
    let logged = nginx.logged();
    assert!((0..50).all(|n| logged.matches(&format!("GET /ok/{n} ")).count() == 1), "{logged}");
}

#[test]
#[ignore = "ci: needs nginx"]
fn grpc_calls_are_judged_by_their_status() {
    let nginx = Nginx::start("grpc");
    assert_all_answered(&nginx.load("/ok", &["--grpc", "-R20", "--body", "abc"]));
    assert!(nginx.logged().contains(" application/grpc 8\n"), "{}", nginx.logged());
    let denied = nginx.load("/denied", &["--grpc", "-R20"]);
    assert_eq!(denied["error_rate"], 1.0, "{denied}");
    assert_all_answered(&nginx.load("/denied", &["--grpc", "-R20", "--status", "7"]));
}

#[test]
fn reports_server_without_http2() {
    let server = web(|_| "HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n".into());
    let url = format!("http://{server}/");
    let output = bench().args(["run", "--http2", "-c1", "-d10m", &url]).output().unwrap();
    let message = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{message}");
    assert!(message.contains("does not speak HTTP/2"), "{message}");
}
