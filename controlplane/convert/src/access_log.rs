//! Converts the access logs of nginx and Caddy into `--access-log`, of which a node has one.

use std::path::Path;

use super::absolute;
use super::model::Conversion;
use super::report::{Directive, Report};

const FLAG: &str = "--access-log";
/// The value of the flag for standard output.
const STANDARD_OUTPUT: &str = "-";

impl Conversion {
    /// Converts a log that is written to `file`. `dir` is the base of a relative path.
    pub(super) fn add_access_log(
        &mut self,
        at: &Directive,
        dir: &Path,
        file: &str,
        report: &Report,
    ) {
        let path = match file {
            "/dev/stdout" | "/dev/stderr" => STANDARD_OUTPUT.to_owned(),
            // Programs that parse the original file must not find JSON in it.
            _ => format!("{}.json", absolute(dir, file).trim_end_matches(".log")),
        };
        let is_plain = !path.contains(|it: char| it.is_whitespace() || "${".contains(it));
        if !is_plain || file.starts_with("syslog:") {
            return report
                .note(at, format!("left out, since {FLAG} needs the fixed path of a file"));
        }

        match self.flags.iter().find(|(name, _)| *name == FLAG) {
            Some((_, first)) if *first != path => {
                report.note(at, format!("a node has one access log, so these lines go to {first}"));
            }
            _ => {
                report.note(
                    at,
                    format!("all sites log JSON lines to {path}; the node needs write access"),
                );
                self.flags.insert((FLAG, path));
            }
        }
    }
}
