//! `corelane inspect`: prints what the data directory of a stopped node holds, and changes nothing.

use std::io;
use std::path::PathBuf;

use clap::Args;
use controlplane::stopped::StoredState;
use serde::Serialize;

use super::contents::Contents;
use super::{StoppedError, keys, require_data_directory};
use crate::cli::args::Output;
use crate::stdout::print;

/// Flags of `corelane inspect`.
#[derive(Debug, Args)]
pub(crate) struct InspectOptions {
    /// Data directory of a stopped node. The command loads its keys into memory, and changes nothing.
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// Output format.
    #[arg(short = 'o', long, value_name = "FORMAT", value_enum, default_value_t = Output::Table)]
    output: Output,
}

#[derive(Serialize)]
struct Report<'a> {
    #[serde(flatten)]
    contents: &'a Contents,
    /// The files and ranges that were skipped.
    damage: Vec<&'a str>,
    /// The steps that bring the node back, if it is damaged.
    remedies: Vec<String>,
}

/// Prints the contents of a directory. Damage is a finding, and no error.
///
/// # Errors
/// If a node runs in the directory, or a file is inaccessible or of a newer release.
pub(crate) fn run(options: &InspectOptions) -> Result<(), StoppedError> {
    let path = &options.directory;
    require_data_directory(path)?;

    // Holding the lock would keep the node from starting.
    drop(keys::lock_shared(path)?);
    let state = StoredState::read(path);
    let keys = keys::read(path, |_| ()).map(|(keys, ())| keys);
    drop(keys::lock_shared(path)?);

    let contents = Contents::new(path, &state, keys.as_ref());
    let mut report = Report { contents: &contents, damage: Vec::new(), remedies: Vec::new() };
    for file in contents.unreadable.iter().filter(|file| file.is_damage) {
        report.damage.push(&file.message);

        let remedy = state.remedy(file.part);
        if !report.remedies.contains(&remedy) {
            report.remedies.push(remedy);
        }
    }

    print(&match options.output {
        Output::Table => report.text(),
        Output::Json => serde_json::to_string_pretty(&report).map_err(io::Error::from)? + "\n",
    })?;

    match contents.unreadable.iter().find(|file| !file.is_damage) {
        Some(file) => Err(StoppedError::Incomplete(file.clone())),
        None => Ok(()),
    }
}

impl Report<'_> {
    fn text(&self) -> String {
        let damage = self.damage.iter().map(|line| format!("damage     {line}\n"));
        let remedies = self.remedies.iter().map(|remedy| format!("\n{remedy}\n"));

        [self.contents.to_string()].into_iter().chain(damage).chain(remedies).collect()
    }
}
