//! `corelane-bench` against a real Redis server, and its results in HdrHistogram's formats.

use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use super::support::{answered, bench, run};
use hdrhistogram::Histogram;
use hdrhistogram::serialization::Deserializer;
use hdrhistogram::serialization::interval_log::{IntervalLogIterator, LogEntry};

/// A password-protected Redis server, killed on drop.
struct Redis {
    child: Child,
    port: u16,
}

impl Redis {
    fn start() -> Self {
        // Stay outside the ephemeral port range, where clients could take the port.
        let free = |port: &u16| TcpStream::connect(("127.0.0.1", *port)).is_err();
        let port = (0..100).map(|_| fastrand::u16(10_000..12_000)).find(free).unwrap();
        let child = Command::new("redis-server")
            .args(["--port", &port.to_string(), "--save", "", "--requirepass", "p@ss"])
            .stdout(Stdio::null())
            .spawn()
            .expect("redis-server (apt-get install redis-server)");
        let since = Instant::now();
        while TcpStream::connect(("127.0.0.1", port)).is_err() {
            assert!(since.elapsed() < Duration::from_secs(20), "redis-server does not listen");
            std::thread::sleep(Duration::from_millis(10));
        }
        Self { child, port }
    }

    /// Returns the `redis://` URL of this server, with its password and database 3 selected.
    fn url(&self) -> String {
        format!("redis://:p%40ss@127.0.0.1:{}/3", self.port)
    }

    fn cli(&self, command: &[&str]) -> String {
        let port = self.port.to_string();
        let output = Command::new("redis-cli")
            .args(["-p", &port, "-a", "p@ss", "--no-auth-warning", "-n", "3"])
            .args(command)
            .output()
            .unwrap();
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }
}

impl Drop for Redis {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
#[ignore = "ci: needs Redis"]
fn verify_checks_values() {
    let redis = Redis::start();
    let directory =
        std::env::temp_dir().join(format!("corelane-bench-test-{}", std::process::id()));
    std::fs::create_dir_all(&directory).unwrap();
    let scenario = directory.join("scenario.yaml");
    std::fs::write(
        &scenario,
        "mix: get=8,set=1,incr=1\r\ncommand: ['2=SETRANGE {key} 12 {value}']\r\n\
         keys: 5k\r\nvalue-bytes: 12-200\r\npopularity: zipf\r\nfill: true\r\nverify: true\r\n\
         rate: 2k\r\nduration: 1s\r\n",
    )
    .unwrap();
    let scenario = scenario.to_str().unwrap();
    let (_, document) = run(&["-f", scenario, &redis.url()]);
    assert_eq!(document["wrong"].to_string(), "{}", "{document}");
    assert_eq!((&document["missing"], &document["unanswered"]), (&0.into(), &0.into()));
    assert_eq!(document["latency"]["requests"], 2_000);
    let counters: usize =
        redis.cli(&["EVAL", "return #redis.call('KEYS', 'num:*')", "0"]).parse().unwrap();
    assert!(counters > 50, "{counters} counters of about 400 requests");
    // `--verify` detects a value that belongs to another key.
    redis.cli(&["FLUSHDB"]);
    redis.cli(&["SET", "key:000000000000", "000000000007vvvv"]);
    let one = ["--keys", "1", "--rate", "100", "--duration", "2", "--warmup", "0", "--verify"];
    let (_, document) = run(&[&[redis.url().as_str()], &one[..]].concat());
    assert_eq!(document["latency"]["requests"], 200, "{document}");
    let answered = answered(&document);
    assert!((1..=200).contains(&answered), "{document}");
    assert_eq!(document["wrong"]["another key's value"], answered, "{document}");
    std::fs::remove_dir_all(&directory).unwrap();
}

#[test]
#[ignore = "ci: needs Redis"]
fn reports_wrong_password() {
    let redis = Redis::start();
    let url = format!("redis://:no@127.0.0.1:{}", redis.port);
    let output = bench().args(["run", &url, "-d", "1"]).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("refuses the login or database: error WRONGPASS"), "{stderr}");
}

#[test]
#[ignore = "ci: needs Redis"]
fn hdrhistogram_files_are_readable() {
    let redis = Redis::start();
    let directory = std::env::temp_dir().join(format!("corelane-bench-hdr-{}", std::process::id()));
    std::fs::create_dir_all(&directory).unwrap();
    let file = |name| directory.join(name).to_str().unwrap().to_owned();
    let (log, table, page) = (file("a.hlog"), file("a.hgrm"), file("a.html"));
    let args = ["-R", "1000", "-d", "2s", "--hlog", &log, "--hgrm", &table, "--html", &page];
    let (_, document) = run(&[&[redis.url().as_str()], &args[..]].concat());
    let log = std::fs::read(log).unwrap();
    let mut all = Histogram::<u64>::new(3).unwrap();
    let mut intervals = 0;
    for entry in IntervalLogIterator::new(&log) {
        let LogEntry::Interval(interval) = entry.unwrap() else { continue };
        let bytes = base64(interval.encoded_histogram());
        let part: Histogram<u64> = Deserializer::new().deserialize(&mut &bytes[..]).unwrap();
        all.add(part).unwrap();
        intervals += 1;
    }
    assert_eq!((intervals, all.len()), (20, 2_000));
    let p99_us = all.value_at_quantile(0.99) as f64 / 1e3;
    assert_eq!(Some(p99_us), document["latency"]["p99_us"].as_f64());
    let table = std::fs::read_to_string(table).unwrap();
    assert!(table.contains("Total count    =         2000"), "{table}");
    assert!(std::fs::read_to_string(page).unwrap().contains("\"percentiles\""));
    std::fs::remove_dir_all(&directory).unwrap();
}

fn base64(text: &str) -> Vec<u8> {
    const DIGITS: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let (mut bytes, mut bits, mut held) = (Vec::new(), 0u32, 0);
    for digit in text.trim_end_matches('=').bytes() {
        let value = DIGITS.iter().position(|other| *other == digit).unwrap() as u32;
        (bits, held) = (bits << 6 | value, held + 6);
        if held >= 8 {
            held -= 8;
            bytes.push((bits >> held) as u8);
        }
    }
    bytes
}
