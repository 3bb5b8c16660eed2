//! What a data directory holds, as all commands for a stopped directory print it.

use std::fmt;
use std::path::Path;

use base::replica_map::epoch_number;
use controlplane::placement::CacheRole;
use controlplane::stopped::{
    CacheCopy, MemberRole, Part, StoredState, Summary, Unreadable, is_archive,
};
use dataplane::replication::{CHECKPOINT_FILE, read_checkpoint};
use dataplane::storage::recover::RecoverError;
use replication::{Checkpoint, LogPosition};
use serde::Serialize;

use super::counted;
use super::keys::{KeysError, StoredKeys};

/// The contents of a data directory. The JSON form is the output of `corelane inspect -o json`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Contents {
    directory: String,
    #[serde(flatten)]
    pub(super) control: Summary,
    /// `None` if the keys cannot be read at all.
    pub(super) keys: Option<usize>,
    /// The epoch of the last replicated write; `None` without a complete copy of a replicated cache.
    epoch: Option<u64>,
    /// The offset of that write in the replication stream.
    position: Option<u64>,
    /// The files and folders that earlier commands and resyncs have set aside.
    pub(super) set_aside: Vec<String>,
    #[serde(skip)]
    pub(super) unreadable: Vec<Unreadable>,
    /// Whether the keys were too large to be read, so that their number and position are unknown.
    #[serde(skip)]
    are_keys_skipped: bool,
}

impl Contents {
    pub(super) fn new(
        path: &Path,
        state: &StoredState,
        keys: Result<&StoredKeys, &KeysError>,
    ) -> Self {
        let control = state.summary();
        let last_write = keys.ok().and_then(|keys| last_write(path, keys, &control));

        let of_keys = |message, is_damage| Unreadable { part: Part::Keys, message, is_damage };
        let mut unreadable: Vec<_> = match keys {
            Ok(keys) => keys.damage.iter().map(|line| of_keys(line.clone(), true)).collect(),
            Err(KeysError::TooLarge) => Vec::new(),
            Err(error) => {
                let is_damage = matches!(error, KeysError::Recover(RecoverError::Foreign { .. }));
                vec![of_keys(error.to_string(), is_damage)]
            }
        };
        unreadable.extend_from_slice(state.unreadable());
        unreadable.extend(damaged_checkpoint(path));

        let is_set_aside = |name: &String| is_archive(name) || is_key_file(name);
        Self {
            directory: path.display().to_string(),
            control,
            keys: keys.ok().map(|keys| keys.count),
            epoch: last_write.map(|it| epoch_number(it.epoch)),
            position: last_write.map(|it| it.offset),
            set_aside: file_names(path).into_iter().filter(is_set_aside).collect(),
            unreadable,
            are_keys_skipped: matches!(keys, Err(KeysError::TooLarge)),
        }
    }

    /// Why a cluster that starts from this directory may lack keys that other nodes have.
    pub(super) fn doubt_about_keys(&self) -> Option<String> {
        let cache = self.control.cache.as_ref()?;
        if cache.other_copies.is_empty() {
            return None;
        }

        let doubt = match cache.role {
            CacheRole::Spare => "was a spare, and has no copy of the cache's keys",
            _ if self.position.is_none() && !self.are_keys_skipped => {
                "has no complete copy of the cache's keys"
            }
            _ if !cache.in_sync => "was not in sync, so its keys are stale",
            _ => "cannot know whether the cache went on without it",
        };
        Some(format!(
            "this node {doubt}. Before you empty another node, compare it with `corelane inspect \
             DIR`. Last in sync: {}",
            node_list(&cache.other_copies)
        ))
    }

    fn role(&self) -> String {
        let Summary { role, node, voters, .. } = &self.control;
        let role = match role {
            MemberRole::Alone => return "a single node, in no cluster".into(),
            MemberRole::Voter if voters.len() == 1 => "the only voter",
            MemberRole::Voter => "voter",
            MemberRole::Member => "member without a vote",
            MemberRole::ProxyOnly => "proxy-only member",
            MemberRole::Unknown => "member with an unknown role",
        };

        let node = node.map(|node| format!("node {node}, ")).unwrap_or_default();
        match voters.is_empty() {
            true => format!("{node}{role}"),
            false => format!("{node}{role} (voting: {})", node_list(voters)),
        }
    }

    fn tasks(&self) -> String {
        let Summary { tasks, tasks_before_join, job_log, .. } = &self.control;
        let mut text = tasks.to_string();

        if *tasks_before_join > 0 {
            text += &format!(", and {tasks_before_join} from before the node joined");
        }
        if let Some(log) = job_log {
            text += &format!(" (job log: term {}, index {})", log.term, log.index);
        }
        text
    }
}

impl fmt::Display for Contents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Summary { cache, revision, documents, secrets, .. } = &self.control;
        let mut row = |name: &str, value: &str| writeln!(f, "{name:<11}{value}");

        row("directory", &self.directory)?;
        row("role", &self.role())?;
        row("cache", &cache.as_ref().map_or("not replicated".into(), describe_copy))?;
        match self.epoch.zip(self.position) {
            Some((epoch, position)) => row("copy", &format!("epoch {epoch}, position {position}"))?,
            None if cache.is_some() && !self.are_keys_skipped => {
                row("copy", "none that is complete")?
            }
            None => {}
        }

        match self.keys {
            Some(keys) => row("keys", &keys.to_string())?,
            None if self.are_keys_skipped => row("keys", "not counted, to save memory")?,
            None => row("keys", "unreadable")?,
        }
        row("tasks", &self.tasks())?;
        let secrets = counted(*secrets, "Secret");
        row("documents", &format!("{documents}, with {secrets} (revision {revision})"))?;

        if !self.set_aside.is_empty() {
            row("set aside", &self.set_aside.join(", "))?;
        }
        Ok(())
    }
}

fn damaged_checkpoint(path: &Path) -> Option<Unreadable> {
    let file = path.join(CHECKPOINT_FILE);
    let is_damaged = Checkpoint::decode(&std::fs::read(&file).ok()?).is_none();

    let message = format!("{} is damaged, so the position of the keys is unknown", file.display());
    is_damaged.then_some(Unreadable { part: Part::Checkpoint, message, is_damage: true })
}

/// The last write of a replicated cache that the directory has.
fn last_write(path: &Path, keys: &StoredKeys, control: &Summary) -> Option<LogPosition> {
    let since = control.cache.as_ref().map_or(0, |cache| cache.since_revision);
    let mut checkpoint = read_checkpoint(path).filter(|checkpoint| checkpoint.map_id >= since)?;

    checkpoint.recover(keys.end?);
    checkpoint.position()
}

fn describe_copy(cache: &CacheCopy) -> String {
    let role = match cache.role {
        CacheRole::Primary => "primary",
        CacheRole::Replica if cache.in_sync => "replica in sync",
        CacheRole::Replica => "replica out of sync",
        CacheRole::Spare => "spare",
    };

    match cache.set.zip(cache.set_epoch) {
        Some((set, epoch)) => format!("{role} (set {set}, epoch {epoch}), as last recorded"),
        None => format!("{role}, as last recorded"),
    }
}

fn node_list(nodes: &[u64]) -> String {
    let numbers: Vec<String> = nodes.iter().map(u64::to_string).collect();
    format!("node{} {}", if nodes.len() == 1 { "" } else { "s" }, numbers.join(", "))
}

/// Whether `name` is that of an RDB file with keys from before a resync.
pub(super) fn is_key_file(name: &str) -> bool {
    name.starts_with("before-") && name.ends_with(".rdb")
}

/// The sorted names in a directory; empty if it cannot be listed.
pub(super) fn file_names(path: &Path) -> Vec<String> {
    let entries = path.read_dir().into_iter().flatten().flatten();
    let mut names: Vec<_> = entries.map(|it| it.file_name().to_string_lossy().into()).collect();
    names.sort();
    names
}
