//! A pipeline gets the same replies regardless of fragmentation and half-close.
//!
//! Random command sequences use large arguments, transactions, long commands and suppressed
//! replies. Each runs once request by request, and once in random fragments followed by a
//! half-close.

use std::net::Shutdown;
use std::time::Duration;

use support::Node;
use support::resp::{self, Value};
use support::rng::Rng;

/// Number of random command sequences per I/O driver.
const SCRIPTS: u64 = 400;
/// Number of keys that makes KEYS span several event loop iterations.
const KEYS: usize = 700;
/// Size of an argument that is large enough to be buffered separately.
const LONG: usize = 40_000;

/// A request and how many replies it gets.
type Request = (Vec<u8>, usize);

fn request(args: &[&str]) -> Request {
    (resp::request(args), 1)
}

/// Returns the requests that reset the keyspace at the start of a command sequence.
fn preface() -> Vec<Request> {
    let mut fill = vec!["MSET".to_string()];
    for n in 0..KEYS {
        fill.extend([format!("key:{n}"), format!("{n}")]);
    }
    vec![request(&["FLUSHALL"]), (resp::request(&fill), 1)]
}

/// Builds an MSET with so many small arguments that it exceeds the input that the node buffers for
/// a client whose earlier command is still running.
fn wide(rng: &mut Rng) -> Request {
    let mut args = vec!["MSET".to_string()];
    for n in 0..2_000 + rng.below(2_000) {
        args.extend([format!("wide:{n}"), "v".repeat(rng.below(60))]);
    }
    (resp::request(&args), 1)
}

fn choose(rng: &mut Rng, script: &mut Vec<Request>) {
    let long = "x".repeat(LONG + rng.below(100));
    let key = format!("key:{}", rng.below(10));
    match rng.below(16) {
        0 => script.push(request(&["SET", &key, "7"])),
        1 => script.push(request(&["GET", &key])),
        2 => script.push(request(&["SET", "long", &long])),
        3 => script.push(request(&["ECHO", &long])),
        4 => script.push(request(&[&long, "x"])),
        5 => script.push(request(&["GET", "long"])),
        6 => script.push(request(&["KEYS", "*"])),
        7 => script.push(request(&["SCAN", "0", "COUNT", "1000"])),
        8 => script.push(wide(rng)),
        9 => script.push((b"PING\r\n".to_vec(), 1)),
        10 => script.push(request(&["INCR", "counter"])),
        11 => script.push(request(&["MGET", &key, "long", "none"])),
        12 => {
            script.push(request(&["MULTI"]));
            script.push(request(&["SET", &key, &long]));
            script.push(request(&["KEYS", "key:1*"]));
            script.push(request(&["EXEC"]));
        }
        13 => {
            let silent = |args: &[&str]| (resp::request(args), 0);
            script.push(silent(&["CLIENT", "REPLY", "SKIP"]));
            script.push(silent(if rng.below(2) == 0 {
                &["KEYS", "*"]
            } else {
                &["INCR", "counter"]
            }));
        }
        14 => {
            script.push((resp::request(&["CLIENT", "REPLY", "OFF"]), 0));
            script.push((resp::request(&["KEYS", "*"]), 0));
            script.push((resp::request(&["GET\0", "x"]), 0));
            script.push(request(&["CLIENT", "REPLY", "ON"]));
        }
        _ => script.push(request(&["GET\0", &key])),
    }
}

/// Sends a command sequence, waiting for the replies to each request before sending the next.
fn one_by_one(node: &Node, script: &[Request]) -> Vec<Value> {
    let mut client = node.client();
    let mut replies = Vec::new();
    for (bytes, count) in script {
        client.send(bytes);
        replies.extend(client.replies(*count));
    }
    replies
}

/// Sends a command sequence in random fragments, half-closes, and returns all reply bytes.
fn cut(node: &Node, script: &[Request], rng: &mut Rng) -> Vec<u8> {
    let all = script.iter().map(|(bytes, _)| &bytes[..]).collect::<Vec<_>>().concat();
    let mut reader = node.client();
    let stream = reader.stream.try_clone().expect("a second handle");
    let sender = std::thread::spawn({
        let mut rng = Rng::new(rng.draw());
        move || {
            let mut rest = &all[..];
            while !rest.is_empty() {
                let max = [40, 3_000, 70_000, 1 << 20][rng.below(4)];
                let n = (1 + rng.below(max)).min(rest.len());
                std::io::Write::write_all(&mut &stream, &rest[..n]).expect("send");
                rest = &rest[n..];
                if rng.below(3) == 0 {
                    std::thread::sleep(Duration::from_micros(rng.below(1_500) as u64));
                }
            }
            stream.shutdown(Shutdown::Write).expect("end");
        }
    });
    let got = reader.until_closed();
    sender.join().expect("the sender");
    got
}

fn replies_are_independent_of_chunking_and_half_close(driver: &str) {
    let node = Node::start(driver);
    for seed in support::tier::sample(0..SCRIPTS) {
        let mut rng = Rng::new(seed + 1);
        let mut script = preface();
        for _ in 0..1 + rng.below(10) {
            choose(&mut rng, &mut script);
        }
        let expected = one_by_one(&node, &script);
        let got = cut(&node, &script, &mut rng);
        let (mut rest, mut replies) = (&got[..], Vec::new());
        while let Some((value, len)) = resp::parse(rest) {
            replies.push(value);
            rest = &rest[len..];
        }
        assert!(rest.is_empty(), "seed {seed}: half a reply");
        let heads: Vec<String> = script
            .iter()
            .map(|(bytes, _)| String::from_utf8_lossy(&bytes[..bytes.len().min(40)]).into_owned())
            .collect();
        assert_eq!(replies.len(), expected.len(), "seed {seed}: replies to {heads:?}");
        assert!(replies == expected, "seed {seed}: other replies to {heads:?}");
    }
}

on_each_driver!(
    #[ignore = "ci: slow"]
    replies_are_independent_of_chunking_and_half_close,
);
