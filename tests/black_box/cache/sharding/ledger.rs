//! A workload whose writes can all be verified afterwards.
//!
//! Each write appends a new number to a list, string or stream that only one client uses.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use support::cluster_client::{ClusterClient, Failure};
use support::{Value, eventually};

use super::SOON;

const CLIENTS: usize = 3;
const ACCOUNTS: usize = 20;
const SCRIPT: &str = "redis.call('RPUSH', KEYS[1], ARGV[1]) return redis.call('INCR', KEYS[2])";

/// The record of a client's writes to the keys with one hash tag.
#[derive(Default)]
struct Account {
    tag: String,
    acknowledged: Vec<u64>,
    /// Writes that were sent and have no reply.
    unknown: BTreeSet<u64>,
}

#[derive(Default)]
struct Shared {
    is_stopped: AtomicBool,
    acknowledged: AtomicU64,
}

pub(super) struct Load {
    shared: Arc<Shared>,
    clients: Vec<JoinHandle<Vec<Account>>>,
}

/// Appends `number` to the key with one hash tag, using the command that `kind` selects.
/// Transactions and scripts also increment a counter of their writes.
fn write(
    client: &mut ClusterClient,
    kind: usize,
    tag: &str,
    number: &str,
) -> Result<Value, Failure> {
    let (log, count) = (format!("{tag}log"), format!("{tag}count"));
    match kind % 5 {
        0 => client.send(tag, &[&["RPUSH", &log, number]]),
        1 => {
            client.send(tag, &[&["MULTI"], &["RPUSH", &log, number], &["INCR", &count], &["EXEC"]])
        }
        2 => client.send(tag, &[&["EVAL", SCRIPT, "2", &log, &count, number]]),
        3 => client.send(tag, &[&["APPEND", &log, &format!("{number} ")]]),
        _ => client.send(
            tag,
            &[
                &["MULTI"],
                &["XADD", &log, "*", "n", number],
                &["XGROUP", "CREATE", &log, "group", "0"],
                &["XREADGROUP", "GROUP", "group", "reader", "STREAMS", &log, ">"],
                &["EXEC"],
            ],
        ),
    }
}

/// Returns the numbers that were appended under one hash tag, and its stored write count if it has
/// one.
fn read(client: &mut ClusterClient, kind: usize, tag: &str) -> (Vec<u64>, Option<u64>) {
    let number = |text: &str| text.parse::<u64>().expect("a number");
    if client.call(&format!("EXISTS {tag}log")).int() == 0 {
        return (Vec::new(), None);
    }
    match kind % 5 {
        3 => (
            client.call(&format!("GET {tag}log")).text().split_whitespace().map(number).collect(),
            None,
        ),
        4 => {
            let entries = client.call(&format!("XRANGE {tag}log - +"));
            let numbers =
                entries.items().iter().map(|entry| number(&entry.items()[1].items()[1].text()));
            (
                numbers.collect(),
                Some(client.call(&format!("XPENDING {tag}log group")).items()[0].int() as u64),
            )
        }
        kind => {
            let list = client.call(&format!("LRANGE {tag}log 0 -1"));
            let count = (kind > 0).then(|| number(&client.call(&format!("GET {tag}count")).text()));
            (list.items().iter().map(|item| number(&item.text())).collect(), count)
        }
    }
}

fn run(id: usize, seeds: Vec<SocketAddr>, shared: &Shared) -> Vec<Account> {
    let mut client = ClusterClient::new(seeds);
    let account = |n| Account { tag: format!("{{account{id}-{n}}}"), ..Account::default() };
    let mut accounts: Vec<Account> = (0..ACCOUNTS).map(account).collect();
    for number in (0..).take_while(|_| !shared.is_stopped.load(Ordering::Relaxed)) {
        let kind = number as usize % ACCOUNTS;
        let account = &mut accounts[kind];
        match write(&mut client, kind, &account.tag, &format!("{number}")) {
            Ok(reply) => {
                assert!(!reply.is_error(), "only MOVED is expected: {reply:?}");
                account.acknowledged.push(number);
                shared.acknowledged.fetch_add(1, Ordering::Relaxed);
            }
            Err(Failure::Unknown) => _ = account.unknown.insert(number),
            Err(Failure::NotSent) => std::thread::sleep(Duration::from_millis(5)),
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    accounts
}

impl Load {
    pub(super) fn start(seeds: &[SocketAddr]) -> Self {
        let shared = Arc::<Shared>::default();
        let client = |id| {
            let (shared, seeds) = (shared.clone(), seeds.to_vec());
            std::thread::spawn(move || run(id, seeds, &shared))
        };
        let load = Self { clients: (0..CLIENTS).map(client).collect(), shared };
        load.wait_for_writes();
        load
    }

    /// Waits until the clients have made, on average, one more write per hash tag.
    #[track_caller]
    pub(super) fn wait_for_writes(&self) {
        let count = || self.shared.acknowledged.load(Ordering::Relaxed);
        let goal = count() + (CLIENTS * ACCOUNTS) as u64;
        eventually("writes are acknowledged", SOON, || count() >= goal);
    }

    /// Stops the clients and waits until no write is in flight.
    pub(super) fn stop(&self) {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
        eventually("the clients have stopped", SOON, || {
            self.clients.iter().all(JoinHandle::is_finished)
        });
    }

    /// Stops the clients, and checks that each acknowledged write took effect once and in order,
    /// and that no rejected write took effect.
    #[track_caller]
    pub(super) fn check(mut self, client: &mut ClusterClient) {
        self.stop();
        for thread in std::mem::take(&mut self.clients) {
            for (kind, account) in thread.join().expect("a client").into_iter().enumerate() {
                let (mut found, count) = read(client, kind, &account.tag);
                assert!(
                    count.is_none_or(|count| count == found.len() as u64),
                    "{} is torn",
                    account.tag
                );
                let mut unknown = account.unknown;
                found.retain(|number| !unknown.remove(number));
                assert_eq!(found, account.acknowledged, "{}", account.tag);
            }
        }
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
    }
}
