//! Sends the requests of a conversation file (requests with their expected replies) to a server,
//! and checks or records the replies.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use super::format::{self, Exchange, File, Section, Step};
use super::resp::{self, Value};
use super::{Client, eventually};

/// Maximum number of attempts for a section of recorded requests and replies, if its only
/// mismatches are in replies that depend on the clock.
const MAX_ATTEMPTS: usize = 3;

/// Sends the recorded requests of `file` in RESP2 and RESP3, and returns a description of each
/// reply that differs from the expected one.
pub fn check(file: &File, addr: SocketAddr) -> Vec<String> {
    let mut wrong = Vec::new();
    let sections = file.sections.iter();
    for (section, protocol) in
        sections.flat_map(|section| protocols(section).map(move |p| (section, p)))
    {
        for attempt in 1..=MAX_ATTEMPTS {
            let found = mismatches(section, protocol, addr);
            let may_retry = !found.is_empty() && found.iter().all(|it| it.reads_clock);
            if !may_retry || attempt == MAX_ATTEMPTS {
                wrong.extend(found.into_iter().map(|it| it.description));
                break;
            }
        }
    }
    wrong
}

/// A reply that differs from the recorded one.
struct Mismatch {
    description: String,
    reads_clock: bool,
}

fn mismatches(section: &Section, protocol: u8, addr: SocketAddr) -> Vec<Mismatch> {
    let mut found = Vec::new();
    play(section, protocol, addr, &mut |exchange, reply| {
        let expected = &exchange.expected;
        let third = expected.resp3.as_ref().filter(|_| protocol == 3);
        let Some(wanted) = third.or(expected.resp2.as_ref()) else {
            panic!("line {}: no reply written; record the file", exchange.line);
        };
        let same = if expected.pattern { format::matches(wanted, reply) } else { wanted == reply };
        if !same {
            let description = format!(
                "line {} (RESP{protocol}, {}): {}\n  expected {wanted}\n  got      {reply}",
                exchange.line, section.title, exchange.words
            );
            found.push(Mismatch { description, reads_clock: reads_clock(exchange) });
        }
    });
    found
}

/// Whether the request's reply depends on the clock: it changes after a short stall, or when the
/// server's clock begins a new second.
fn reads_clock(exchange: &Exchange) -> bool {
    let commands = ["TTL ", "PTTL ", "HTTL ", "OBJECT IDLETIME ", "OBJECT FREQ "];
    commands.iter().any(|command| exchange.words.starts_with(command))
}

/// Sends the requests of `file` to the server, and stores its replies as the expected ones.
/// Hand-written reply patterns are preserved.
pub fn record(file: &mut File, addr: SocketAddr) {
    for section in &mut file.sections {
        let mut received: BTreeMap<usize, [Option<String>; 2]> = BTreeMap::new();
        for protocol in protocols(section) {
            play(section, protocol, addr, &mut |exchange, reply| {
                let index = usize::from(protocol == 3);
                received.entry(exchange.line).or_default()[index] = Some(reply.to_owned());
            });
        }
        for step in &mut section.steps {
            let Step::Exchange(exchange) = step else { continue };
            if exchange.expected.pattern || exchange.silent {
                continue;
            }
            let [second, third] = received.remove(&exchange.line).expect("it was played");
            let differs = second.is_some() && third != second;
            exchange.expected.resp3 = third.clone().filter(|_| differs);
            exchange.expected.resp2 = second.or(third);
        }
    }
}

fn protocols(section: &Section) -> impl Iterator<Item = u8> + use<> {
    let only = section.only;
    [2, 3].into_iter().filter(move |p| only.is_none_or(|only| only == *p))
}

fn play(
    section: &Section,
    protocol: u8,
    addr: SocketAddr,
    received: &mut dyn FnMut(&Exchange, &str),
) {
    let mut connections: BTreeMap<&str, Client> = BTreeMap::new();
    let mut first = Client::connect(addr);
    // A busy server may still count subscribers of the last section.
    eventually(
        "earlier clients have gone",
        Duration::from_secs(5),
        || matches!(first.call("CLIENT LIST"), Value::Bulk(list) if list.split(|b| *b == b'\n').count() == 2),
    );
    assert_eq!(first.call("FLUSHALL"), Value::ok());
    first.close();
    for step in &section.steps {
        match step {
            Step::Text(_) => {}
            Step::Wait { ms } => {
                std::thread::sleep(Duration::from_millis(*ms));
                wait_for_all_shards(addr);
            }
            Step::Exchange(exchange) => {
                let client = connections.entry(&exchange.connection).or_insert_with(|| {
                    let mut client = Client::connect(addr);
                    if protocol == 3 {
                        client.call("HELLO 3");
                    }
                    client
                });
                if !exchange.args.is_empty() {
                    client.send(&resp::request(&exchange.args));
                }
                if exchange.silent {
                    if is_blocking_command(exchange) {
                        wait_until_blocked(client, addr);
                    }
                    client.expect_silence(Duration::from_millis(20));
                    continue;
                }
                let text = match client.try_reply() {
                    Ok(Some(value)) => resp::displayed(value, exchange.any_order),
                    Ok(None) => "closed".into(),
                    Err(error) => format!("no reply: {error}"),
                };
                received(exchange, &text);
            }
        }
    }
}

fn is_blocking_command(exchange: &Exchange) -> bool {
    ["BL", "BR", "BZ", "XREAD"].iter().any(|prefix| exchange.words.starts_with(prefix))
}

fn wait_until_blocked(client: &Client, server: SocketAddr) {
    let address = client.stream.local_addr().expect("the client's address");
    let request = format!("CLIENT LIST ADDR {address} FLAGS b");
    let mut observer = Client::connect(server);
    eventually("the client is blocked", Duration::from_secs(5), || {
        observer.call(&request).text().starts_with("id=")
    });
    observer.close();
    // The flag is set before the key's shard has received the command.
    wait_for_all_shards(server);
}

/// Waits until each shard has run two more event loop iterations: one to finish its own work, and
/// one to handle the messages that other shards have sent meanwhile. Unlike a sleep, this is
/// reliable on a busy machine. During `CLIENT PAUSE ALL`, it waits until the pause ends.
fn wait_for_all_shards(server: SocketAddr) {
    let mut observer = Client::connect(server);
    for _ in 0..2 {
        observer.call("CLIENT LIST");
    }
    observer.close();
}
