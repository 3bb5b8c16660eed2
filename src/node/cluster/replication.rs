//! Starts the node's replication, and converts its state for `status` and the metrics.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use controlplane::admin::exposition::Page;
use controlplane::placement::{self, CacheMove, CacheRole, CacheShare, CacheStatus, SlowReplica};
use dataplane::publish::Publisher;
use dataplane::replication::{
    CHECKPOINT_FILE, Replication, ReplicationSetup, ReplicationStatus, ThreadPorts,
    read_checkpoint, write_checkpoint,
};
use dataplane::shard::ShardHandle;
use documents::configuration::ConfigState;
use documents::resources::model::Keyspace;
use driver::peer::PeerDirectory;
use replication::{Endpoint, MoveObstacle, MoveProgress, ReplicaDelay, Role};
use shards::time::Nanos;

use crate::node::options::ServeOptions;
use crate::node::random::random;
use crate::node::startup::data_dir;
use crate::node::startup::shard_threads::ShardThreads;
use crate::node::startup::sockets::Addresses;
use crate::node::startup::storage::NodeStorage;

/// Parses `--resp-announce`.
pub(crate) fn parse_endpoint(text: &str) -> Result<Endpoint, &'static str> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".:-_".contains(&byte);
    let endpoint = text.rsplit_once(':').and_then(|(host, port)| {
        let host = host.trim_matches(['[', ']']);
        let is_host = !host.is_empty() && host.bytes().all(is_allowed);
        is_host.then_some(Endpoint {
            host: host.into(),
            port: port.parse().ok()?,
            ..Endpoint::default()
        })
    });
    endpoint.ok_or("expected HOST:PORT, such as cache-1.example.com:6379")
}

/// Adds the TLS port to the `--resp-announce` endpoint, unless that endpoint already refers to the
/// TLS port.
fn with_tls_port(
    endpoint: Endpoint,
    plain: Option<SocketAddr>,
    tls: Option<SocketAddr>,
) -> Endpoint {
    let is_beside_plain = |tls: &SocketAddr| {
        plain.is_some_and(|plain| {
            let is_public = !plain.ip().is_loopback() || tls.ip().is_loopback();
            is_public || plain.port() == endpoint.port
        })
    };
    Endpoint { tls_port: tls.filter(is_beside_plain).map(|tls| tls.port()), ..endpoint }
}

/// The endpoint announced to Sentinel and cluster clients. The host is empty for a wildcard
/// address.
pub(crate) fn announced(flag: Option<Endpoint>, addresses: &Addresses) -> Endpoint {
    let complete = |endpoint| with_tls_port(endpoint, addresses.resp, addresses.resp_tls);
    let endpoint = flag.map(complete).unwrap_or_else(|| {
        let resp = addresses.resp.or(addresses.resp_tls);
        // A local plaintext port beside a public TLS port is common.
        let ip = addresses
            .resp_tls
            .or(resp)
            .map(|address| address.ip())
            .filter(|ip| !ip.is_unspecified());
        Endpoint {
            host: ip.map(|ip| ip.to_string()).unwrap_or_default(),
            port: resp.map_or(0, |address| address.port()),
            tls_port: addresses.resp_tls.map(|address| address.port()),
            shard_ports: addresses.cluster.iter().map(|address| address.port()).collect(),
            shard_tls_ports: addresses.cluster_tls.iter().map(|address| address.port()).collect(),
            ..Endpoint::default()
        }
    });
    let port = |address: Option<SocketAddr>| address.map(|address| address.port());
    Endpoint {
        direct_port: port(addresses.resp_direct),
        sentinel_port: port(addresses.sentinel),
        ..endpoint
    }
}

/// What the flags say about the node's place in a cluster.
pub(crate) struct Membership {
    /// The flags that give the node a configuration of its own, such as `--config`.
    own_sources: Vec<&'static str>,
    has_join_token: bool,
    /// The revision that the cluster of `--initial-peers` must reach before this node serves keys.
    pub(crate) first_revision: Option<u64>,
}

impl Membership {
    pub(crate) fn new(options: &ServeOptions) -> Self {
        Self {
            own_sources: crate::node::config::control::flags_of(options),
            has_join_token: options.join.is_some() || options.join_file.is_some(),
            first_revision: options.bootstrap.awaited_revision(),
        }
    }

    pub(crate) fn follows_cluster(&self) -> bool {
        self.own_sources.is_empty()
    }
}

/// Removes the replication checkpoint of a node that starts outside its cluster. The keys will
/// diverge, so the checkpoint would no longer describe them.
///
/// # Errors
/// If the node is still a member of a replicated cache, or the file cannot be removed.
pub(crate) fn drop_stale_checkpoint(
    membership: &Membership,
    directory: Option<&Path>,
) -> Result<(), String> {
    let is_outside =
        |directory: &&Path| !membership.follows_cluster() || !data_dir::is_of_cluster(directory);
    let Some(directory) = directory.filter(is_outside) else { return Ok(()) };
    let path = directory.join(CHECKPOINT_FILE);
    if data_dir::is_of_cluster(directory) && path.exists() {
        let flags = membership.own_sources.join(" and ");
        let directory = directory.display();
        return Err(format!(
            "this node belongs to a replicated cache, and with {flags} it would serve stale keys \
             outside its cluster; start it without {flags}, or run `corelane cluster leave {directory}`"
        ));
    }
    write_checkpoint(directory, None)
        .map_err(|error| format!("cannot remove {}: {error}", path.display()))
}

/// The configuration revision that this node must have received from the cluster before it may
/// serve keys; `None` if it need not wait.
///
/// Until then the node cannot know whether it belongs to a replica set, in which case its own copy
/// of the keys may be stale.
pub(crate) fn awaited_revision(
    membership: &Membership,
    directory: Option<&Path>,
    applied: Option<&ConfigState>,
) -> Option<u64> {
    let directory = directory.filter(|_| membership.follows_cluster())?;
    if !data_dir::is_of_cluster(directory) {
        return membership.has_join_token.then_some(0);
    }
    let replicated = applied.filter(|state| placement::spec_of(state).is_some());
    read_checkpoint(directory)
        .map(|checkpoint| checkpoint.map_id)
        .max(replicated.map(ConfigState::revision))
}

/// Prepares the replication thread, which starts only when the cache is replicated.
pub(crate) fn set_up(
    ports: ThreadPorts,
    shards: &ShardThreads,
    storage: &NodeStorage,
    directory: Publisher<PeerDirectory>,
    announced: Endpoint,
) -> Result<Arc<Replication>, String> {
    Ok(Arc::new(Replication::new(ReplicationSetup {
        ports,
        shards: (ShardHandle::caches(&shards.handles), shards.wakers.clone()),
        settings: shards.settings.clone(),
        directory,
        data_dir: storage.path.clone().unwrap_or_default(), // every node of a cluster has one
        seed: storage.seed,
        incarnation: u64::from_ne_bytes(random()?),
        announced,
    })))
}

/// Rejects cache replication in configuration files, which configure only a single node.
pub(crate) fn refuse_in_files(
    options: &ServeOptions,
    keyspace: &Keyspace,
) -> Result<(), &'static str> {
    match keyspace.cluster {
        Some(_) if !options.config.is_empty() => Err(
            "Keyspace default: spec.cluster does not work with --config; start the nodes without it, \
             join them, and use `corelane apply`",
        ),
        _ => Ok(()),
    }
}

fn role(role: Role) -> (CacheRole, &'static str) {
    match role {
        Role::Primary => (CacheRole::Primary, "primary"),
        Role::Replica => (CacheRole::Replica, "replica"),
        Role::Spare => (CacheRole::Spare, "spare"),
    }
}

fn cache_move(MoveProgress { to, slots, state }: MoveProgress) -> CacheMove {
    let waits_for = state.err().map(|obstacle| match obstacle {
        MoveObstacle::Memory { .. } => "memory",
        MoveObstacle::Export => "an export",
        MoveObstacle::NotReady => "both replica sets to be ready",
    });
    CacheMove { to, slots, percent: state.unwrap_or(0), waits_for: waits_for.map(str::to_owned) }
}

pub(crate) fn cache_status(status: ReplicationStatus) -> CacheStatus {
    let progress = status.progress;
    let slow = status.replica_delays.iter().filter(|replica| replica.is_slow);
    let slow =
        slow.map(|it| SlowReplica { node: it.node, delay_ms: it.delay.0 / Nanos::MILLISECOND.0 });
    CacheStatus {
        role: role(progress.role).0,
        epoch: progress.epoch,
        primary: status.primary,
        in_sync: progress.is_in_sync,
        copies: status.in_sync,
        missing_copies: status.missing_copies,
        offset: progress.offset,
        lag: progress.lag,
        share: status.share.map(|share| CacheShare {
            set: share.set.map(|index| index + 1),
            slots: share.slots,
            unbalanced_slots: share.unbalanced_slots,
            primaries: share.primaries,
            sets: share.sets,
            takes_clients: share.takes_clients,
        }),
        moving: progress.moving.map(cache_move),
        used_bytes: status.capacity.used,
        limit_bytes: status.capacity.limit,
        resync_percent: progress.resync_percent,
        problems: status.problems,
        slow_replicas: slow.collect(),
        unanswered_clients: Some(status.unanswered_clients).filter(|clients| *clients > 0),
        cancelled_failovers: Some(progress.counters.cancelled_failovers).filter(|count| *count > 0),
        saved_keys: status.saved_keys.map(|path| data_dir::absolute(&path).display().to_string()),
        pairing: status.pairing.map(super::standby::pairing_status),
    }
}

type Read = fn(&ReplicationStatus) -> u64;

/// The replication metrics without labels: the name, the help text and the value.
const METRICS: [(&str, &str, Read); 19] = [
    ("epoch", "Epoch of the replicated cache. It rises with each failover and handover.", |it| {
        it.progress.epoch
    }),
    ("has_primary", "Whether a primary serves this node's Redis clients.", |it| {
        it.primary.is_some().into()
    }),
    ("in_sync", "Whether this node's copy is in sync.", |it| it.progress.is_in_sync.into()),
    ("in_sync_copies", "Copies that are in sync, including the primary's.", |it| it.in_sync as u64),
    ("offset", "The last batch of changes that this node has.", |it| {
        it.progress.offset.unwrap_or(0)
    }),
    ("lag_batches", "Batches that this replica lacked at the last heartbeat.", |it| {
        it.progress.lag
    }),
    ("resync_percent", "Progress of this node's full resync; 0 without one.", |it| {
        it.progress.resync_percent.unwrap_or(0).into()
    }),
    ("backlog_bytes", "Memory of the backlog.", |it| it.progress.backlog_bytes),
    ("backlog_limit_bytes", "Maximum memory of the backlog (`repl-backlog-size`).", |it| {
        it.progress.backlog_limit
    }),
    ("problems", "Replication problems of this node, as `corelane status` lists them.", |it| {
        it.problems.len() as u64
    }),
    ("promotions_total", "Times that this node became the primary.", |it| {
        it.progress.counters.promotions
    }),
    ("full_resyncs_total", "Full resyncs that this node has begun to send.", |it| {
        it.progress.counters.full_resyncs
    }),
    ("partial_resyncs_total", "Replicas that resumed from this node's backlog.", |it| {
        it.progress.counters.partial_resyncs
    }),
    ("slots", "Slots of this node's replica set.", |it| match it.share {
        Some(share) => share.slots as u64,
        None if it.progress.role == Role::Spare => 0,
        None => base::ids::SLOTS.into(),
    }),
    (
        "unbalanced_slots",
        "Slots of the whole cache that are still to move to another primary.",
        |it| it.share.map_or(0, |share| share.unbalanced_slots as u64),
    ),
    ("moves_total", "Moves of slots that this node has finished as their source.", |it| {
        it.progress.counters.moves
    }),
    ("cancelled_moves_total", "Moves of slots from this node that were cancelled.", |it| {
        it.progress.counters.cancelled_moves
    }),
    (
        "slow_removals_total",
        "Slow replicas of this primary that have left the in-sync set.",
        |it| it.progress.counters.slow_removals,
    ),
    (
        "stall_handovers_total",
        "Handovers that this node began because its disk was stalled.",
        |it| it.progress.counters.stall_handovers,
    ),
];

/// Writes the replication metrics. All values are 0 while the cache is not replicated.
pub(crate) fn show_metrics(page: &mut Page, status: Option<&ReplicationStatus>) {
    page.family(
        "corelane_replication_role",
        "gauge",
        "1 for this node's role in the replicated cache.",
    );
    for each in [Role::Primary, Role::Replica, Role::Spare] {
        let has_role = status.is_some_and(|status| status.progress.role == each);
        page.sample("", &[("role", role(each).1)], u8::from(has_role));
    }
    for (name, help, read) in METRICS {
        let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
        page.family(&format!("corelane_replication_{name}"), kind, help);
        page.sample("", &[], status.map_or(0, read));
    }
    show_replica_delays(page, status.map_or(&[], |status| &status.replica_delays));
    super::standby::show_metrics(page, status.and_then(|status| status.pairing.as_ref()));
}

fn show_replica_delays(page: &mut Page, replicas: &[ReplicaDelay]) {
    let help = "On a primary, the age of the oldest batch that each replica has not confirmed.";
    page.family("corelane_replication_replica_delay_seconds", "gauge", help);
    for replica in replicas {
        page.sample("", &[("replica", &replica.node.to_string())], replica.delay.0 as f64 / 1e9);
    }
    let help = "On a primary, 1 for each replica that is slow, otherwise 0.";
    page.family("corelane_replication_replica_slow", "gauge", help);
    for replica in replicas {
        page.sample("", &[("replica", &replica.node.to_string())], u8::from(replica.is_slow));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_control_plane_recognizes_a_replica_without_memory() {
        assert_eq!(dataplane::replication::LACKS_MEMORY, CacheStatus::LACKS_MEMORY);
        assert_eq!(dataplane::replication::AWAITS_MEMORY, CacheStatus::AWAITS_MEMORY);
    }

    #[test]
    fn an_announced_plaintext_port_is_completed_by_the_tls_port() {
        for (announced, plain, tls, expected) in [
            ("a:16379", "0.0.0.0:6379", "0.0.0.0:6380", Some(6380)),
            ("a:6379", "127.0.0.1:6379", "0.0.0.0:6380", Some(6380)),
            ("a:16380", "127.0.0.1:6379", "0.0.0.0:6380", None),
            ("a:16380", "off", "0.0.0.0:6380", None),
            ("a:16379", "0.0.0.0:6379", "off", None),
        ] {
            let endpoint = parse_endpoint(announced).unwrap();
            let endpoint = with_tls_port(endpoint, plain.parse().ok(), tls.parse().ok());
            assert_eq!(endpoint.tls_port, expected, "{announced} {plain} {tls}");
        }
    }
}
