//! Binds the shards' Redis Cluster ports: either all of them or none.

use std::fmt::Write;
use std::net::{SocketAddr, TcpListener};

use shards::command::ClusterNode;

use crate::node::options::Listen;
use crate::node::random::random_hex;
use crate::node::startup::sockets::{PortRegistry, address_of};

/// The default address of the first shard's Redis Cluster port. The other shards use the following
/// ports.
pub(crate) const DEFAULT: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 7000);

/// The Redis Cluster listeners of the shards.
pub(crate) struct Cluster {
    /// The Redis Cluster listeners: one per shard, or none if the cluster ports are off.
    pub(crate) listeners: Vec<TcpListener>,
    /// The bound address of each listener.
    pub(crate) addresses: Vec<SocketAddr>,
    /// Why the default ports could not be bound.
    pub(crate) missing: Option<String>,
}

impl Cluster {
    const NONE: Self = Self { listeners: Vec::new(), addresses: Vec::new(), missing: None };

    /// Binds a port for every shard, or none. Busy default ports are not an error.
    ///
    /// # Errors
    /// If ports that `--cluster` names cannot be bound.
    pub(crate) fn open(
        flag: Option<Listen>,
        shards: u16,
        taken: &mut PortRegistry,
    ) -> Result<Self, String> {
        Self::open_for("--cluster", flag, shards, taken)
    }

    /// Binds the TLS cluster ports if `--cluster-tls` is given.
    ///
    /// # Errors
    /// If a port cannot be bound.
    pub(crate) fn open_tls(
        address: Option<SocketAddr>,
        shards: u16,
        taken: &mut PortRegistry,
    ) -> Result<Self, String> {
        let flag = address.map_or(Listen::Off, Listen::At);
        Self::open_for("--cluster-tls", Some(flag), shards, taken)
    }

    fn open_for(
        name: &str,
        flag: Option<Listen>,
        shards: u16,
        taken: &mut PortRegistry,
    ) -> Result<Self, String> {
        let at = match flag {
            Some(Listen::Off) => return Ok(Self::NONE),
            Some(Listen::At(at)) => at,
            None => DEFAULT,
        };
        let mut with_ours = taken.clone();
        match (listen(name, at, shards, &mut with_ours), flag) {
            (Ok(listeners), _) => {
                *taken = with_ours;
                let addresses = listeners.iter().map(address_of).collect::<Result<_, _>>()?;
                Ok(Self { listeners, addresses, missing: None })
            }
            (Err(reason), Some(_)) => Err(format!("{name}: {reason}")),
            (Err(reason), None) => Ok(Self { missing: Some(reason), ..Self::NONE }),
        }
    }
}

/// Creates the Redis Cluster identity (random node ID and ports) of each shard, from its plaintext
/// and TLS addresses. Either list may be empty.
pub(crate) fn nodes(
    plain: &[SocketAddr],
    tls_addresses: &[SocketAddr],
) -> Result<Vec<ClusterNode>, String> {
    let node = |n: usize| {
        let tls_port = tls_addresses.get(n).map(SocketAddr::port);
        let port = plain.get(n).map(SocketAddr::port).or(tls_port).unwrap_or_default();
        Ok(ClusterNode { id: random_hex()?, shard_id: random_hex()?, port, tls_port })
    };
    (0..plain.len().max(tls_addresses.len())).map(node).collect()
}

fn listen(
    name: &str,
    first: SocketAddr,
    shards: u16,
    taken: &mut PortRegistry,
) -> Result<Vec<TcpListener>, String> {
    let mut listeners = Vec::new();
    for n in 0..shards {
        let mut address = first;
        if first.port() != 0 {
            let port = first.port().checked_add(n).ok_or_else(|| {
                format!("{shards} ports from {first} on go beyond 65535; choose a lower one")
            })?;
            address.set_port(port);
        }
        listeners.push(taken.listen(name, address)?);
    }
    Ok(listeners)
}

/// Formats addresses as port ranges, such as `127.0.0.1:7000,7002-7003`.
pub(crate) fn described(addresses: &[SocketAddr]) -> String {
    let Some(first) = addresses.first() else { return String::new() };
    let mut text = first.to_string();
    let runs = addresses.chunk_by(|a, b| a.port().checked_add(1) == Some(b.port()));
    for (n, run) in runs.enumerate() {
        let (start, end) = (run[0].port(), run[run.len() - 1].port());
        // Writing to a string cannot fail.
        if n > 0 {
            let _ = write!(text, ",{start}");
        }
        if end != start {
            let _ = write!(text, "-{end}");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_ports_are_shown_as_ranges() {
        for (ports, expected) in [
            (&[7000][..], "127.0.0.1:7000"),
            (&[7000, 7001, 7002], "127.0.0.1:7000-7002"),
            (&[7000, 7002, 7003, 9], "127.0.0.1:7000,7002-7003,9"),
        ] {
            let address = |port: &u16| SocketAddr::new(DEFAULT.ip(), *port);
            let addresses: Vec<_> = ports.iter().map(address).collect();
            assert_eq!(described(&addresses), expected);
        }
    }

    #[test]
    fn a_busy_port_releases_the_others() {
        // Find a busy port whose predecessor is free, below the ephemeral range.
        let first = 20_000 + (std::process::id() % 5_000) as u16 * 2;
        let pair = (first..32_000).find_map(|port| {
            let taken = TcpListener::bind(SocketAddr::new(DEFAULT.ip(), port + 1)).ok()?;
            let below = SocketAddr::new(DEFAULT.ip(), port);
            TcpListener::bind(below).ok()?;
            Some((taken, below))
        });
        let (_taken, below) = pair.expect("two ports");
        assert!(Cluster::open(Some(Listen::At(below)), 2, &mut PortRegistry::default()).is_err());
        drop(TcpListener::bind(below).expect("the first was given back"));
        let beyond = SocketAddr::new(DEFAULT.ip(), 65535);
        let reason =
            Cluster::open(Some(Listen::At(beyond)), 2, &mut PortRegistry::default()).err().unwrap();
        assert!(reason.starts_with("--cluster: ") && reason.contains("65535"), "{reason}");
    }
}
