//! CONFIG REWRITE, and the settings that it has persisted alongside ACL users and function
//! libraries. The command keeps every setting, or fails.
//!
//! The command runs on shard 0, whose copy of these definitions is the one that is journaled and
//! written to snapshots. Every shard that loads or replicates such settings publishes them to the
//! whole node, so that no shard serves a client without them.
#![forbid(unsafe_code)]

use std::sync::atomic::Ordering;

use store::Section;
use store::config_text::first_line;
use store::persistence::Durability;

use super::rewrite_file;
use crate::command::{Availability, CommandError, Context, NodeApi, Shard};
use crate::ids::ShardId;
use crate::settings::Settings;
use crate::settings::lasting::{self, StoredSetting, Values};

/// Why CONFIG REWRITE cannot keep the current settings.
#[derive(Debug, thiserror::Error)]
pub(super) enum RewriteError {
    #[error("The server is running without a config file")]
    NoFile,
    #[error("Rewriting config file: {0}")]
    File(#[from] std::io::Error),
    #[error(
        "CONFIG REWRITE cannot keep '{0}', since a restart takes it from the command line; change \
         it there, or set it back"
    )]
    Parameter(&'static str),
    #[error(
        "CONFIG REWRITE cannot keep the password of the default user ('requirepass'), since a \
         restart takes it from --requirepass-file; change it there first"
    )]
    Password,
    #[error(
        "CONFIG REWRITE cannot keep the password of the default user, since a restart takes it \
         from aclfile; run ACL SAVE first"
    )]
    AclFile,
    #[error(
        "CONFIG REWRITE cannot keep the changes of a user that an included file or the command \
         line defines"
    )]
    ForeignUser,
}

impl From<RewriteError> for CommandError {
    fn from(error: RewriteError) -> Self {
        Self::Other(format!("ERR {error}"))
    }
}

/// Whether the node has a journal or replicas, with whose keys it can store settings.
pub(super) fn can_store(shard: &Shard) -> bool {
    shard.settings.durability != Durability::None || shard.replication.is_some()
}

/// Checks that storing the settings of `corelane serve` with the keys keeps all of them.
fn check_storable(c: &Context<'_>) -> Result<(), RewriteError> {
    let settings = &c.shard.settings;
    if !can_store(c.shard) {
        return Err(RewriteError::NoFile);
    }
    if let Some(name) = settings.unstorable_changes().find(|name| *name != "requirepass") {
        return Err(RewriteError::Parameter(name));
    }
    let file = settings.sources.password_file.as_ref().and_then(|it| c.node.read_file(it).ok());
    let edited = file.map(|text| first_line(&String::from_utf8_lossy(&text)).into());
    let requirepass = edited.unwrap_or_else(|| settings.sources.lasting("requirepass"));
    let restarted = Settings { requirepass, ..settings.clone() };
    if c.shard.users.keeps_login(&restarted) { Ok(()) } else { Err(RewriteError::Password) }
}

pub(crate) fn rewrite(c: &mut Context<'_>) -> Result<(), CommandError> {
    c.shard.check_writable()?;
    let written = if c.shard.settings.redis_server.is_some() {
        rewrite_file::rewrite(c)?
    } else {
        check_storable(c)?;
        Values::new()
    };
    c.shard.check_new_formats()?;
    let settings = c.node.change_settings(&mut |old| {
        let mut new = old.clone();
        new.sources.adopt(&written);
        new.store_current();
        Ok(new)
    })?;
    for name in lasting::names() {
        let body = settings.sources.stored().get(name).map(StoredSetting::encode);
        // A replica that was the primary may have changed a stored value since.
        if c.shard.replication.is_some() && body.is_some()
            || c.shard.store.catalog.get(Section::Setting, name.as_bytes()) != body.as_deref()
        {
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

    /// Lets loading use the encoding limits that CONFIG REWRITE has raised. Other stored settings take
    /// effect after loading, when collections would have expanded under the default limits.
    pub fn raise_replay_packing(&mut self) {
        let catalog = &self.store.catalog;
        if catalog.changed_settings.is_empty() {
            return;
        }

        let mut settings = self.settings.clone();
        for name in lasting::names().filter(|it| catalog.changed_settings.contains(it.as_bytes())) {
            let body = catalog.get(Section::Setting, name.as_bytes());
            settings.change_stored(name, body.and_then(StoredSetting::decode));
        }

        self.store.replay_packing.raise_to(&settings.packing);
    }

    /// Publishes changes of the settings that CONFIG REWRITE has stored. If `may_write` is set,
    /// also removes the stored settings that a later change of the configuration document has
    /// superseded. With `is_replica`, they also replace the node's own values of CONFIG SET.
    pub fn follow_stored_settings(
        &mut self,
        node: &mut dyn NodeApi,
        may_write: bool,
        is_replica: bool,
    ) {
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
            for (name, stored) in &changes {
                new.change_stored(name, stored.clone());
                if is_replica {
                    new.drop_own_value(name);
                }
            }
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
