//! Webhooks and stored output after the loss of a node.

use std::io::{BufRead, BufReader, Read, Write};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use serde_json::Value;
use support::commands::{apply_soon, run_with};
use support::eventually;
use support::http_node::Folder;
use support::tcp_server::Server;

use super::cluster::{SOON, cluster, command, kill, scheduler, start};
use super::light_workers::{SECRET, run};

/// A webhook receiver that responds with 503 and `Retry-After: 2` until the test marks it as up.
#[derive(Default)]
struct Webhook {
    is_up: AtomicBool,
    refused: AtomicUsize,
    accepted: Mutex<Vec<Value>>,
    /// The arrival time and the header lines of each request.
    heads: Mutex<Vec<(Instant, Vec<String>)>>,
}

impl Webhook {
    fn serve(&self, stream: std::net::TcpStream) -> Option<()> {
        let mut reader = BufReader::new(stream);
        let lines = reader.by_ref().lines().map_while(Result::ok);
        let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        let length = head.iter().find_map(|line| line.strip_prefix("Content-Length: "))?;
        let mut body = vec![0; length.parse().ok()?];
        reader.read_exact(&mut body).ok()?;
        self.heads.lock().ok()?.push((Instant::now(), head));
        let status = if self.is_up.load(Ordering::SeqCst) {
            self.accepted.lock().ok()?.push(serde_json::from_slice(&body).ok()?);
            200
        } else {
            self.refused.fetch_add(1, Ordering::SeqCst);
            503
        };
        write!(
            reader.get_mut(),
            "HTTP/1.1 {status} X\r\nRetry-After: 2\r\nContent-Length: 0\r\n\r\n"
        )
        .ok()
    }

    fn event(&self, name: &str) -> Option<Value> {
        self.accepted.lock().expect("no panic").iter().find(|body| body["event"] == name).cloned()
    }
}

#[test]
#[ignore = "ci: slow"]
fn a_notification_and_the_end_of_the_output_outlive_their_nodes() {
    let (dir, webhook) = (Folder::new(), Arc::new(Webhook::default()));
    let handler = webhook.clone();
    let server = Server::start(move |stream| _ = handler.serve(stream));
    let first = start(&dir, "a", &["--worker", "--worker-label", "name=a"]);
    let mut nodes = cluster(&dir, first);
    let leader = scheduler_with_jobs(&nodes);
    let documents = |selector: &str| {
        let fields = format!(
            "parameters: {{STATUS: '3'}}\n  nodeSelector: {{{selector}}}\n  failedJobsHistoryLimit: 9\n  \
             notify: [{{events: [Failed, Recovered], urlFrom: {{secretKeyRef: {{name: chat, key: url}}}}}}]"
        );
        let secret = format!(
            "apiVersion: v1\nkind: Secret\nmetadata: {{name: chat}}\nstringData: {{url: 'http://{}/'}}\n",
            server.at
        );
        secret + &command("dump", &fields, "seq 1000; echo disk full; exit $STATUS")
    };
    let other = nodes[(leader + 1) % 3].admin;
    apply_soon(other, &documents(&format!("name: {}", ["a", "b", "c"][leader])));
    eventually("a run starts", SOON, || run_with(other, &["job", "run", "dump"], "").good);
    eventually("the delivery is retried", SOON, || webhook.refused.load(Ordering::SeqCst) >= 2);
    kill(&mut nodes[leader]);
    webhook.is_up.store(true, Ordering::SeqCst);
    eventually("the next leader delivers", SOON, || webhook.event("Failed").is_some());
    let failed = webhook.event("Failed").expect("the event");
    let output = failed["output"].as_str().expect("the end of the output");
    assert!(failed["job"] == "dump" && output.ends_with("1000\ndisk full\n"), "{failed}");
    assert!(
        failed["text"].as_str().is_some_and(|text| text.starts_with("Job dump failed")),
        "{failed}"
    );
    eventually("the stored end is shown", SOON, || {
        let logs = run_with(other, &["job", "logs", &failed["run"].to_string()], "");
        logs.out == format!("[corelane: 1855 bytes are left out here]\n{output}")
            && logs.err.contains("only the stored end")
    });
    apply_soon(other, &documents(""));
    eventually("the job recovers", SOON, || {
        run_with(other, &["job", "run", "dump", "--param", "STATUS=0"], "");
        webhook.event("Recovered").is_some()
    });
}

#[test]
fn a_success_is_posted_with_secret_headers_and_obeys_retry_after() {
    let (dir, webhook) = (Folder::new(), Arc::new(Webhook::default()));
    let handler = webhook.clone();
    let server = Server::start(move |stream| _ = handler.serve(stream));
    let node = start(&dir, "a", &["--worker"]);
    let headers = "[{name: X-Token, secretKeyRef: {name: db, key: PASSWORD}}]";
    let notify = format!(
        "notify: [{{events: [Succeeded], url: 'http://{}/', headersFrom: {headers}}}]",
        server.at
    );
    apply_soon(node.admin, &(command("dump", &notify, "true") + SECRET));
    run(&node, "dump");
    eventually("a delivery fails", SOON, || webhook.refused.load(Ordering::SeqCst) > 0);
    webhook.is_up.store(true, Ordering::SeqCst);
    eventually("it is repeated", SOON, || webhook.event("Succeeded").is_some());
    let heads = webhook.heads.lock().expect("no panic");
    assert!((heads[1].0 - heads[0].0).as_secs() >= 2);
    assert!(heads[1].1.contains(&"X-Token: hunter2-x".into()), "{heads:?}");
}

/// Returns the index of the node that runs the job scheduler. Adds a job first, because that node
/// is recognized by its job metrics.
fn scheduler_with_jobs(nodes: &[support::Node]) -> usize {
    apply_soon(nodes[0].admin, &command("idle", "", "true"));
    scheduler(nodes)
}
