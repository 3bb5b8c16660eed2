//! `corelane job import`. Documents go to standard output, and notes to standard error.

use std::fs;
use std::path::{Path, PathBuf};

use documents::schedule;
use jobs::{ImportOptions, ImportSource};

use crate::stdout::print_text;

/// Whether a crontab has a user field: `etc/crontab` or a file in `cron.d`, also in a copy of them.
fn has_users(file: &Path) -> bool {
    let file = std::path::absolute(file).unwrap_or_else(|_| file.to_owned());
    file.ends_with("etc/crontab") || file.parent().is_some_and(|dir| dir.ends_with("cron.d"))
}

/// Lists the crontabs in a `cron.d` directory whose names cron accepts. Any other path is returned
/// unchanged.
fn crontabs(path: &Path) -> Vec<PathBuf> {
    let is_crontab = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().as_encoded_bytes();
        path.is_file()
            && name.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(byte))
    };
    let entries = fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut files: Vec<PathBuf> =
        entries.filter(|entry| path.ends_with("cron.d") && is_crontab(entry)).collect();
    files.sort();
    if files.is_empty() { vec![path.to_owned()] } else { files }
}

pub(super) fn import(paths: &[PathBuf], users: bool, tz: Option<String>) -> Result<(), String> {
    let paths: Vec<PathBuf> = paths.iter().flat_map(|path| crontabs(path)).collect();
    let (texts, warnings) = documents::read_texts(&paths)
        .map_err(|faults| faults.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))?;
    warnings.iter().for_each(|warning| eprintln!("corelane: note: {warning}"));
    if let Some(zone) = &tz {
        schedule::zone(zone).map_err(|error| format!("--tz: {error}"))?;
    }
    let time_zone = tz.or_else(own_zone);
    let sources = texts.into_iter().map(|text| {
        let has_users = users || has_users(Path::new(&text.name));
        let options = ImportOptions { has_users, time_zone: time_zone.clone() };
        ImportSource { name: text.name, text: text.text, options }
    });
    let imported = jobs::import_all(&sources.collect::<Vec<_>>());
    print_text(&imported.yaml())?;
    imported.notes.iter().for_each(|note| eprintln!("corelane: note: {note}"));
    match &imported.errors[..] {
        [] => Ok(()),
        errors => Err(format!("left out:\n{}", errors.join("\n"))),
    }
}

/// The time zone of this machine, which its cron follows.
fn own_zone() -> Option<String> {
    let link = fs::read_link("/etc/localtime").ok();
    let linked = link.and_then(|to| Some(to.to_str()?.split_once("zoneinfo/")?.1.to_owned()));
    let name = linked.or_else(|| fs::read_to_string("/etc/timezone").ok())?;
    let name = name.trim().trim_start_matches("posix/");
    schedule::zone(name).is_ok().then(|| name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_of_system_crontabs_have_users() {
        for file in ["/etc/crontab", "/etc/cron.d/db", "old/cron.d/db", "old/etc/crontab"] {
            assert!(has_users(Path::new(file)), "{file}");
        }
        for file in ["/home/ada/crontab", "/var/spool/cron/crontabs/ada", "/old/cron.d.txt"] {
            assert!(!has_users(Path::new(file)), "{file}");
        }
    }
}
