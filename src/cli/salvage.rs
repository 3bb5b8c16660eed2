//! `corelane salvage`: what a damaged data directory still gives, in a new one.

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

use crate::cli::config::keys;
use crate::node::data_dir;
use crate::node::serve::random;
use crate::node::storage::{now, open_directory};

/// What nodes are told that want to use one of the directories meanwhile.
const WHO: &str = "corelane salvage";
/// What a directory has beside the keys. Its place in a cluster is its own.
const BESIDE_KEYS: [&str; 3] = ["admin.token", "configuration", "jobs"];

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

/// Writes all keys that can still be read into a new directory, takes the configuration and jobs along,
/// and says what is lost.
///
/// # Errors
/// One line that says what is wrong.
pub(crate) fn run(options: &SalvageOptions) -> Result<(), String> {
    let SalvageOptions { from, to } = options;
    if ![JOURNAL, SNAPSHOTS].iter().any(|folder| from.join(folder).is_dir()) {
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
    let databases = Settings::default().databases;
    let saved = salvage((&from, has_seed), &new, databases, time, &mut progress);
    bar.finish_and_clear();
    let saved = saved.map_err(|error| error.to_string())?;
    saved.damage.iter().for_each(|lost| println!("passed over: {lost}"));
    println!("{} saved: start the node with --data-dir {}", keys(saved.keys), to.display());
    // The keys are there from here on: whatever else fails is no reason to end.
    for name in BESIDE_KEYS {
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

/// Copies a file, or a folder with all that is in it. Warns of each file that is left out.
fn copy(from: &Path, to: &Path) {
    if let Err(error) = try_copy(from, to) {
        eprintln!("warning: {} is not copied: {error}", from.display());
    }
}

fn try_copy(from: &Path, to: &Path) -> io::Result<()> {
    let kind = from.metadata()?;
    if !kind.is_dir() {
        // With its permissions. Half a file would be taken for a damaged one.
        return std::fs::copy(from, to).map(drop).inspect_err(|_| drop(std::fs::remove_file(to)));
    }
    DirBuilder::new().mode(kind.mode()).create(to)?;
    for entry in from.read_dir()? {
        let entry = entry?;
        copy(&entry.path(), &to.join(entry.file_name()));
    }
    Ok(())
}

/// Gives a folder and all that is in it to the owner of something else.
///
/// # Errors
/// The first file that this fails for, and why: the others fail most likely, too.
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

/// Opens a directory that no node uses, and keeps nodes off it; `who` is what they are told.
pub(crate) fn open(path: &Path, who: &str) -> Result<DataDirectory, String> {
    open_directory(path, who).map_err(|error| data_dir::described(path, &error))
}
