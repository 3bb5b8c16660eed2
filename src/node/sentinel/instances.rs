//! Presents the nodes of the cache's replica set as Redis Sentinel does: as primary, replicas and
//! other Sentinels.

use dataplane::replication::{ReplicaSetNode, ReplicaSetView};
use shards::link::MemberId;
use shards::reply::Reply;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Primary,
    Replica,
    Sentinel,
}

impl Kind {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Primary => "master",
            Self::Replica => "slave",
            Self::Sentinel => "sentinel",
        }
    }
}

/// A server that the Sentinel lists.
#[derive(Clone, Copy, Debug)]
pub(super) struct Instance<'a> {
    pub(super) kind: Kind,
    pub(super) id: MemberId,
    pub(super) node: &'a ReplicaSetNode,
    pub(super) port: u16,
    replica_set: &'a ReplicaSetView,
}

/// Lists the replica set's primary, replicas or Sentinels, according to `kind`. A node without
/// `--resp-direct` is listed with its ordinary Redis port.
pub(super) fn of_kind(
    replica_set: &ReplicaSetView,
    kind: Kind,
) -> impl Iterator<Item = Instance<'_>> {
    replica_set.nodes.iter().filter_map(move |(&id, node)| {
        let port = match kind {
            Kind::Primary => (id == replica_set.primary).then(|| node.endpoint.direct_port()),
            Kind::Replica => {
                (id != replica_set.primary && node.is_member).then(|| node.endpoint.direct_port())
            }
            Kind::Sentinel => node.endpoint.sentinel_port.filter(|_| id != replica_set.me),
        };
        Some(Instance { kind, id, node, port: port?, replica_set })
    })
}

pub(super) fn primary(replica_set: &ReplicaSetView) -> Option<Instance<'_>> {
    of_kind(replica_set, Kind::Primary).next()
}

/// The ID of a node's Sentinel or Redis server: forty hexadecimal digits.
pub(super) fn run_id(replica_set: &ReplicaSetView, node: MemberId, kind: Kind) -> String {
    format!("{node:08x}{:08x}{:024x}", u8::from(kind == Kind::Sentinel), replica_set.map_id)
}

impl Instance<'_> {
    pub(super) fn host(&self) -> &str {
        &self.node.endpoint.host
    }

    /// Whether this node cannot use the instance, which Sentinel calls subjectively down.
    pub(super) fn is_down(&self) -> bool {
        !self.node.is_connected || self.has_failed()
    }

    /// Whether the instance is a primary that no longer serves: objectively down.
    pub(super) fn has_failed(&self) -> bool {
        self.kind == Kind::Primary && !self.replica_set.is_serving
    }

    fn name(&self, service: &str) -> String {
        match self.kind {
            Kind::Primary => service.to_owned(),
            Kind::Replica if self.host().contains(':') => {
                format!("[{}]:{}", self.host(), self.port)
            }
            Kind::Replica => format!("{}:{}", self.host(), self.port),
            Kind::Sentinel => run_id(self.replica_set, self.id, self.kind),
        }
    }

    /// The instance as events name it: `KIND NAME HOST PORT [@ SERVICE HOST PORT]`.
    pub(super) fn details(&self, service: &str) -> String {
        let own =
            format!("{} {} {} {}", self.kind.name(), self.name(service), self.host(), self.port);
        match primary(self.replica_set).filter(|_| self.kind != Kind::Primary) {
            Some(primary) => format!("{own} @ {service} {} {}", primary.host(), primary.port),
            None => own,
        }
    }

    /// Encodes the instance as SENTINEL MASTER, REPLICAS and SENTINELS do.
    pub(super) fn describe(&self, service: &str, reply: &mut Reply) {
        let flags = [
            self.is_down().then_some("s_down"),
            self.has_failed().then_some("o_down"),
            Some(self.kind.name()),
            (!self.node.is_connected).then_some("disconnected"),
        ];
        let mut fields = vec![
            ("name", self.name(service)),
            ("ip", self.host().to_owned()),
            ("port", self.port.to_string()),
            ("runid", run_id(self.replica_set, self.id, self.kind)),
            ("flags", flags.into_iter().flatten().collect::<Vec<_>>().join(",")),
            ("down-after-milliseconds", "1000".to_owned()),
        ];
        let count = |kind| of_kind(self.replica_set, kind).count().to_string();
        match (self.kind, primary(self.replica_set)) {
            (Kind::Primary, _) => fields.extend([
                ("role-reported", "master".to_owned()),
                ("config-epoch", self.replica_set.epoch.to_string()),
                ("num-slaves", count(Kind::Replica)),
                ("num-other-sentinels", count(Kind::Sentinel)),
                ("quorum", "1".to_owned()),
                ("parallel-syncs", "1".to_owned()),
            ]),
            (Kind::Replica, Some(primary)) => fields.extend([
                ("role-reported", "slave".to_owned()),
                ("master-link-status", if self.node.is_in_sync { "ok" } else { "err" }.to_owned()),
                ("master-host", primary.host().to_owned()),
                ("master-port", primary.port.to_string()),
                ("slave-priority", "100".to_owned()),
                ("slave-repl-offset", self.node.offset.to_string()),
            ]),
            _ => {}
        }
        reply.map(fields.len());
        for (field, value) in fields {
            reply.bulk(field.as_bytes());
            reply.bulk(value.as_bytes());
        }
    }
}
