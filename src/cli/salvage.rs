//! `corelane salvage`: copies the readable data of a damaged directory into a new one.

use std::fs::{DirBuilder, Metadata};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, chown};
use std::path::{Path, PathBuf};

use clap::Args;
use dataplane::storage::directory::{DataDirectory, JOURNAL, SNAPSHOTS};
use dataplane::storage::rebuild::salvage;
use dataplane::storage::recover::Progress;
use indicatif::{ProgressBar, ProgressStyle};
use shards::settings::Settings;
use shards::time::{Nanos, Now};
use transfer::counts::keys;

use crate::node::random::random;
use crate::node::startup::data_dir;
use crate::node::startup::storage::{now, open_directory};

/// Lock owner that is reported to a node that tries to use either directory meanwhile.
const WHO: &str = "corelane salvage";
/// Files to copy besides the keys. Cluster membership is not copied.
const EXTRA_FILES: [&str; 3] = ["admin.token", "configuration", "jobs"];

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

/// Writes all readable keys into a new directory, copies the configuration and jobs, and reports
/// the losses.
///
/// # Errors
/// A directory is unsuitable or locked, or the keys cannot be written.
pub(crate) fn run(options: &SalvageOptions) -> Result<(), String> {
    let SalvageOptions { from, to } = options;
    if ![JOURNAL, SNAPSHOTS].iter().any(|dir| from.join(dir).is_dir()) {
        return Err(format!("{} is no data directory", from.display()));
    }
    if to.read_dir().is_ok_and(|mut files| files.next().is_some()) {
        return Err(format!("{} is not empty: name a new directory", to.display()));
    }
    let seed = u64::from_ne_bytes(random()?);
    let (from, has_seed) = DataDirectory::open_damaged(from, WHO, seed)
        .map_err(|error| data_dir::described(from, &error))?;
    let owner = from.path().metadata();
    let owner = owner.map_err(|error| format!("{}: {error}", from.path().display()))?;
    let new = open(to, WHO)?;
    let bar = ProgressBar::new(0);
    if let Ok(style) = ProgressStyle::with_template("{bar:40} {bytes} of {total_bytes} read") {
        bar.set_style(style);
    }
    let mut progress = |Progress { read, total }: Progress| {
        bar.set_length(total);
        bar.set_position(read);
    };
    let time = Now { mono: Nanos(1), wall_us: now().0 * 1_000 };
    let databases = Settings::default().databases; // the store adds those that the records name
    let saved = salvage((&from, has_seed), &new, databases, time, &mut progress);
    bar.finish_and_clear();
    let saved = saved.map_err(|error| error.to_string())?;
    saved.damage.iter().for_each(|lost| println!("passed over: {lost}"));
    println!("{} saved: start the node with --data-dir {}", keys(saved.keys), to.display());
    // The keys are saved, so later failures are only warnings.
    for name in EXTRA_FILES {
        let file = from.path().join(name);
        if !matches!(file.try_exists(), Ok(false)) {
            copy(&file, &to.join(name));
        }
    }
    // Root may do this for a service that runs as another user.
    if let Err(error) = give(to, &owner) {
        let (owner, to) = (format!("{}:{}", owner.uid(), owner.gid()), to.display());
        eprintln!(
            "warning: {error}. The old directory belongs to another user: chown -R {owner} {to}"
        );
    }
    if data_dir::is_of_cluster(from.path()) {
        println!(
            "the new directory belongs to no cluster: `corelane cluster token` on another node adds it"
        );
    }
    Ok(())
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
        return std::fs::copy(from, to).map(drop).inspect_err(|_| drop(std::fs::remove_file(to)));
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
fn give(path: &Path, owner: &Metadata) -> Result<(), String> {
    let failed = |error| format!("{}: {error}", path.display());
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

/// Opens and locks a data directory. Nodes that find it locked report `who`.
pub(crate) fn open(path: &Path, who: &str) -> Result<DataDirectory, String> {
    open_directory(path, who).map_err(|error| data_dir::described(path, &error))
}
