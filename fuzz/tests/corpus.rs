//! Runs the corpus and seeded mutations of it through every target, without a fuzzing engine.

use std::fs;
use std::path::Path;

/// Number of mutations tried for each file of the corpus. CI divides it by `CORELANE_SAMPLE`.
const MUTATIONS: usize = 300;

/// Bytes that are syntax for at least one parser.
const SYNTAX_BYTES: &[u8] = b"*$\r\n-0129 \"':{}[],&!|#/@LWH?";

fn corpus(target: &str) -> Vec<Vec<u8>> {
    let dir = Path::new("corpus").join(target);
    let mut paths: Vec<_> = fs::read_dir(dir)
        .expect("the corpus")
        .map(|entry| entry.expect("an entry").path())
        .collect();
    paths.sort();
    assert!(paths.len() >= 5, "there is a corpus");
    paths.iter().map(|path| fs::read(path).expect("read")).collect()
}

/// SplitMix64, which makes failures reproducible.
fn next(state: &mut u64) -> usize {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let z = (*state ^ (*state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    (z ^ (z >> 31)) as usize
}

fn mutate(data: &mut Vec<u8>, other: &[u8], state: &mut u64) {
    for _ in 0..1 + next(state) % 4 {
        let at = next(state) % (data.len() + 1);
        match next(state) % 5 {
            0 if at < data.len() => data[at] = next(state) as u8,
            1 => data.insert(at, SYNTAX_BYTES[next(state) % SYNTAX_BYTES.len()]),
            2 if at < data.len() => _ = data.remove(at),
            3 => data.truncate(at),
            _ => {
                let from = next(state) % (other.len() + 1);
                let to = from + next(state) % (other.len() + 1 - from);
                let piece = other[from..to].to_vec();
                data.splice(at..at, piece);
            }
        }
    }
}

fn replay(name: &str, target: fn(&[u8])) {
    let files = corpus(name);
    let divisor =
        std::env::var("CORELANE_SAMPLE").map_or(1, |text| text.parse().expect("a number"));
    let mut state = 0x5eed;
    for file in &files {
        target(file);
        for _ in 0..MUTATIONS / divisor {
            let mut data = file.clone();
            let other = &files[next(&mut state) % files.len()];
            mutate(&mut data, other, &mut state);
            let displayed = String::from_utf8_lossy(&data).into_owned();
            if std::panic::catch_unwind(|| target(&data)).is_err() {
                panic!("{name} fails for {displayed:?}");
            }
        }
    }
}

#[test]
fn proxy_header() {
    replay("proxy_header", corelane_fuzz::proxy_header);
}

#[test]
fn resp_parser() {
    replay("resp_parser", corelane_fuzz::resp_parser);
}

#[test]
#[ignore = "ci: slow"]
fn commands() {
    replay("commands", corelane_fuzz::commands);
}

#[test]
#[ignore = "ci: slow"]
fn manifests() {
    replay("manifests", corelane_fuzz::manifests);
}

#[test]
fn http1_request() {
    replay("http1_request", corelane_fuzz::http1_request);
}

#[test]
fn http1_response() {
    replay("http1_response", corelane_fuzz::http1_response);
}

#[test]
fn http2_frames() {
    replay("http2_frames", corelane_fuzz::http2_frames);
}

#[test]
fn hpack() {
    replay("hpack", corelane_fuzz::hpack);
}

#[test]
fn http1_chunked() {
    replay("http1_chunked", corelane_fuzz::http1_chunked);
}

#[test]
fn raft_wire() {
    assert!(
        corpus("raft_wire").iter().all(|seed| raft::check_round_trips(seed) > 0),
        "the seeds decode"
    );
    replay("raft_wire", corelane_fuzz::raft_wire);
}

#[test]
fn schedules() {
    replay("schedules", corelane_fuzz::schedules);
}

#[test]
#[ignore = "ci: slow"]
fn stored_records() {
    replay("stored_records", corelane_fuzz::stored_records);
}

#[test]
#[ignore = "ci: slow"]
fn restore() {
    replay("restore", corelane_fuzz::restore);
}

#[test]
#[ignore = "ci: slow"]
fn hyperloglog() {
    replay("hyperloglog", corelane_fuzz::hyperloglog);
}

#[test]
fn rdb_files() {
    replay("rdb_files", corelane_fuzz::rdb_files);
}

#[test]
fn redis_conf() {
    replay("redis_conf", corelane_fuzz::redis_conf);
}

#[test]
fn append_only() {
    replay("append_only", corelane_fuzz::append_only);
}

#[test]
#[ignore = "ci: slow"]
fn json() {
    replay("json", corelane_fuzz::json);
}

#[test]
#[ignore = "ci: slow"]
fn memcached() {
    replay("memcached", corelane_fuzz::memcached);
}

#[test]
fn http3_frames() {
    replay("http3_frames", corelane_fuzz::http3_frames);
}

#[test]
fn qpack() {
    replay("qpack", corelane_fuzz::qpack);
}

#[test]
#[ignore = "ci: slow"]
fn quic_endpoint() {
    replay("quic_endpoint", corelane_fuzz::quic_endpoint);
}
