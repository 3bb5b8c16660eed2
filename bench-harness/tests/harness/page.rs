//! Tests of the HTML page of `corelane-bench report`, rendered by Chromium.

use std::process::Command;

use serde_json::{Value, json};

use super::support::bench;

/// Builds a result document with latencies around `us` microseconds.
fn result(url: &str, rate: f64, us: f64) -> Value {
    let latency = json!({
        "requests": 1_000, "p50_us": us, "p90_us": us, "p99_us": 2.0 * us, "p99.9_us": 3.0 * us,
        "p99.99_us": 3.0 * us, "max_us": 3.0 * us,
    });
    json!({
        "url": url, "model": "open loop", "rate": rate, "connections": 1, "threads": 1, "seed": 1,
        "driver": "epoll", "started": 0, "seconds": 1.0, "valid": rate < 2_000.0,
        "partial": false, "objections": if rate < 2_000.0 { vec![] } else { vec!["too slow"] },
        "requests_per_second": rate, "latency": latency, "lateness": latency,
        "percentiles": [[0.0, us], [50.0, us], [99.0, 2.0 * us], [100.0, 3.0 * us]],
        "environment": {"cores": 2},
    })
}

/// Renders the page for `results` and returns its DOM.
fn page(results: &Value) -> String {
    let name = format!("corelane-page-{}-{}", std::process::id(), fastrand::u32(..));
    let directory = std::env::temp_dir().join(name);
    std::fs::create_dir_all(&directory).unwrap();
    let (json, html) = (directory.join("runs.json"), directory.join("page.html"));
    std::fs::write(&json, results.to_string()).unwrap();
    let output = bench().arg("report").arg(&json).arg("--html").arg(&html).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let output = Command::new("chromium")
        .args(["--headless", "--no-sandbox", "--disable-gpu", "--dump-dom"])
        .arg(format!("--user-data-dir={}", directory.join("profile").display()))
        .arg(format!("file://{}", html.display()))
        .output()
        .expect("chromium (apt-get install chromium)");
    std::fs::remove_dir_all(&directory).unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    // Drop the embedded data, which would match regardless of what is rendered.
    text.split_once("<script").unwrap().0.to_owned()
}

#[test]
#[ignore = "ci: needs Chromium"]
fn runs_are_labeled_by_their_differences() {
    let url = "http://127.0.0.1/";
    let runs = [1_000.0, 2_000.0, 2_000.0].map(|rate| result(url, rate, 10_000.0));
    let page = page(&json!(runs));
    for text in [
        "</svg>1,000/s</td>",
        "</svg>2,000/s</td>",
        "</svg>2,000/s (2)</td>",
        "<li>2,000/s (2): too slow</li>",
        r#"<td data-name="p99">20 ms</td>"#,
        // Axis ticks for latencies from 10 to 30 ms.
        ">10 ms</text>",
        ">20 ms</text>",
        ">50 ms</text>",
    ] {
        assert!(page.contains(text), "{text} in {page}");
    }
    assert!(!page.contains(">100 ms</text>"), "{page}");
}

#[test]
#[ignore = "ci: needs Chromium"]
fn breakdowns_are_drawn_and_names_stay_text() {
    let mut run = result("http://127.0.0.1/", 1_000.0, 100.0);
    let mut row = run["latency"].clone();
    row["name"] = "<b>x</b>".into();
    (run["by_name"], run["server_timing"]) = (json!([row]), json!([row]));
    run["over_time"] = json!([0.0, 0.5].map(|at| json!({
        "at_s": at, "requests": 1, "p99_us": 9, "requests_per_second": 2_000, "errors": 0,
        "errors_per_second": 0,
    })));
    let page = page(&run);
    for text in
        ["<td>&lt;b&gt;x&lt;/b&gt;</td>", "<h2>Server-Timing</h2>", ">2k/s</text>", ">1/s</text>"]
    {
        assert!(page.contains(text), "{text} in {page}");
    }
    assert!(!page.contains("<b>"), "{page}");
}

#[test]
#[ignore = "ci: needs Chromium"]
fn a_disturbance_has_its_own_row() {
    let mut run = result("redis://127.0.0.1", 1_000.0, 100.0);
    run["disturbed"] = result("", 1_000.0, 5_000.0)["latency"].clone();
    let page = page(&run);
    for text in ["This run, undisturbed", "This run, disturbed", ">200 µs</td>", ">10 ms</td>"] {
        assert!(page.contains(text), "{text} in {page}");
    }
}

#[test]
#[ignore = "ci: needs Chromium"]
fn missed_thresholds_and_repeated_intervals_are_shown() {
    let mut run = result("http://127.0.0.1/", 1_000.0, 100.0);
    run["failed_thresholds"] = json!(["p99 of <b> is too high"]);
    run["repeated_intervals"] = json!([{"at_s": 0.5, "seconds": 0.2, "pause_ms": 150}]);
    let page = page(&run);
    for text in [
        ">valid, threshold missed<",
        "<li>FAILED: p99 of &lt;b&gt; is too high<",
        "0.5 to 0.7 s (150 ms)",
    ] {
        assert!(page.contains(text), "{text} in {page}");
    }
}
