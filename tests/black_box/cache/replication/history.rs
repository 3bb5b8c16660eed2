//! Clients that append to one list during faults, and a check of their acknowledged writes.

use std::collections::BTreeSet;
use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use support::machines::Network;
use support::{Client, Node, Value, eventually, resp};

use super::{SOON, call};

/// Timeout after which a client treats a command's outcome as unknown and reconnects.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Default)]
struct Shared {
    is_stopped: AtomicBool,
    /// Each acknowledged element with the length that RPUSH returned for it.
    acknowledged: Mutex<Vec<(String, usize)>>,
    /// Replies that missed a write which was acknowledged before their request was sent.
    stale: Mutex<Vec<String>>,
}

impl Shared {
    fn longest(&self) -> usize {
        self.acknowledged
            .lock()
            .expect("no panic")
            .iter()
            .map(|(_, length)| *length)
            .max()
            .unwrap_or(0)
    }
}

#[derive(Default)]
pub(crate) struct History {
    shared: Arc<Shared>,
    clients: Vec<JoinHandle<()>>,
}

impl History {
    /// Adds a client of one node. It runs in the network namespace `network`, if the node has its
    /// own.
    pub(crate) fn add_client(&mut self, address: SocketAddr, network: Option<Network>) {
        let (shared, name) = (self.shared.clone(), self.clients.len());
        self.clients.push(std::thread::spawn(move || {
            network.iter().for_each(Network::enter);
            let mut count = 0;
            while !shared.is_stopped.load(Ordering::Relaxed) {
                run_connection(&shared, address, name, &mut count);
                std::thread::sleep(Duration::from_millis(50));
            }
        }));
    }

    /// Waits until further writes have been acknowledged.
    #[track_caller]
    pub(crate) fn wait_for_progress(&self) {
        let before = self.shared.longest();
        eventually("writes are acknowledged", SOON, || self.shared.longest() >= before + 10);
    }

    /// Stops the writing clients, and keeps the record of their acknowledged writes.
    pub(super) fn without_clients(mut self) -> Self {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
        self.clients.drain(..).for_each(|client| client.join().expect("a client"));
        self
    }

    /// Checks the final list against all acknowledgements. Each RPUSH reply gives its element's
    /// position.
    pub(crate) fn check(self, node: &Node) {
        let shared = self.without_clients().shared.clone();
        let list: Vec<String> =
            call(node, "LRANGE log 0 -1").items().iter().map(Value::text).collect();
        assert_eq!(
            list.iter().collect::<BTreeSet<_>>().len(),
            list.len(),
            "no write was applied twice"
        );
        for (element, length) in shared.acknowledged.lock().expect("no panic").iter() {
            assert_eq!(
                list.get(length - 1),
                Some(element),
                "an acknowledged write is at its place"
            );
        }
        assert_eq!(*shared.stale.lock().expect("no panic"), [""; 0], "no reply was stale");
    }
}

impl Drop for History {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
    }
}

/// Alternates writes and reads until the connection fails.
fn run_connection(
    shared: &Shared,
    address: SocketAddr,
    name: usize,
    count: &mut u64,
) -> Option<()> {
    let mut stream = TcpStream::connect_timeout(&address, CLIENT_TIMEOUT).ok()?;
    let mut client = Client::over(stream.try_clone().ok()?).ok()?;
    stream.set_read_timeout(Some(CLIENT_TIMEOUT)).ok()?;
    while !shared.is_stopped.load(Ordering::Relaxed) {
        *count += 1;
        let (element, is_write) = (format!("{name}-{count}"), count.is_multiple_of(2));
        let words = if is_write { vec!["RPUSH", "log", &element] } else { vec!["LLEN", "log"] };
        let known = shared.longest() + usize::from(is_write);
        stream.write_all(&resp::request(&words)).ok()?;
        let length = client.try_reply().ok()?.filter(|reply| !reply.is_error())?.int() as usize;
        if length < known {
            shared
                .stale
                .lock()
                .expect("no panic")
                .push(format!("{words:?}: {length}, not {known}"));
        }
        if is_write {
            shared.acknowledged.lock().expect("no panic").push((element, length));
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    Some(())
}
