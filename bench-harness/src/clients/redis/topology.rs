//! The primaries of a Redis Cluster and the slots that each one serves.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};

use shards::ids::SlotId;

/// Placeholder owner for a slot that no parsed `CLUSTER NODES` line has listed yet.
const UNASSIGNED: usize = usize::MAX;
const SLOT_COUNT: usize = SlotId::LAST.get() as usize + 1;

/// Error from parsing the reply to `CLUSTER NODES`.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TopologyError {
    #[error("unexpected line from CLUSTER NODES: {0}")]
    InvalidLine(String),
    #[error("no node serves slot {0}")]
    UnassignedSlot(usize),
}

/// A map from slots to nodes.
#[derive(Clone, Debug)]
pub(crate) struct Topology {
    nodes: Vec<SocketAddr>,
    /// For each slot, an index into `nodes`.
    owners: Vec<usize>,
    /// Resolved `HOST:PORT` endpoints, so that a host name blocks a load thread at most once.
    resolved: HashMap<String, SocketAddr>,
}

impl Topology {
    /// Parses the reply to `CLUSTER NODES` from the node at `seed`.
    pub(crate) fn parse(text: &str, seed: IpAddr) -> Result<Self, TopologyError> {
        let mut topology = Self {
            nodes: Vec::new(),
            owners: vec![UNASSIGNED; SLOT_COUNT],
            resolved: HashMap::new(),
        };
        for line in text.lines() {
            topology.add_line(line, seed).ok_or_else(|| TopologyError::InvalidLine(line.into()))?;
        }
        match topology.owners.iter().position(|owner| *owner == UNASSIGNED) {
            Some(slot) => Err(TopologyError::UnassignedSlot(slot)),
            None => Ok(topology),
        }
    }

    fn add_line(&mut self, line: &str, seed: IpAddr) -> Option<()> {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        // Slots in brackets are being migrated, and are listed with their owner as well.
        for range in fields.iter().skip(8).filter(|range| !range.starts_with('[')) {
            let node = self.node_at(fields[1].split('@').next()?, seed)?;
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            self.owners.get_mut(first.parse::<usize>().ok()?..=last.parse().ok()?)?.fill(node);
        }
        Some(())
    }

    /// Returns the index of the node at `HOST:PORT`, adding the node if it is new. An empty host,
    /// from a node that does not know its own, means `seed`.
    pub(super) fn node_at(&mut self, endpoint: &str, seed: IpAddr) -> Option<usize> {
        let (host, port) = endpoint.rsplit_once(':')?;
        let address = match (host.trim_matches(['[', ']']), port.parse::<u16>().ok()?) {
            ("", port) => SocketAddr::new(seed, port),
            named => match self.resolved.get(endpoint) {
                Some(address) => *address,
                None => {
                    let address = named.to_socket_addrs().ok()?.next()?;
                    self.resolved.insert(endpoint.to_owned(), address);
                    address
                }
            },
        };
        Some(self.nodes.iter().position(|node| *node == address).unwrap_or_else(|| {
            self.nodes.push(address);
            self.nodes.len() - 1
        }))
    }

    pub(super) fn assign(&mut self, slot: SlotId, node: usize) {
        self.owners[usize::from(slot.get())] = node;
    }

    pub(crate) fn nodes(&self) -> &[SocketAddr] {
        &self.nodes
    }

    pub(crate) fn owner(&self, slot: SlotId) -> SocketAddr {
        self.nodes[self.owners[usize::from(slot.get())]]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_belong_to_primaries() {
        let seed = IpAddr::from([127, 0, 0, 9]);
        let first = "a :7000@17000 myself,master - 0 0 1 connected 0-99 16383 [5->-b]\n";
        let others = "b ::1:7001@17001,name master - 0 0 2 connected 100-16382\n\
                      c 127.0.0.1:7002@17002 slave b 0 0 2 connected\n";
        let topology = Topology::parse(&format!("{first}{others}"), seed).unwrap();
        let owner = |slot| topology.owner(SlotId::new(slot).unwrap()).to_string();
        assert_eq!([99, 100, 16383].map(owner), ["127.0.0.9:7000", "[::1]:7001", "127.0.0.9:7000"]);
        assert_eq!(topology.nodes().len(), 2);
        assert_eq!(Topology::parse(first, seed).unwrap_err(), TopologyError::UnassignedSlot(100));
        assert!(Topology::parse("a :1 master - 0 0 1 connected 0-16384", seed).is_err());
    }
}
