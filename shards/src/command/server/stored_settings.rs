//! CONFIG REWRITE, and the settings that it has persisted alongside ACL users and function
//! libraries.
//!
//! The command runs on shard 0, whose copy of these definitions is the one that is journaled and
//! written to snapshots. Every shard that loads or replicates such settings publishes them to the
//! whole node, so that no shard serves a client without them.
#![forbid(unsafe_code)]

use std::sync::atomic::Ordering;

use crate::command::{Availability, CommandError, Context, NodeApi, Shard};
use crate::ids::ShardId;
use crate::persistence::Durability;
use crate::settings::Settings;
use crate::settings::lasting::{self, StoredSetting};
use crate::store::Section;

pub(crate) fn rewrite(c: &mut Context<'_>) -> Result<(), CommandError> {
    if c.shard.settings.durability == Durability::None && c.shard.replication.is_none() {
        return Err(CommandError::Text(match &c.shard.settings.redis_server {
            Some(server) if !server.config_file.is_empty() => {
                "ERR Settings are stored with the keys, which needs appendonly or save points"
            }
            _ => "ERR The server is running without a config file",
        }));
    }
    c.shard.check_writable()?;
    c.shard.check_new_formats()?;
    let settings = c.node.change_settings(&mut |old| {
        let mut new = old.clone();
        new.store_current();
        Ok(new)
    })?;
    for name in lasting::names() {
        let body = settings.sources.stored().get(name).map(StoredSetting::encode);
        if c.shard.store.catalog.get(Section::Setting, name.as_bytes()) != body.as_deref() {
            c.shard.define(Section::Setting, name.as_bytes(), &body.unwrap_or_default());
        }
    }
    c.shard.set_settings(settings);
    c.reply.ok();
    Ok(())
}

impl Shard {
    /// Fails while the shard loads its keys or cannot journal changes.
    pub(in crate::command) fn check_writable(&self) -> Result<(), CommandError> {
        match self.availability {
            Availability::Open => Ok(()),
            Availability::Loading => {
                Err(CommandError::Text("LOADING Corelane is loading the dataset in memory"))
            }
            Availability::NoWrites(reason) => Err(CommandError::Text(reason)),
        }
    }

    /// Fails while some node of the replicated cache runs an older release that cannot read the
    /// newer journal record types: those for CONFIG REWRITE settings, JSON, memcached items and
    /// idempotent XADD.
    pub(in crate::command) fn check_new_formats(&self) -> Result<(), CommandError> {
        let Some(replication) = &self.replication else { return Ok(()) };
        if let Some(node) = replication.topology.incompatible_node {
            let text =
                format!("ERR this needs a newer version of Corelane on all nodes, and {node}");
            return Err(CommandError::Other(text));
        }
        if !replication.has_new_records.load(Ordering::Relaxed) {
            replication.has_new_records.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Whether settings stored by CONFIG REWRITE have changed or are outdated, so that
    /// [`Shard::follow_stored_settings`] must run.
    #[inline]
    pub fn has_settings_to_follow(&self) -> bool {
        self.has_outdated_settings || !self.store.catalog.changed_settings.is_empty()
    }

    /// Publishes changes of the settings that CONFIG REWRITE has stored. If `may_write` is set,
    /// also removes the stored settings that a later change of the configuration document has
    /// superseded.
    pub fn follow_stored_settings(&mut self, node: &mut dyn NodeApi, may_write: bool) {
        let may_write = may_write && self.id == ShardId(0) && self.check_writable().is_ok();
        if std::mem::take(&mut self.has_outdated_settings) && may_write {
            for name in Vec::from_iter(self.settings.sources.outdated()) {
                self.define(Section::Setting, name.as_bytes(), &[]);
            }
        }
        let catalog = &self.store.catalog;
        let changed =
            lasting::names().filter(|it| catalog.changed_settings.contains(it.as_bytes()));
        let stored = |name: &str| catalog.get(Section::Setting, name.as_bytes());
        let changes: Vec<_> =
            changed.map(|name| (name, stored(name).and_then(StoredSetting::decode))).collect();
        let (mut is_published, mut latest) = (changes.is_empty(), None);
        let mut apply = |old: &Settings| {
            let mut new = old.clone();
            changes.iter().for_each(|(name, stored)| new.change_stored(name, stored.clone()));
            new.sources.carried.clear();
            // Another shard has been faster. An error publishes nothing.
            latest = (new == *old).then(|| new.clone());
            if latest.is_some() { Err(CommandError::Syntax) } else { Ok(new) }
        };
        if !is_published && let Some(settings) = node.change_settings(&mut apply).ok().or(latest) {
            self.set_settings(settings);
            is_published = true;
        }
        if is_published {
            self.store.catalog.changed_settings.clear();
        }
    }
}
