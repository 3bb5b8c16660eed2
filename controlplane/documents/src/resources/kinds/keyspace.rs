//! The schema of Keyspace: memory, durability and replication of the cache.

use super::forms;
use base::replica_map::MAX_REPLICAS;

use crate::resources::formats::NAME;
use crate::resources::schema::{
    FieldType, Kind, one_of, optional, required, value_since, with_default,
};

const CLUSTER: FieldType = FieldType::Object(&[
    with_default(
        "primaries",
        "1",
        FieldType::Whole { least: 1, max: 256 },
        "Nodes that share the keys among them. More than 1 needs cluster clients. Slots move by \
         themselves after a change.",
    ),
    with_default(
        "replicas",
        "2",
        FieldType::Whole { least: 0, max: MAX_REPLICAS as u64 },
        "Copies of each primary's keys on other nodes. 0 needs `acknowledge: primary`.",
    ),
    with_default(
        "acknowledge",
        "replicas",
        one_of(&["primary", "replicas"]),
        "When a reply leaves: at once, or when all in-sync replicas have every change so far. \
         With `primary`, a failover can lose the latest writes.",
    ),
    with_default(
        "slowNodes",
        "avoid",
        one_of(&["avoid", "report"]),
        "With `avoid`, a primary whose disk is stalled hands over, and a slow replica leaves the \
         in-sync set. With `report`, they only appear in `status` and the metrics.",
    ).since(5),
    optional(
        "standbyOf",
        FieldType::Text(&NAME),
        "A RemoteCluster whose keys, users and functions this cache copies asynchronously. The field \
         only starts the pairing; `corelane cluster switchover` changes the roles. Removing it unlinks \
         the clusters, and keeps the keys. Needs `primaries: 1`.",
    ).since(5),
]);

pub(super) static KIND: Kind = Kind {
    name: "Keyspace",
    since: 0,
    api: "corelane.dev/v1",
    older: &[],
    description: "Memory, durability and replication of the cache. The only Keyspace is named default. \
        --maxmemory overrides it. A new configuration only applies the fields that have changed, \
        so values of CONFIG SET stay until then.",
    fields: &[required(
        "spec",
        FieldType::Object(&[
            optional(
                "maxmemory",
                FieldType::Bytes,
                "Maximum memory of keys and values. 0 is no limit. The same as CONFIG SET \
                 maxmemory.",
            ),
            optional(
                "eviction",
                one_of(&[
                    "noeviction",
                    "allkeys-lru",
                    "volatile-lru",
                    "allkeys-lfu",
                    "volatile-lfu",
                    "allkeys-random",
                    "volatile-random",
                    "volatile-ttl",
                    "allkeys-adaptive",
                    "volatile-adaptive",
                ]),
                "Keys that are evicted at the limit. The same as CONFIG SET maxmemory-policy.",
            )
            .with_newer(&[value_since("allkeys-adaptive", 6), value_since("volatile-adaptive", 6)]),
            with_default(
                "durability",
                "everysec",
                one_of(&["none", "everysec", "always"]),
                "Writes that a crash can lose: all, those of the last second, or no acknowledged \
                 ones. Changes apply at the next start. --durability overrides it.",
            ),
            optional(
                "settings",
                FieldType::Scalars,
                "Parameters of CONFIG SET for all nodes, such as `notify-keyspace-events: Ex`, and \
                 `databases`. Flags override them, and so does a later CONFIG REWRITE. `requirepass` \
                 and the parameters of one node, such as `bind`, are not allowed.",
            ).since(4).with_newer(&[forms::MEMORY_SETTINGS]),
            optional(
                "protected",
                FieldType::Bool,
                "While the stored Keyspace has `true`, changes are refused that would end replication or \
                 a pairing, empty the cache, or evict keys. Remove it first, in a change of its own.",
            ).since(6),
            optional(
                "cluster",
                CLUSTER,
                "Shares one replicated cache among all nodes of the cluster. Without it each node \
                 has its own keys.",
            ).since(1),
        ]),
        "The specification.",
    )],
    example: "\
apiVersion: corelane.dev/v1
kind: Keyspace
metadata: {name: default}
spec: {maxmemory: 512mb, eviction: allkeys-lru}
",
};
