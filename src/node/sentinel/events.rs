//! Derives Redis Sentinel's Pub/Sub events from changes in this node's view of the replica set.

use dataplane::replication::ReplicaSetView;

use super::instances::{Instance, Kind, of_kind, primary};

/// A message on one of the Sentinel's channels, such as `+switch-master`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SentinelEvent {
    pub(super) channel: &'static str,
    pub(super) message: String,
}

/// The Sentinel events for a change of the replica set from `old` to `new`, in the order in which
/// Redis Sentinel emits them.
pub(super) fn between(
    service: &str,
    old: Option<&ReplicaSetView>,
    new: Option<&ReplicaSetView>,
) -> Vec<SentinelEvent> {
    let mut events = Events { service, list: Vec::new() };
    match (old, new) {
        (Some(old), Some(new)) => {
            if let Some((before, after)) = primary(old).zip(primary(new)) {
                events.primary_changed(&before, &after, new);
            }
            for (kind, added) in [(Kind::Replica, "+slave"), (Kind::Sentinel, "+sentinel")] {
                for after in of_kind(new, kind) {
                    let before = of_kind(old, kind).find(|it| has_same_address(it, &after));
                    // Replicas are announced again for a new primary, and when they are in sync.
                    let is_known = before.is_some_and(|before| {
                        let has_synced = after.node.is_in_sync && !before.node.is_in_sync;
                        kind == Kind::Sentinel || old.primary == new.primary && !has_synced
                    });
                    events.add_if(!is_known, added, &after);
                    let was_down = before.is_some_and(|it| it.is_down());
                    events.add_if(after.is_down() && !was_down, "+sdown", &after);
                    events.add_if(!after.is_down() && was_down, "-sdown", &after);
                }
            }
        }
        (None, Some(new)) => primary(new).iter().for_each(|it| events.add_if(true, "+monitor", it)),
        (Some(old), None) => primary(old).iter().for_each(|it| events.add_if(true, "-monitor", it)),
        (None, None) => {}
    }
    events.list
}

fn has_same_address(a: &Instance<'_>, b: &Instance<'_>) -> bool {
    (a.host(), a.port) == (b.host(), b.port)
}

struct Events<'a> {
    service: &'a str,
    list: Vec<SentinelEvent>,
}

impl Events<'_> {
    fn add_if(&mut self, has_happened: bool, channel: &'static str, instance: &Instance<'_>) {
        if has_happened {
            self.list.push(SentinelEvent { channel, message: instance.details(self.service) });
        }
    }

    fn primary_changed(
        &mut self,
        before: &Instance<'_>,
        after: &Instance<'_>,
        new: &ReplicaSetView,
    ) {
        if has_same_address(before, after) {
            self.add_if(after.is_down() && !before.is_down(), "+sdown", after);
            self.add_if(after.has_failed() && !before.has_failed(), "+odown", after);
            self.add_if(!after.has_failed() && before.has_failed(), "-odown", after);
            return self.add_if(!after.is_down() && before.is_down(), "-sdown", after);
        }
        // A takeover can be over before this node has given up on the old primary.
        self.add_if(new.is_takeover && !before.is_down(), "+sdown", before);
        self.add_if(new.is_takeover && !before.has_failed(), "+odown", before);
        self.list.push(SentinelEvent { channel: "+new-epoch", message: new.epoch.to_string() });
        self.add_if(true, "+try-failover", before);
        self.add_if(true, "+failover-end", before);
        let (service, from, to) = (self.service, before.host(), after.host());
        let message = format!("{service} {from} {} {to} {}", before.port, after.port);
        self.list.push(SentinelEvent { channel: "+switch-master", message });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use dataplane::replication::ReplicaSetNode;
    use replication::Endpoint;

    use super::*;

    fn replica_set(primary: u64, down: u64) -> ReplicaSetView {
        let node = |id: u64| {
            let (direct_port, host) = (Some(id as u16), "h".into());
            let endpoint = Arc::new(Endpoint { host, direct_port, ..Endpoint::default() });
            let is_up = id != down;
            let node = ReplicaSetNode {
                endpoint,
                is_member: true,
                is_in_sync: is_up,
                is_connected: is_up,
                offset: 0,
            };
            (id, node)
        };
        let nodes = (1..=2).map(node).collect();
        ReplicaSetView {
            map_id: 1,
            me: 2,
            primary,
            epoch: primary,
            is_serving: true,
            is_takeover: true,
            nodes,
        }
    }

    #[test]
    fn a_failover_and_the_return_of_the_old_primary_are_published() {
        let views = [
            replica_set(1, 0),
            replica_set(1, 0),
            replica_set(1, 1),
            replica_set(2, 1),
            replica_set(2, 0),
        ];
        let events = views.windows(2).flat_map(|it| between("c", Some(&it[0]), Some(&it[1])));
        let lines: Vec<String> =
            events.map(|it| format!("{} {}", it.channel, it.message)).collect();
        let expected = [
            "+sdown master c h 1",
            "+odown master c h 1",
            "+new-epoch 2",
            "+try-failover master c h 1",
            "+failover-end master c h 1",
            "+switch-master c h 1 h 2",
            "+slave slave h:1 h 1 @ c h 2",
            "+sdown slave h:1 h 1 @ c h 2",
            "+slave slave h:1 h 1 @ c h 2",
            "-sdown slave h:1 h 1 @ c h 2",
        ];
        assert_eq!(lines, expected);
    }
}
