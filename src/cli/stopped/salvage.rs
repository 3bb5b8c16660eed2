//! `corelane salvage`: copies the readable data of a damaged directory into a new one.

use std::fs::{self, DirBuilder, File, Metadata};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, chown};
use std::path::{Path, PathBuf};

use atomic_file::stored_file::{self, FileError};
use clap::Args;
use controlplane::stopped::{Converted, MemberRole, Part, StoredState, Unreadable};
use dataplane::storage::bulk::Bulk;
use dataplane::storage::directory::{DirectoryError, SNAPSHOTS, identity_of};
use dataplane::storage::disk::RealDisk;
use dataplane::storage::rebuild::write_snapshot;
use store::journal::HeaderError;

use super::contents::{Contents, file_names, is_key_file};
use super::{
    StoppedError, at, counted, describe_effects, keys, open, print_lines, require_data_directory,
    warn_about_pairing,
};
use crate::node::startup::storage::now;

/// The files and folders that are copied as they are.
const COPIED: [&str; 4] = [ADMIN_TOKEN, ACME, "jobs", "quotas"];
const ACME: &str = "acme";
const ADMIN_TOKEN: &str = "admin.token";
/// The folder in the new directory that holds the result until it is complete. No node starts in a
/// directory that has other files but no identity file.
const STAGING: &str = "unfinished-salvage";
/// The files that leave [`STAGING`] last, in this order: those that make a data directory.
const PUBLISHED_LAST: [&str; 2] = [SNAPSHOTS, "node"];
/// The files and folders that are converted, or only matter to the old directory.
const NOT_COPIED: [&str; 12] = [
    "cluster",
    "configuration",
    "eviction",
    "identity",
    "journal",
    "lock",
    "lost+found",
    "node",
    "raft",
    "replication",
    "running",
    "snapshots",
];

/// Flags of `corelane salvage`.
#[derive(Debug, Args)]
pub(crate) struct SalvageOptions {
    /// Damaged directory. The command does not change it.
    #[arg(value_name = "DIR")]
    from: PathBuf,
    /// New directory.
    #[arg(long, value_name = "NEW_DIR")]
    to: PathBuf,
}

/// Writes the readable keys, tasks and documents into a new directory, and reports the losses.
///
/// # Errors
/// A directory is unsuitable or locked, or the new one cannot be written.
pub(crate) fn run(options: &SalvageOptions) -> Result<(), StoppedError> {
    let SalvageOptions { from, to } = options;
    require_data_directory(from)?;
    if to.read_dir().is_ok_and(|mut files| files.next().is_some()) {
        return Err(StoppedError::NotEmpty(to.clone()));
    }

    if let Err(newer @ DirectoryError::Identity { error: HeaderError::Version(_), .. }) =
        identity_of(from)
    {
        return Err(StoppedError::Unusable { path: from.clone(), error: newer });
    }

    let _lock = keys::lock_shared(from)?;
    let owner = from.metadata().map_err(at(from))?;
    let names = file_names(from);
    let state = StoredState::read(from);
    let staging = to.join(STAGING);
    let new = open(&staging, "corelane salvage")?;

    let read = keys::read(from, |store| write_snapshot(&Bulk::plain(RealDisk), &new, store, now()));
    let contents = Contents::new(from, &state, read.as_ref().map(|(keys, _)| keys));
    print_lines(&[contents.to_string()])?;
    if let Ok((_, Err(error))) = read {
        return Err(at(&staging.join(SNAPSHOTS))(error));
    }

    let left = copy_files(names, from, &staging);
    let is_second_copy = state.may_have_other_voters() || contents.doubt_about_keys().is_some();
    let mut converted = state.salvage(&staging).map_err(at(&staging))?;

    publish(&staging, to).map_err(at(to))?;
    converted.archive = converted.archive.and_then(|path| Some(to.join(path.file_name()?)));
    print_lines(&describe(&contents, &converted, options, &left))?;

    // Root may do this for a service that runs as another user.
    if let Err(error) = give(to, &owner) {
        eprintln!(
            "warning: {error}. The old directory belongs to another user: chown -R {}:{} {}",
            owner.uid(),
            owner.gid(),
            to.display()
        );
    }
    warn_about_pairing(&converted);
    if is_second_copy {
        warn_about_second_copy(&contents);
    }

    match contents.unreadable.iter().find(|file| makes_incomplete(file, &contents)) {
        Some(file) => Err(StoppedError::Incomplete(file.clone())),
        None => Ok(()),
    }
}

/// Whether skipping `file` fails the command: a repeat may read it, or all keys or documents are lost.
fn makes_incomplete(file: &Unreadable, contents: &Contents) -> bool {
    match file.part {
        _ if !file.is_damage => true,
        Part::Keys => contents.keys.is_none(),
        Part::Configuration => contents.control.documents == 0,
        Part::Cluster | Part::OwnJobs | Part::Identity | Part::Checkpoint => false,
    }
}

/// Moves the complete result from `staging` to its parent `to`.
fn publish(staging: &Path, to: &Path) -> io::Result<()> {
    let directory = File::open(to)?;
    let names = file_names(staging);
    let others = names.iter().map(String::as_str).filter(|name| !PUBLISHED_LAST.contains(name));

    for name in others.chain(PUBLISHED_LAST) {
        fs::rename(staging.join(name), to.join(name))?;
        directory.sync_all()?;
    }
    fs::remove_dir(staging)
}

/// Whether a file that is copied as it is would keep the node from starting.
fn is_damaged(name: &str, file: &Path) -> bool {
    match name {
        ACME => matches!(stored_file::read_bytes(file, ACME), Err(FileError::Damaged(..))),
        ADMIN_TOKEN => fs::read(file).is_ok_and(|bytes| std::str::from_utf8(&bytes).is_err()),
        _ => false,
    }
}

/// Copies the files that need no conversion, and returns the names of those that stay behind.
fn copy_files(names: Vec<String>, from: &Path, to: &Path) -> Vec<String> {
    let mut left = Vec::new();

    for name in names.into_iter().filter(|name| !NOT_COPIED.contains(&name.as_str())) {
        let file = from.join(&name);
        let is_wanted = COPIED.contains(&name.as_str()) || is_key_file(&name);

        if is_damaged(&name, &file) {
            eprintln!("warning: {} is not copied: it is damaged", file.display());
        } else if is_wanted {
            copy(&file, &to.join(name));
        } else {
            left.push(name);
        }
    }
    left
}

/// Says what has become of each part.
fn describe(
    contents: &Contents,
    converted: &Converted,
    SalvageOptions { from, to }: &SalvageOptions,
    left: &[String],
) -> Vec<String> {
    let control = &contents.control;
    let skipped = contents.unreadable.iter();
    let mut lines: Vec<_> = skipped.map(|file| format!("passed over: {}", file.message)).collect();

    let tasks = counted(control.tasks, "task");
    lines.push(format!("{tasks} and {} saved", counted(control.documents, "document")));
    if let Some(archive) = converted.archive.as_ref().filter(|_| control.tasks_before_join > 0) {
        lines.push(format!(
            "{}/jobs/log has the {} from before the node joined, which it does not run",
            archive.display(),
            counted(control.tasks_before_join, "task")
        ));
    }
    if let Some(paused) = converted.paused.filter(|it| it.jobs + it.cancelled_runs > 0) {
        lines.push(format!(
            "{} paused and {} cancelled, so that nothing runs twice; `corelane job resume JOB` \
             continues a job and its tasks",
            counted(paused.jobs, "job"),
            counted(paused.cancelled_runs, "unfinished run")
        ));
    }

    if control.role != MemberRole::Alone {
        lines.push("the membership is not copied: the new directory belongs to no cluster".into());
    }
    lines.extend(describe_effects(converted));
    if !left.is_empty() {
        lines.push(format!("only in {}: {}", from.display(), left.join(", ")));
    }

    lines.push(match contents.keys.map(|keys| counted(keys, "key")) {
        Some(keys) => format!("{keys} saved: start the node with --data-dir {}", to.display()),
        None => format!("{} has no keys, since none could be read", to.display()),
    });
    lines
}

fn warn_about_second_copy(contents: &Contents) {
    eprintln!(
        "warning: the result is a separate writable copy. While the other nodes of its cluster run, \
         keep clients away from it: writes and locks are not shared. To return to that cluster, replace \
         the node instead"
    );
    if let Some(doubt) = contents.doubt_about_keys() {
        eprintln!("warning: {doubt}");
    }
}

/// Copies a file or directory recursively. Warns of each file that it cannot copy.
fn copy(from: &Path, to: &Path) {
    if let Err(error) = try_copy(from, to) {
        eprintln!("warning: {} is not copied: {error}", from.display());
    }
}

fn try_copy(from: &Path, to: &Path) -> io::Result<()> {
    let kind = from.metadata()?;
    if !kind.is_dir() {
        // `copy` keeps the permissions. Remove a partial file, which would look damaged.
        return fs::copy(from, to).map(drop).inspect_err(|_| drop(fs::remove_file(to)));
    }
    DirBuilder::new().mode(kind.mode()).create(to)?;
    for entry in from.read_dir()? {
        let entry = entry?;
        copy(&entry.path(), &to.join(entry.file_name()));
    }
    Ok(())
}

/// Recursively gives `path` the owner and group of `owner`.
///
/// # Errors
/// The first failure. The remaining files would probably fail too.
fn give(path: &Path, owner: &Metadata) -> Result<(), StoppedError> {
    let failed = |error| at(path)(error);
    let now = path.metadata().map_err(failed)?;
    if (now.uid(), now.gid()) != (owner.uid(), owner.gid()) {
        chown(path, Some(owner.uid()), Some(owner.gid())).map_err(failed)?;
    }
    if now.is_dir() {
        for entry in path.read_dir().map_err(failed)? {
            give(&entry.map_err(failed)?.path(), owner)?;
        }
    }
    Ok(())
}
