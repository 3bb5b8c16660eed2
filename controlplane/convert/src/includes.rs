//! Finds and reads the files that a configuration includes.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::path_set::PathSet;
use super::report::{Directive, Report};

/// Maximum nesting depth of blocks and includes. Stops a file that includes itself.
pub(super) const MAX_DEPTH: usize = 40;
/// Limits the directives of a configuration with all its includes.
pub(super) const MAX_DIRECTIVES: usize = 200_000;

/// The text of a file with LF line ends. Comments are often not UTF-8, so such bytes are replaced.
pub(super) fn read(path: &Path) -> Result<String, String> {
    let lossy = |error: String| match fs::metadata(path) {
        Ok(about) if about.is_file() && about.len() < 16 << 20 => {
            let bytes = fs::read(path).map_err(|_| error)?;
            Ok(String::from_utf8_lossy(&bytes).trim_start_matches('\u{feff}').into())
        }
        _ => Err(error),
    };
    Ok(documents::read_text(path).or_else(lossy)?.replace("\r\n", "\n"))
}

pub(super) fn is_pattern(text: &str) -> bool {
    text.contains(['*', '?', '['])
}

/// Whether the directory before the first wildcard of `pattern` exists.
pub(super) fn has_directory(pattern: &Path) -> bool {
    let dir = pattern.ancestors().find(|it| !is_pattern(&it.to_string_lossy()));
    dir.is_none_or(|it| Path::new(".").join(it).try_exists().unwrap_or(true))
}

/// The files for the pattern of the directive `at`. A missing directory has none, as for the original
/// server. `None` if its name suggests access rules, since the configuration may be an incomplete copy.
pub(super) fn files_for(pattern: &Path, at: &Directive, report: &Report) -> Option<Vec<PathBuf>> {
    if !has_directory(pattern) {
        if documents::nginx::suggests_access_rules(at.first()) {
            return None;
        }
        report.note(
            at,
            format!("the directory of {} is missing, so it includes nothing", at.first()),
        );
    }
    expand(pattern)
}

/// The files that match a shell pattern, in alphabetical order. A missing directory has none. `None` if
/// a directory cannot be read.
fn expand(pattern: &Path) -> Option<Vec<PathBuf>> {
    let mut paths = vec![PathBuf::new()];
    for component in pattern.components() {
        let name = component.as_os_str().to_string_lossy();
        if !is_pattern(&name) {
            paths.iter_mut().for_each(|path| path.push(component));
            continue;
        }
        let regex =
            name.replace('.', r"\.").replace('+', r"\+").replace('*', ".*").replace('?', ".");
        let regex = regex.replace("[!", "[^");
        let names = PathSet::pattern(regex).ok()?;
        for dir in std::mem::take(&mut paths).into_iter().filter(|path| !path.is_file()) {
            let entries = match fs::read_dir(Path::new(".").join(&dir)) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                entries => entries.ok()?.flatten(),
            };
            let found = entries.filter_map(|entry| entry.file_name().into_string().ok());
            let found = found.filter(|name| !name.starts_with('.') && names.contains(name));
            paths.extend(found.map(|name| dir.join(name)));
        }
    }
    paths.retain(|path| path.is_file());
    paths.sort();
    Some(paths)
}
