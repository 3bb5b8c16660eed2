//! Decides whether a new client is refused because the node lacks descriptors or memory.

#![forbid(unsafe_code)]

use std::sync::Arc;

use driver::Owner;
use driver::net::buffer_limits;
use host_info::descriptors::Supply;
use shards::room::{self, Need};

use super::ShardHandle;

/// The systems that accept clients.
const SYSTEMS: [Owner; 3] = [Owner::Resp, Owner::Http, Owner::Tcp];
/// A system with fewer connections is not the cause of a shortage. Jobs or files may be.
const MIN_CONNECTIONS: u64 = 32;

/// The resource that the node lacks for a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shortage {
    Descriptors,
    Memory,
}

/// Why a client of `system` is refused, if it is. `supply` is that of its socket. With `has_routes`,
/// HTTP counts as in use before its first client.
#[inline]
pub(super) fn check(
    node: &[Arc<ShardHandle>],
    system: Owner,
    supply: Supply,
    has_routes: bool,
) -> Option<Shortage> {
    if supply != Supply::Ample && lacks_descriptor(node, system, supply, has_routes) {
        return Some(Shortage::Descriptors);
    }

    // Redis clients can delete keys, so the cache finds a place for them.
    let lacks_memory =
        system != Owner::Resp && !room::has(Need::Connection, buffer_limits::headroom());
    lacks_memory.then_some(Shortage::Memory)
}

#[cold]
fn lacks_descriptor(
    node: &[Arc<ShardHandle>],
    system: Owner,
    supply: Supply,
    has_routes: bool,
) -> bool {
    match supply {
        Supply::Ample => false,
        // Only the request shows whether it is for the Service that holds the descriptors.
        Supply::Scarce if system == Owner::Http => false,
        Supply::Scarce | Supply::Last => {
            let others = || SYSTEMS.into_iter().filter(|other| *other != system);
            let is_in_use = |other: Owner| {
                (other == Owner::Http && has_routes) || node[0].clients.of(other).is_in_use()
            };
            let own = connections(node, system);

            own >= MIN_CONNECTIONS
                && others().any(is_in_use)
                && others().all(|other| connections(node, other) <= own)
        }
        Supply::Reserved => true,
    }
}

/// The connections of a system to its clients and its backends.
fn connections(node: &[Arc<ShardHandle>], system: Owner) -> u64 {
    let backends = node.iter().map(|shard| match system {
        Owner::Http => shard.protocols.http.upstreams.get(),
        Owner::Tcp => shard.protocols.tcp.upstreams.get(),
        _ => 0,
    });

    node[0].clients.of(system).len() + backends.sum::<u64>()
}

#[cfg(test)]
mod tests {
    use shards::room::Room;

    use super::*;

    #[test]
    fn only_the_largest_system_is_refused_and_only_beside_another_one() {
        let node: [Arc<ShardHandle>; 2] = Default::default();
        let connect =
            |system, count| (0..count).for_each(|_| _ = node[0].clients.of(system).admit(999));
        let refused = |supply| SYSTEMS.map(|system| check(&node, system, supply, false).is_some());

        connect(Owner::Resp, 100);
        assert_eq!(refused(Supply::Last), [false; 3]);
        assert_eq!(check(&node, Owner::Resp, Supply::Scarce, true), Some(Shortage::Descriptors));

        connect(Owner::Http, 60);
        assert_eq!(refused(Supply::Ample), [false; 3]);
        assert_eq!(refused(Supply::Scarce), [true, false, false]);

        node[1].protocols.http.upstreams.set(60);
        assert_eq!(refused(Supply::Scarce), [false; 3]);
        assert_eq!(refused(Supply::Last), [false, true, false]);
        assert_eq!(refused(Supply::Reserved), [true; 3]);
    }

    #[test]
    fn a_node_without_memory_refuses_http_and_tcp_clients_but_lets_keys_be_deleted() {
        let node: [Arc<ShardHandle>; 1] = Default::default();
        let full =
            || Some(Room { free: 0, unit: 2 << 20, has_mostly_keys: true, kept_for_copies: 0 });

        let check_all = || SYSTEMS.map(|system| check(&node, system, Supply::Ample, true));
        let shortages = room::with_source(full, check_all);

        assert_eq!(shortages, [None, Some(Shortage::Memory), Some(Shortage::Memory)]);
    }
}
