//! The control plane's files in the data directory of a stopped node.
//!
//! [`StoredState`] is their only reader. It changes nothing, and skips what is damaged. Whatever
//! converts a directory deletes nothing: it moves files to an [`Archive`](archive::Archive).

mod archive;
mod convert;
mod lost_membership;
mod remedy;
mod summary;

use std::fmt::Display;
use std::path::{Path, PathBuf};

use atomic_file::stored_file::{self, FileError};
use documents::configuration::ConfigState;
use jobs::StoredJobs;
use raft::peer::Authority;
use raft::{LogPosition, NodeId, Replayed, replay};

use super::files::{self, CONFIGURATION, Files, Saved};
use super::machine::{ConfigMachine, Replicated};
use super::{CONFIG_DIR, ClusterIdentity, JOBS_DIR};
pub use archive::is_archive;
pub use convert::{ConvertError, Converted, Keep, KeptIdentity};
pub(super) use lost_membership::archive_interrupted_bootstrap;
pub use lost_membership::{LostMembership, check_membership};
pub use summary::{CacheCopy, MemberRole, Summary};

/// A part of a data directory that has its own remedy when it is damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// The journal, the snapshots, and the file `node`.
    Keys,
    /// The folders `cluster` and `raft`.
    Cluster,
    /// The file `configuration`.
    Configuration,
    /// The file `jobs/log`.
    OwnJobs,
    /// The file `identity`.
    Identity,
    /// The file `replication`.
    Checkpoint,
}

/// A file, or a range of one, that cannot be read.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Unreadable {
    /// The part to which the file belongs.
    pub part: Part,
    /// A message that names the file.
    pub message: String,
    /// Whether the content is damaged. Otherwise access has failed, or a newer release has written it.
    pub is_damage: bool,
}

/// The readable configuration, jobs and membership in a data directory.
#[derive(Debug, Default)]
pub struct StoredState {
    directory: PathBuf,
    /// `None` if the directory belongs to no cluster.
    member: Option<StoredMember>,
    /// The newer one of the file and the Raft log. Its last change may not have been acknowledged.
    configuration: Option<ConfigState>,
    /// The standalone job log. A member does not run its tasks.
    own_jobs: Option<StoredJobs>,
    /// The identity that an earlier recovery has left for the next cluster.
    identity: Option<ClusterIdentity>,
    unreadable: Vec<Unreadable>,
}

/// The files of a cluster's member. Each is `None` or empty if it is missing or unreadable.
#[derive(Debug, Default)]
struct StoredMember {
    saved: Option<Saved>,
    authorities: Vec<Authority>,
    replicated: Option<Replicated>,
    /// Whether `replicated` comes from a snapshot with a wrong checksum.
    may_be_altered: bool,
    voters: Vec<NodeId>,
    jobs: Option<StoredJobs>,
    job_log: Option<LogPosition>,
}

impl StoredState {
    /// Reads a data directory.
    pub fn read(directory: &Path) -> Self {
        let mut state = Self { directory: directory.to_owned(), ..Self::default() };

        let has_logs = [CONFIG_DIR, JOBS_DIR].iter().any(|dir| has_files(&directory.join(dir)));
        if has_logs || directory.join(files::DIR).exists() {
            state.member = Some(state.read_member());
        }

        let served = stored_file::read(&directory.join(CONFIGURATION), CONFIGURATION);
        let served: Option<ConfigState> = state.checked(Part::Configuration, served).flatten();
        state.configuration = state.choose_configuration(served);

        // An unfinished leave may have replaced the node's own log by a copy of the cluster's.
        let unfinished = state.member.as_ref().and_then(|_| archive::find_unfinished(directory));
        let unfinished = unfinished.filter(|path| path.join(convert::JOB_LOG).exists());
        let mut damage = Vec::new();
        match StoredJobs::read_standalone(unfinished.as_deref().unwrap_or(directory), &mut damage) {
            Ok(jobs) => state.own_jobs = jobs,
            Err(error) => state.add_failure(Part::OwnJobs, error),
        }

        let has_jobs =
            state.configuration.as_ref().is_some_and(|it| !it.documents().jobs().is_empty());
        let job_log = directory.join(convert::JOB_LOG);
        if has_jobs && state.member.is_none() && matches!(job_log.try_exists(), Ok(false)) {
            damage.push(format!("{} is missing", job_log.display()));
        }
        state.add_damage(Part::OwnJobs, damage);

        state.identity = state.checked(Part::Identity, ClusterIdentity::read(directory)).flatten();
        state
    }

    /// The files and ranges that were skipped.
    pub fn unreadable(&self) -> &[Unreadable] {
        &self.unreadable
    }

    /// Whether the node is a member, and a cluster with another voter may go on without it.
    pub fn may_have_other_voters(&self) -> bool {
        self.member.as_ref().is_some_and(|member| member.has_other_voters() != Some(false))
    }

    fn replicated(&self) -> Option<&Replicated> {
        self.member.as_ref()?.replicated.as_ref()
    }

    /// The newer one of the Raft log's configuration and `served`, that of the file. A damaged
    /// snapshot never replaces the file.
    fn choose_configuration(&mut self, served: Option<ConfigState>) -> Option<ConfigState> {
        let logged = self.replicated().map(|it| ConfigState::clone(&it.configuration));
        let Some(served) = served else { return logged };
        let Some(newer) = logged.filter(|it| it.revision() > served.revision()) else {
            return Some(served);
        };

        if !self.member.as_ref().is_some_and(|member| member.may_be_altered) {
            return Some(newer);
        }

        let message = format!(
            "revision {} comes from a damaged snapshot, so revision {} is used",
            newer.revision(),
            served.revision()
        );
        self.add_damage(Part::Cluster, vec![message]);
        Some(served)
    }

    fn read_member(&mut self) -> StoredMember {
        let directory = self.directory.clone();
        let owner = files::number(&directory).ok();

        let saved = self.checked(Part::Cluster, Files::read(&directory)).flatten();
        let authorities = Files::read_authorities(&directory);
        let authorities = self.checked(Part::Cluster, authorities).unwrap_or_default();

        let logs = [CONFIG_DIR, JOBS_DIR].map(|name| directory.join(name));
        let missing = logs.iter().filter(|dir| saved.is_some() && !has_files(dir));
        let missing = missing.map(|dir| format!("the Raft log in {} is missing", dir.display()));
        self.add_damage(Part::Cluster, missing.collect());

        let mut member = StoredMember { saved, authorities, ..StoredMember::default() };

        let config = self.read_log(CONFIG_DIR, |dir| {
            let (mut machine, replicated) = ConfigMachine::new(None);
            let replayed = replay(dir, owner, &mut machine)?;
            Ok((replicated.borrow().clone(), replayed))
        });
        if let Some((replicated, replayed)) = config {
            member.replicated = Some(replicated);
            member.may_be_altered = replayed.may_be_altered;
            member.voters = replayed.voters;
        }

        let data = self.directory.clone();
        let jobs = self.read_log(JOBS_DIR, |dir| StoredJobs::read_replicated(&data, dir, owner));
        if let Some((jobs, replayed)) = jobs {
            member.jobs = jobs;
            member.job_log = replayed.position;
            if member.voters.is_empty() {
                member.voters = replayed.voters;
            }
        }
        member
    }

    /// Reads the Raft log in the subdirectory `name` with `read`, unless that directory is empty.
    fn read_log<T>(
        &mut self,
        name: &str,
        read: impl FnOnce(&Path) -> std::io::Result<(T, Replayed)>,
    ) -> Option<(T, Replayed)> {
        let dir = self.directory.join(name);
        if !has_files(&dir) {
            return None;
        }

        match read(&dir) {
            Ok((state, mut replayed)) => {
                self.add_damage(Part::Cluster, std::mem::take(&mut replayed.damage));
                replayed.failures.iter().for_each(|it| self.add_failure(Part::Cluster, it));
                Some((state, replayed))
            }
            Err(error) => {
                self.add_failure(Part::Cluster, format_args!("{}: {error}", dir.display()));
                None
            }
        }
    }

    fn checked<T>(&mut self, part: Part, read: Result<T, FileError>) -> Option<T> {
        let record = |error: FileError| {
            let is_damage = matches!(error, FileError::Damaged(..));
            self.unreadable.push(Unreadable { part, message: error.to_string(), is_damage });
        };
        read.map_err(record).ok()
    }

    fn add_damage(&mut self, part: Part, messages: Vec<String>) {
        let damage = |message| Unreadable { part, message, is_damage: true };
        self.unreadable.extend(messages.into_iter().map(damage));
    }

    fn add_failure(&mut self, part: Part, error: impl Display) {
        self.unreadable.push(Unreadable { part, message: error.to_string(), is_damage: false });
    }
}

impl StoredMember {
    fn node(&self) -> Option<NodeId> {
        self.saved.as_ref().map(|saved| saved.identity.node)
    }

    /// `None` if the readable files do not tell.
    fn has_other_voters(&self) -> Option<bool> {
        match (&self.voters[..], self.node()) {
            ([], _) | ([_], None) => None,
            ([voter], Some(own)) => Some(*voter != own),
            _ => Some(true),
        }
    }
}

/// Whether a directory has or may have files. Standalone nodes have empty folders for the Raft logs.
fn has_files(dir: &Path) -> bool {
    match std::fs::read_dir(dir) {
        Ok(mut files) => files.next().is_some(),
        Err(error) => error.kind() == std::io::ErrorKind::PermissionDenied,
    }
}

#[cfg(test)]
mod tests {
    use documents::configuration::{Change, DocumentChange};
    use documents::resources::Key;

    use super::*;

    fn first_revision() -> ConfigState {
        let key = Key { kind: "Secret".into(), namespace: "default".into(), name: "a".into() };
        let change = Change {
            base: 0,
            id: 0,
            at_ms: 0,
            by: String::new(),
            from: String::new(),
            what: String::new(),
            documents: vec![DocumentChange::to(key, String::from("{}").into())],
        };

        let mut configuration = ConfigState::default();
        configuration.write(change).expect("the first change");
        configuration
    }

    #[test]
    fn a_damaged_snapshot_does_not_replace_an_intact_configuration() {
        for (may_be_altered, revision) in [(false, 1), (true, 0)] {
            let configuration = first_revision().into();
            let replicated = Some(Replicated { configuration, ..Replicated::default() });
            let member = StoredMember { replicated, may_be_altered, ..StoredMember::default() };
            let mut state = StoredState { member: Some(member), ..StoredState::default() };

            let chosen = state.choose_configuration(Some(ConfigState::default()));
            assert_eq!(chosen.map(|it| it.revision()), Some(revision));
            assert_eq!(state.unreadable().len(), usize::from(may_be_altered));
            assert!(state.choose_configuration(None).is_some(), "without the file it is used");
        }
    }
}
