//! Tests of wrk2's command lines and Lua scripts. The example scripts also run under Debian's
//! `wrk`.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::{Arc, Mutex};

use super::support::{bench, file, run, unless_paused, web};

/// A web server that records request heads, and responds with 429 to the API key `key-1`.
struct Server {
    url: String,
    heads: Arc<Mutex<Vec<String>>>,
}

impl Server {
    fn start() -> Self {
        let heads = Arc::new(Mutex::new(Vec::new()));
        let seen = heads.clone();
        let address = web(move |head| {
            seen.lock().unwrap().push(head.to_owned());
            let status = if head.contains(": key-1\r\n") { "429 Too Many" } else { "200 OK" };
            format!(
                "HTTP/1.1 {status}\r\nX-Token: t\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\n"
            )
        });
        Self { url: format!("http://{address}/"), heads }
    }

    fn count(&self, text: &str) -> usize {
        self.heads.lock().unwrap().iter().filter(|head| head.contains(text)).count()
    }
}

/// Checks the exit status, and returns standard output and standard error.
#[track_caller]
fn text(output: &Output, status: i32) -> String {
    let text = String::from_utf8([&output.stdout[..], &output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(status), "{text}");
    text
}

#[track_caller]
fn wrk2(args: &[&str], status: i32) -> String {
    text(&bench().args(args).output().unwrap(), status)
}

#[test]
fn a_command_line_of_wrk2_prints_its_report_and_succeeds_despite_errors() {
    unless_paused(|| {
        let server = Server::start();
        let url = server.url.replace("//", "//me:secret@");
        let flags = ["-t3", "-c6", "-d1S", "-R10", "-R60", "-U", "--timeout", "30s"];
        let report = wrk2(&[&flags[..], &["-H", "X-Api-Key: key-1", &url]].concat(), 0);
        let mut rest = report.as_str();
        for part in [
            &format!(
                "Running 1s test @ {}\n  3 threads and 6 connections\n  Thread Stats",
                server.url
            ),
            "\n    Latency  ",
            "\n    Req/Sec  ",
            "(HdrHistogram - Recorded Latency)\n 50.000%",
            "Total count    =           60]",
            "(HdrHistogram - Uncorrected Latency",
            " requests in 1.00s, ",
            "\nRequests/sec: ",
            "\nTransfer/sec: ",
            "\nINVALID: ",
        ] {
            rest = rest.split_once(part).unwrap_or_else(|| panic!("{part:?} in\n{report}")).1;
        }
        assert_eq!(server.count("\r\nAuthorization: Basic bWU6c2VjcmV0\r\n"), 60);
    });
    assert!(wrk2(&[&Server::start().url], 1).contains("expected a rate"));
    assert!(wrk2(&["-v"], 0).starts_with("corelane-bench "));
    assert!(wrk2(&["-Z"], 1).contains("unexpected argument"));
}

#[test]
fn a_script_sees_responses_chooses_addresses_and_stops_its_threads() {
    let (named, chosen) = (Server::start(), Server::start());
    let script = file(
        "session.lua",
        "local threads = {}
         function setup(thread)
           threads[#threads + 1] = thread
           thread.addr = wrk.lookup(wrk.host, os.getenv('CHOSEN'))[1]
           assert(wrk.connect(thread.addr))
         end
         function init(args) left, path = tonumber(args[1]), args[2] end
         function request() return wrk.format(nil, path) end
         function response(status, headers, body)
           path, left = '/' .. status .. headers['X-Token'] .. body, left - 1
           if left == 0 then wrk.thread:stop() end
         end
         function done() io.write('left ', threads[1]:get('left') + threads[2]:get('left')) end",
    );
    let port = chosen.url.trim_end_matches('/').rsplit(':').next().unwrap();
    let args = ["-c2", "-d10m", "-R500", "-s", &script, &named.url, "--", "5", "-first"];
    let report = text(&bench().args(args).env("CHOSEN", port).output().unwrap(), 0);
    assert!(report.contains("  10 requests in ") && report.ends_with("left 0"), "{report}");
    assert_eq!([chosen.count("GET -first "), chosen.count("GET /200thi ")], [2, 8]);
    assert_eq!(named.count("GET"), 0);
}

fn example(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts").join(name)
}

#[test]
fn the_rate_counts_each_pipelined_request() {
    let script = example("batches.lua");
    for (flag, latencies) in [("-q", 40), ("-B", 10)] {
        unless_paused(|| {
            let server = Server::start();
            let load = ["-R40", "-d1s", "--warmup=0", "-s", script.to_str().unwrap()];
            let (_, document) = run(&[&load[..], &[flag, &server.url, "4"]].concat());
            assert_eq!(document["latency"]["requests"], latencies, "{document}");
            assert_eq!(server.count("GET / "), 40);
        });
    }
}

#[test]
fn a_slow_or_broken_script_is_named() {
    let server = Server::start();
    let burn = "local start = wrk.time_us() while wrk.time_us() < start + 20000 do end";
    for source in [
        format!("function request() {burn} return wrk.request() end"),
        format!("function response() {burn} print('not in the document') end"),
    ] {
        let script = file("slow.lua", &source);
        let (output, document) =
            run(&["-R100", "-c1", "-d300ms", "--warmup=0", "-s", &script, &server.url]);
        assert_eq!(output.status.code(), Some(2));
        assert!(document["objections"].to_string().contains("its script took"), "{document}");
    }
    let script = file("broken.lua", "function response()\n  error('out of luck')\nend");
    let message = wrk2(&["-R100", "-d10m", "-s", &script, &server.url], 1);
    assert!(message.contains("broken.lua:2: out of luck"), "{message}");
}

#[test]
fn missed_thresholds_have_their_own_exit_status() {
    let server = Server::start();
    let with = |flags: &[&str], status| {
        wrk2(&[&["-R100", "-d200ms", "-T30", &server.url], flags].concat(), status)
    };
    with(&["--max-p99", "1h", "--max-error-rate", "0"], 0);
    assert!(with(&["--max-p99", "0"], 3).contains("\nFAILED: p99 is "));
    let errors = with(&["-H", "X-Api-Key: key-1", "--max-error-rate", "50%"], 3);
    assert!(errors.contains("\nFAILED: the error rate is 100.000 %"), "{errors}");
    let baseline = |rate: u32, connections: u32, error_rate: f64| {
        let saved = serde_json::json!({
            "model": "open loop, uniform arrivals", "rate": rate, "partial": false,
            "valid": true, "connections": connections, "error_rate": error_rate,
            "requests_per_second": rate, "latency": {"p50_us": 0.001, "p99_us": 0.001},
        });
        file("baseline.json", format!("\u{feff}{saved}"))
    };
    assert!(with(&["--baseline", &baseline(100, 10, 0.0)], 3).contains("above the baseline's"));
    assert!(with(&["--baseline", &baseline(200, 10, 0.0)], 1).contains("another load"));
    assert!(with(&["--baseline", &baseline(100, 9, 0.0)], 1).contains("another load"));
    assert!(with(&["--baseline", &baseline(100, 10, 0.5)], 1).contains("of that run failed"));
}

#[test]
fn a_response_after_the_timeout_is_an_error() {
    let slow = web(|_| {
        std::thread::sleep(std::time::Duration::from_millis(20));
        "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n".into()
    });
    let url = format!("http://{slow}/");
    let report = wrk2(&["-R20", "-d1s", "-T10ms", "--max-error-rate", "90", &url], 3);
    assert!(report.contains("FAILED: the error rate is 100.000 %"), "{report}");
}

/// Runs each example Lua script with `program` (a wrk-compatible load generator), and checks what
/// the test server received.
fn check_examples(program: impl Fn() -> Command + Sync) {
    let examples = [
        ("api-keys.lua", &["1"][..], "X-Api-Key: key-1\r\n", "status 429: "),
        ("batches.lua", &["3"], "GET / HTTP/1.1\r\n", "Requests/sec"),
        ("hosts.lua", &["a.test", "b.test"], "Host: b.test\r\n", "Requests/sec"),
        ("json-post.lua", &[], "Content-Length: 31\r\n", "Requests/sec"),
    ];
    assert_eq!(std::fs::read_dir(example("")).unwrap().count(), examples.len());
    std::thread::scope(|scope| {
        for (name, args, received, printed) in examples {
            let mut command = program();
            scope.spawn(move || {
                let server = Server::start();
                command.args(["-t1", "-c2", "-d2s", "--timeout", "30s", "-s"]).arg(example(name));
                let report =
                    text(&command.args([&server.url, "--"]).args(args).output().unwrap(), 0);
                assert!(report.contains(printed) && !report.contains(".lua"), "{name}: {report}");
                assert!(server.count(received) > 0, "{name}: {report}");
            });
        }
    });
}

#[test]
#[ignore = "ci: slow"]
fn the_examples_run() {
    check_examples(|| {
        let mut command = bench();
        command.arg("-R100");
        command
    });
}

#[test]
#[ignore = "ci: needs wrk"]
fn the_examples_run_under_wrk() {
    check_examples(|| Command::new("wrk"));
}

#[test]
#[ignore = "ci: needs lua-cjson"]
fn scripts_load_c_modules() {
    let server = Server::start();
    let script = file("cjson.lua", "wrk.path = '/' .. require('cjson').encode({ 1, 2 })");
    wrk2(&["-R100", "-d100ms", "-T30", "-s", &script, &server.url], 0);
    assert!(server.count("GET /[1,2] ") > 0);
}
