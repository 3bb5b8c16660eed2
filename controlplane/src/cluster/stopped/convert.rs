//! Turns the stored state into that of a standalone node: in place for `cluster leave`, and in a new
//! directory for `salvage`.

use std::io;
use std::path::{Path, PathBuf};

use atomic_file::stored_file;
use documents::configuration::ConfigState;
use jobs::{PausedJobs, StoredJobs};

use super::archive::{Archive, create_dir, give_to_owner};
use super::{Part, StoredState, Unreadable};
use crate::cluster::files::{self, CONFIGURATION};
use crate::cluster::{ClusterIdentity, identity};
use crate::placement;

/// The parent of the two Raft logs.
pub(super) const RAFT_DIR: &str = "raft";
pub(super) const JOB_LOG: &str = "jobs/log";

/// What a node keeps of the cluster that it leaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keep {
    /// Only the keys of the node's cache stay.
    Nothing,
    /// The newest known configuration, the runs of jobs, and the tasks.
    Configuration,
    /// Also the cluster's CA, token key and trust domain.
    ConfigurationAndIdentity,
}

/// The identity that a converted directory has for its next cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeptIdentity {
    /// The next cluster takes it over.
    Complete,
    /// The next cluster takes it over, but the node had no vote, and so lacks the key of the CA.
    WithoutKey,
    /// It is stored as `identity.old`, since its cluster may still use it.
    Unused,
}

/// The result of a conversion.
#[derive(Debug, Default)]
pub struct Converted {
    /// The revision with which the node begins; `None` if it has no configuration.
    pub revision: Option<u64>,
    /// Whether that revision has removed `spec.cluster` from the Keyspace.
    pub has_ended_replication: bool,
    /// The RemoteCluster whose pairing has ended with the replication.
    pub unpaired: Option<String>,
    /// The jobs that were paused, if that was necessary.
    pub paused: Option<PausedJobs>,
    /// The identity for the next cluster, if there is one.
    pub identity: Option<KeptIdentity>,
    /// The folder with the files that were taken out of use.
    pub archive: Option<PathBuf>,
}

/// Why a directory was not converted.
#[derive(Debug, thiserror::Error)]
pub enum ConvertError {
    /// There is nothing to leave.
    #[error("it belongs to no cluster")]
    NoCluster,
    /// There is nothing to keep.
    #[error("there is no configuration in it")]
    NoConfiguration,
    /// A file that is to be kept is inaccessible, or of a newer release.
    #[error(transparent)]
    Unreadable(Unreadable),
    /// A file that is to be kept is damaged.
    #[error("{file}\n{remedy}")]
    Damaged {
        /// The damaged file.
        file: Unreadable,
        /// The steps that keep its readable part.
        remedy: String,
    },
    /// A file cannot be written or moved.
    #[error("{0}; nothing is lost, so correct that and repeat the command")]
    Io(#[from] io::Error),
}

impl StoredState {
    /// Takes the directory out of its cluster. The caller holds its lock.
    ///
    /// # Errors
    /// If there is nothing to leave or to keep, or a file cannot be changed.
    pub fn leave(mut self, keep: Keep) -> Result<Converted, ConvertError> {
        let directory = self.directory.clone();
        let is_member = self.member.is_some();
        if !is_member && (keep != Keep::Nothing || !directory.join(CONFIGURATION).exists()) {
            return Err(ConvertError::NoCluster);
        }

        let mut archive = match is_member {
            true => Archive::resumable(&directory),
            false => Archive::new(&directory),
        };
        let mut converted = Converted::default();
        if keep != Keep::Nothing {
            self.keep_in_place(keep, &mut archive, &mut converted)?;
        }

        // Without `cluster` the node is standalone, and must not begin with the cluster's documents.
        if keep == Keep::Nothing {
            archive.take(CONFIGURATION)?;
        }
        if keep != Keep::ConfigurationAndIdentity {
            archive.take(identity::FILE)?;
        }
        if is_member {
            archive.take(files::DIR)?;
            archive.take(RAFT_DIR)?;
            // Otherwise a second command of root would create it with the wrong owner.
            create_dir(&directory, &directory.join(RAFT_DIR))?;
        }

        converted.archive = archive.finish();
        Ok(converted)
    }

    fn keep_in_place(
        &mut self,
        keep: Keep,
        archive: &mut Archive,
        converted: &mut Converted,
    ) -> Result<(), ConvertError> {
        self.require_intact_cluster()?;
        let directory = self.directory.clone();
        let configuration = self.standalone_configuration(converted);
        let configuration = configuration.ok_or(ConvertError::NoConfiguration)?;

        if let Some(jobs) = self.take_cluster_jobs() {
            // Even an empty log is archived, so that neither a repeat nor an undo takes the cluster's
            // tasks for those from before the join.
            if !directory.join(JOB_LOG).try_exists()? {
                StoredJobs::default().write(&directory)?;
            }
            give_to_owner(&directory, &directory.join(jobs::DIR))?;
            give_to_owner(&directory, &directory.join(JOB_LOG))?;

            archive.preserve(JOB_LOG)?;
            jobs.write(&directory)?;
            give_to_owner(&directory, &directory.join(JOB_LOG))?;
        }

        if let Some(kept) = self.next_identity().filter(|_| keep == Keep::ConfigurationAndIdentity)
        {
            archive.preserve(identity::FILE)?;
            kept.save(&directory)?;
            give_to_owner(&directory, &directory.join(identity::FILE))?;
            converted.identity = Some(KeptIdentity::of(&kept));
        }

        // Last, since a member must not get a revision that its cluster does not have.
        archive.preserve(CONFIGURATION)?;
        write_configuration(&directory, &configuration)?;
        Ok(give_to_owner(&directory, &directory.join(CONFIGURATION))?)
    }

    /// Writes the readable configuration, jobs and identity to the new data directory `target`, which
    /// already has a copy of the folder `jobs`.
    ///
    /// # Errors
    /// If a file cannot be written.
    pub fn salvage(mut self, target: &Path) -> io::Result<Converted> {
        let mut converted = Converted::default();
        let mut archive = Archive::new(target);
        let has_other_voters = self.may_have_other_voters();
        let configuration = self.standalone_configuration(&mut converted);

        // A skipped record may be the end of a run, which would then start again.
        let job_log = if self.member.is_some() { Part::Cluster } else { Part::OwnJobs };
        let is_unreadable = |part| self.unreadable.iter().any(|it| it.part == part);
        let must_pause = has_other_voters || is_unreadable(job_log);
        let needs_log = must_pause || is_unreadable(Part::OwnJobs);

        // Each log is written anew, since the copy of the file may have failed.
        let own_jobs = self.own_jobs.take();
        let jobs = match self.take_cluster_jobs() {
            Some(of_cluster) => {
                if let Some(own) = own_jobs.filter(|own| !own.is_empty()) {
                    own.write(target)?;
                    archive.preserve(JOB_LOG)?;
                }
                Some(of_cluster)
            }
            None => own_jobs.or_else(|| needs_log.then(StoredJobs::default)),
        };
        if let Some(mut jobs) = jobs {
            let documents = configuration.iter().flat_map(|it| it.documents().jobs().names());
            converted.paused = must_pause.then(|| jobs.pause_all(documents));
            jobs.write(target)?;
        }

        if let Some(configuration) = &configuration {
            write_configuration(target, configuration)?;
        }

        converted.identity = match self.next_identity() {
            Some(kept) if has_other_voters => {
                kept.save_unused(target)?;
                Some(KeptIdentity::Unused)
            }
            Some(kept) => {
                kept.save(target)?;
                Some(KeptIdentity::of(&kept))
            }
            None => None,
        };
        converted.archive = archive.finish();
        Ok(converted)
    }

    fn require_intact_cluster(&self) -> Result<(), ConvertError> {
        // The Raft log has all that the file `configuration` has.
        let needs_file = self.replicated().is_none();
        let is_needed = |part| part == Part::Cluster || part == Part::Configuration && needs_file;
        let Some(file) = self.unreadable.iter().find(|it| is_needed(it.part)) else {
            return Ok(());
        };

        Err(match file.is_damage {
            true => ConvertError::Damaged { file: file.clone(), remedy: self.how_to_salvage() },
            false => ConvertError::Unreadable(file.clone()),
        })
    }

    /// Returns the configuration without `spec.cluster`, and describes it in `converted`.
    fn standalone_configuration(&self, converted: &mut Converted) -> Option<ConfigState> {
        let mut configuration = self.configuration.clone()?;

        if let Some(unreplicated) = placement::without_replication(&configuration, raft::now_ms()) {
            let pairing = self.replicated().and_then(|state| state.pairing.as_ref());
            converted.unpaired = pairing.filter(|it| it.is_live()).map(|it| it.peer.clone());
            converted.has_ended_replication = true;
            configuration = unreplicated;
        }
        converted.revision = Some(configuration.revision());
        Some(configuration)
    }

    fn take_cluster_jobs(&mut self) -> Option<StoredJobs> {
        let revision = self.configuration.as_ref().map_or(0, ConfigState::revision);
        let member = self.member.as_mut()?;
        Some(member.jobs.take()?.into_standalone(member.node(), revision))
    }

    /// The identity of the node's cluster, or else the one that an earlier recovery has left.
    fn next_identity(&self) -> Option<ClusterIdentity> {
        let of_cluster = self.member.as_ref().and_then(|member| {
            let trusted = member.saved.as_ref()?.identity.authorities.clone();
            let state = member.replicated.clone().unwrap_or_default();
            Some(ClusterIdentity::of(&state, trusted, &member.authorities))
        });
        of_cluster.or_else(|| self.identity.clone())
    }
}

impl KeptIdentity {
    fn of(identity: &ClusterIdentity) -> Self {
        if identity.lacks_key() { Self::WithoutKey } else { Self::Complete }
    }
}

fn write_configuration(directory: &Path, state: &ConfigState) -> io::Result<()> {
    stored_file::prepare(&directory.join(CONFIGURATION), CONFIGURATION, state)?.commit()
}
