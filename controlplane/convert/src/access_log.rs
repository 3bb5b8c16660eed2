//! Suggests `--access-log` for the access logs of nginx and Caddy. It is not among the printed flags,
//! since a node does not start without write access to the file.

use std::path::Path;

use super::absolute;
use super::report::{Directive, Report};

/// Reports a log that is written to `file`. `dir` is the base of a relative path.
pub(super) fn note_access_log(at: &Directive, dir: &Path, file: &str, report: &Report) {
    let path = match file {
        "/dev/stdout" | "/dev/stderr" => "-".to_owned(),
        // Programs that parse the original file must not find JSON in it.
        _ => format!("{}.json", absolute(dir, file).trim_end_matches(".log")),
    };

    let is_plain = !path.contains(|it: char| it.is_whitespace() || "${".contains(it));
    let value = if is_plain && !file.starts_with("syslog:") { &path } else { "FILE" };
    report.note(at, format!("left out; for one JSON log of all sites, add --access-log {value}"));
}
