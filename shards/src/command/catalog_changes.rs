//! Lets a Redis Cluster client send the same change of ACL users or function libraries to every
//! shard's cluster port.
//!
//! Redis Cluster nodes each have their own users and libraries, so clients send such commands to
//! all primaries. The shards of a node share theirs. The first port therefore applies the change,
//! and each other port repeats the reply once. All shards see the same commands in the same order,
//! so their records agree.

use std::collections::{BTreeSet, VecDeque};

use sha2::{Digest, Sha256};
use store::Section;

use super::{CommandError, Context};
use crate::ids::ShardId;
use crate::session::ServerMode;

/// Maximum number of remembered user and library changes. A client may pipeline this many to one
/// cluster port before it sends them to the next.
const MAX_CHANGES: usize = 1_024;

/// A change of ACL users or function libraries that succeeded on one shard's Redis Cluster port,
/// and has not been overwritten since.
#[derive(Debug)]
struct CatalogChange {
    section: Section,
    /// The name of the changed ACL user or function library; `None` if the command may have changed
    /// several.
    name: Option<Box<[u8]>>,
    command: [u8; 32],
    reply: Vec<u8>,
    /// The shards whose Redis Cluster ports have received this command.
    ports: Vec<ShardId>,
}

/// Remembers recent changes of ACL users and function libraries, because a Redis Cluster client
/// repeats such a command on every shard's port and each repeat must succeed.
#[derive(Debug, Default)]
pub(super) struct CatalogChanges {
    /// Recent changes that arrived on cluster ports, oldest first.
    recent: VecDeque<CatalogChange>,
    /// The ACL users and function libraries whose last change came from another primary of a
    /// sharded cache.
    received: BTreeSet<(Section, Box<[u8]>)>,
}

impl CatalogChanges {
    /// Forgets the remembered commands whose effect a new definition of the user or library `name`
    /// may have undone, so that they run again if repeated.
    pub(super) fn invalidate(&mut self, section: Section, name: &[u8]) {
        self.recent
            .retain(|it| it.section != section || it.name.as_deref().is_some_and(|it| it != name));
        self.take_received(section, name);
    }

    pub(super) fn mark_received(&mut self, section: Section, name: &[u8]) {
        if section != Section::Setting {
            self.received.insert((section, name.into()));
        }
    }

    /// Whether the last change of the ACL user or function library `name` came from another
    /// primary. A cluster client may then send the same command to this node too, and it must
    /// succeed although the change is already applied.
    pub(super) fn is_received(&self, section: Section, name: &[u8]) -> bool {
        self.received.contains(&(section, name.into()))
    }

    /// Returns whether the last change of the ACL user or function library `name` came from another
    /// primary, like [`Self::is_received`], and clears that mark.
    pub(super) fn take_received(&mut self, section: Section, name: &[u8]) -> bool {
        self.received.remove(&(section, name.into()))
    }
}

/// Runs `handler`, which changes the ACL user or function library `name`. If the same command has
/// already run through another shard's Redis Cluster port, repeats its reply instead.
pub(super) fn apply_once(
    c: &mut Context<'_>,
    section: Section,
    name: Option<&[u8]>,
    handler: fn(&mut Context<'_>) -> Result<(), CommandError>,
) -> Result<(), CommandError> {
    if c.session.mode != ServerMode::Cluster {
        return handler(c);
    }
    let origin = c.session.stands_for.filter(|_| c.session.is_remote);
    let port = origin.map_or(c.shard.id, |(shard, _)| shard);
    let mut digest = Sha256::new_with_prefix(c.spec.name);
    for arg in c.args.from(2) {
        digest.update(arg.len().to_le_bytes());
        digest.update(arg);
    }
    let command = digest.finalize().into();
    let earlier = c.shard.catalog_changes.recent.iter_mut().rfind(|it| it.command == command);
    if let Some(earlier) = earlier.filter(|it| !it.ports.contains(&port)) {
        earlier.ports.push(port);
        c.reply.bytes.extend_from_slice(&earlier.reply);
        return Ok(());
    }
    let start = c.reply.bytes.len();
    handler(c)?;
    let (changes, reply) = (&mut c.shard.catalog_changes.recent, c.reply.bytes[start..].to_vec());
    if changes.len() == MAX_CHANGES {
        changes.pop_front();
    }
    let name = name.map(Box::from);
    changes.push_back(CatalogChange { section, name, command, reply, ports: vec![port] });
    Ok(())
}
