//! Carries the settings that were made through a proxy port from one primary to the next.
//!
//! Each node announces them in its handshake message. The other nodes keep those of their primary,
//! and apply them only when they take over.

use replication::{Replicator, Role};
use shards::link::MemberId;
use shards::settings::Settings;
use shards::settings::lasting::Values;

use super::links::Links;
use crate::publish::Publisher;

#[derive(Default)]
pub(super) struct ProxiedSettings {
    /// The other node that has last served as this node's primary.
    source: Option<MemberId>,
    /// The settings of the replica set; `None` until this process has known a primary.
    values: Option<Values>,
    is_primary: bool,
}

impl ProxiedSettings {
    /// Applies the settings if this node has just become the primary. Call this before the shards
    /// get the directive to serve.
    pub(super) fn follow_role(
        &mut self,
        replicator: &Replicator,
        links: &Links,
        publisher: &Publisher<Settings>,
    ) {
        let is_primary = replicator.role() == Role::Primary;
        if !is_primary {
            self.is_primary = false;
            self.source = replicator.serving_primary().map(|(node, _)| node).or(self.source);
        } else if !self.is_primary {
            self.receive(links);
            // The only copy of a set has restarted, or all have.
            let mut announced = links.peers().filter_map(|(_, hello)| hello.settings.as_ref());
            let values = self.values.as_ref().or_else(|| announced.find(|it| !it.is_empty()));
            let adopt = |values| {
                publisher.update(|old| {
                    let mut new = old.clone();
                    new.adopt_proxied(values);
                    Ok::<_, ()>(new)
                })
            };
            // After an error, the next turn tries again.
            self.is_primary = values.is_none_or(|values| adopt(values).is_ok());
            self.source = None;
        }
    }

    fn receive(&mut self, links: &Links) {
        // The source may have restarted before a failover, and then knows nothing.
        let source = links.peers().find(|(node, _)| Some(*node) == self.source);
        if let Some(values) = source.and_then(|(_, hello)| hello.settings.as_ref()) {
            self.values = Some(values.clone());
        }
    }

    /// The settings that this node announces. `own` must be the latest ones of this node.
    pub(super) fn announced(&mut self, links: &Links, own: &Settings) -> Option<Values> {
        match self.is_primary {
            true => self.values = Some(own.proxied_values()),
            false => self.receive(links),
        }
        self.values.clone()
    }
}
