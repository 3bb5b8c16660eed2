//! A minimal Redis Cluster client. It follows MOVED redirections, but does not otherwise resend a
//! command.

use std::collections::HashMap;
use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use base::slot::slot_of;

use crate::{Client, Value, resp};

/// Maximum redirections for one command before they count as a loop.
const MAX_REDIRECTIONS: usize = 16;

/// Why a command has no reply.
#[derive(Debug, PartialEq, Eq)]
pub enum Failure {
    /// The command has certainly not run.
    NotSent,
    /// The connection broke, so the command may have run.
    Unknown,
}

/// Parses a CLUSTER SLOTS reply into the address of each slot's primary.
pub fn slot_owners(reply: &Value) -> HashMap<u16, SocketAddr> {
    let owners = reply.items().iter().flat_map(|range| {
        let [first, last, primary, ..] = range.items() else { panic!("a range: {range:?}") };
        let address = format!("{}:{}", primary.items()[0].text(), primary.items()[1].int());
        let address: SocketAddr = address.parse().expect("an address");
        (first.int() as u16..=last.int() as u16).map(move |slot| (slot, address))
    });
    owners.collect()
}

pub struct ClusterClient {
    seeds: Vec<SocketAddr>,
    owners: HashMap<u16, SocketAddr>,
    connections: HashMap<SocketAddr, (TcpStream, Client)>,
}

impl ClusterClient {
    pub fn new(seeds: Vec<SocketAddr>) -> Self {
        Self { seeds, owners: HashMap::new(), connections: HashMap::new() }
    }

    /// Reads the owners of all slots, which are otherwise learned from MOVED.
    pub fn learn_slots(&mut self) {
        self.owners = slot_owners(&Client::connect(self.seeds[0]).call("CLUSTER SLOTS"));
    }

    fn exchange(
        &mut self,
        node: SocketAddr,
        request: &[u8],
        replies: usize,
    ) -> Result<Vec<Value>, Failure> {
        let (mut stream, mut client) = match self.connections.remove(&node) {
            Some(connection) => connection,
            None => {
                let stream = TcpStream::connect(node).map_err(|_| Failure::NotSent)?;
                let client =
                    stream.try_clone().and_then(Client::over).map_err(|_| Failure::NotSent)?;
                (stream, client)
            }
        };
        stream.write_all(request).map_err(|_| Failure::Unknown)?;
        let replies =
            (0..replies).map(|_| client.try_reply().ok().flatten().ok_or(Failure::Unknown));
        let replies = replies.collect::<Result<Vec<_>, _>>()?;
        self.connections.insert(node, (stream, client));
        Ok(replies)
    }

    /// Sends commands whose keys are in the slot of `key`, and returns the last reply.
    ///
    /// If any reply is MOVED, all commands are sent again to the new owner.
    pub fn send(&mut self, key: &str, commands: &[&[&str]]) -> Result<Value, Failure> {
        let slot = slot_of(key.as_bytes()).get();
        let request: Vec<u8> = commands.iter().flat_map(|words| resp::request(words)).collect();
        for redirections in 0..MAX_REDIRECTIONS {
            let node = self.owners.get(&slot).copied().unwrap_or(self.seeds[0]);
            let mut replies =
                self.exchange(node, &request, commands.len()).inspect_err(|_| self.forget(node))?;
            let errors: Vec<String> =
                replies.iter().filter(|it| it.is_error()).map(Value::text).collect();
            if errors.iter().any(|error| error.starts_with("CLUSTERDOWN")) {
                self.forget(node);
                return Err(Failure::NotSent);
            }
            let Some(moved) = errors.iter().find_map(|error| error.strip_prefix("MOVED ")) else {
                return Ok(replies.pop().expect("a reply"));
            };
            let (named, address) = moved.split_once(' ').expect("a slot and an address");
            assert_eq!(named, slot.to_string());
            self.owners.insert(slot, address.parse().expect("an address"));
            // Nodes learn of a change at slightly different times.
            std::thread::sleep(Duration::from_millis(redirections.saturating_sub(2) as u64));
        }
        Err(Failure::NotSent)
    }

    fn forget(&mut self, node: SocketAddr) {
        self.connections.remove(&node);
        self.owners.retain(|_, owner| *owner != node);
        self.seeds.rotate_left(1);
    }

    /// Sends a command whose first argument is its key, and retries until there is a reply. The
    /// command must be idempotent.
    #[track_caller]
    pub fn call(&mut self, words: &str) -> Value {
        let words: Vec<&str> = words.split(' ').collect();
        self.call_with_key(words[1], &words)
    }

    /// Sends an idempotent command with retries, as [`Self::call`] does, but routes it by `key`.
    #[track_caller]
    pub fn call_with_key(&mut self, key: &str, words: &[&str]) -> Value {
        let mut reply = None;
        crate::eventually(words[0], Duration::from_secs(60), || {
            reply = self.send(key, &[words]).ok();
            reply.is_some()
        });
        reply.expect("a reply")
    }
}
