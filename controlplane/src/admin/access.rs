//! Authentication and roles on the admin port: the node's own token, or the `--admin-access` file.
//!
//! ```text
//! # name       role   known by
//! prometheus   read   sha256:5e884898da28047151d0e56f8dc6292773603d0d6aabbdd62a11ef721d1542d8
//! alice        admin  certificate
//! shop         enqueue:mail,ops/report  certificate
//! ```
//! The file is read for every credential other than the node's own token, so edits take effect at
//! once. An invalid line locks out only its own user. The file holds SHA-256 digests, never tokens.

use std::path::PathBuf;

use aws_lc_rs::digest::{SHA256, digest};

use crate::api::AdminToken;

/// Prefix of a token's digest in the access file.
const SUM: &str = "sha256:";
/// The keyword in the admin access file that marks a user who authenticates with a client
/// certificate instead of a token.
const CERTIFICATE: &str = "certificate";
/// The user name given to clients that present the admin token from the node's data directory.
const OWN: &str = "admin token";

/// A user's permissions. Each role includes the lower ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// May read the configuration (without secrets), jobs and metrics, and see request paths and
    /// cache key names.
    Read,
    /// May change documents and run jobs.
    Write,
    /// May change cluster membership, and take and restore backups, which contain secrets.
    Admin,
}

/// What the access file grants a user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Grant {
    Role(Role),
    /// May only enqueue tasks for the jobs with these names.
    Enqueue(Vec<String>),
    /// May only use the routes `jobs/NAME/tasks` of the jobs with these names.
    Tasks(Vec<String>),
}

impl Grant {
    fn called(name: &str) -> Option<Self> {
        let Some((role, jobs)) = name.split_once(':') else {
            return Role::called(name).map(Self::Role);
        };

        let name = |job: &str| job.strip_prefix("default/").unwrap_or(job).to_owned();
        let jobs: Vec<String> = jobs.split(',').map(name).collect();
        match role {
            _ if jobs.iter().any(String::is_empty) => None,
            "enqueue" => Some(Self::Enqueue(jobs)),
            "tasks" => Some(Self::Tasks(jobs)),
            _ => None,
        }
    }
}

impl Role {
    fn called(name: &str) -> Option<Self> {
        match name {
            "read" => Some(Self::Read),
            "write" => Some(Self::Write),
            "admin" => Some(Self::Admin),
            _ => None,
        }
    }
}

/// Maps credentials to users and roles.
#[derive(Clone, Debug, Default)]
pub struct Access {
    own: Option<AdminToken>,
    file: Option<PathBuf>,
}

/// One line of the access file.
struct Entry {
    name: String,
    role: Grant,
    /// SHA-256 of the user's token; `None` for certificate users.
    sum: Option<String>,
}

impl Access {
    /// Accepts the node's own token, if any, and the users of `file`.
    ///
    /// # Errors
    /// The file is unreadable or has an invalid line.
    pub fn new(own: Option<AdminToken>, file: Option<PathBuf>) -> Result<Self, String> {
        let access = Self { own, file };
        access.entries()?.into_iter().collect::<Result<Vec<_>, _>>().map(|_| access)
    }

    /// Whether the admin API has any credentials to accept: the node's admin token or an access
    /// file. A node without a data directory has no admin token.
    pub(super) fn has_credentials(&self) -> bool {
        self.own.is_some() || self.file.is_some()
    }

    /// The admin token from the node's data directory.
    pub(super) fn own(&self) -> Option<&AdminToken> {
        self.own.as_ref()
    }

    /// Returns the name and role of the user with this token.
    pub(super) fn by_token(&self, presented: &str) -> Option<(String, Grant)> {
        if self.own.as_ref().is_some_and(|token| token.admits(presented)) {
            return Some((OWN.into(), Grant::Role(Role::Admin)));
        }
        let sum = sum(presented);
        self.find(|entry| entry.sum.as_ref() == Some(&sum))
    }

    /// Returns the name and role for the names of a client certificate that TLS has verified.
    pub(super) fn by_certificate(&self, names: &[String]) -> Option<(String, Grant)> {
        if names.is_empty() {
            return None;
        }
        self.find(|entry| entry.sum.is_none() && names.contains(&entry.name))
    }

    fn find(&self, is_target: impl Fn(&Entry) -> bool) -> Option<(String, Grant)> {
        let entries = self.entries().unwrap_or_else(|reason| {
            tracing::error!("{reason}; its users have no access");
            Vec::new()
        });
        let good = entries.into_iter().filter_map(|entry| match entry {
            Ok(entry) => Some(entry),
            Err(reason) => {
                tracing::error!("{reason}; the user of this line has no access");
                None
            }
        });
        // Consume every line, so that invalid lines after the match are logged too.
        let found = good.filter(is_target).collect::<Vec<_>>().into_iter().next();
        found.map(|entry| (entry.name, entry.role))
    }

    fn entries(&self) -> Result<Vec<Result<Entry, String>>, String> {
        let Some(file) = &self.file else { return Ok(Vec::new()) };
        let wrong = |reason: String| format!("--admin-access {}: {reason}", file.display());
        let text = std::fs::read_to_string(file).map_err(|error| wrong(error.to_string()))?;
        Ok(read(&text).map(|entry| entry.map_err(wrong)).collect())
    }
}

/// Parses an access file into one entry or error per line.
fn read(text: &str) -> impl Iterator<Item = Result<Entry, String>> {
    text.lines().enumerate().filter_map(|(n, line)| {
        let line = line.split('#').next().unwrap_or_default();
        let words: Vec<&str> = line.split_whitespace().collect();
        let entry = match words[..] {
            [] => return None,
            [name, role, known_by] => {
                let sum = known_by.strip_prefix(SUM).map(str::to_ascii_lowercase);
                let is_sum =
                    |sum: &String| sum.len() == 64 && sum.bytes().all(|it| it.is_ascii_hexdigit());
                let is_known = sum.as_ref().map_or(known_by == CERTIFICATE, is_sum);
                let role = Grant::called(role).filter(|_| is_known);
                role.map(|role| Entry { name: name.into(), role, sum })
            }
            _ => None,
        };
        Some(entry.ok_or_else(|| {
            format!(
                "line {}: expected NAME, a role (read, write or admin), and {SUM} with the SHA-256 of \
                 a token, or {CERTIFICATE}; the role can also be enqueue:JOB,JOB or tasks:JOB,JOB",
                n + 1
            )
        }))
    })
}

fn sum(token: &str) -> String {
    hex::encode(digest(&SHA256, token.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_users_and_reports_invalid_lines() {
        let text = format!(
            "# comment\nbot read {SUM}{}\n\nalice.test admin certificate # also\n",
            sum("secret").to_uppercase()
        );
        let entries: Vec<Entry> = read(&text).map(Result::unwrap).collect();
        let roles: Vec<_> = entries.iter().map(|it| (&*it.name, it.role.clone())).collect();
        assert_eq!(
            roles,
            [("bot", Grant::Role(Role::Read)), ("alice.test", Grant::Role(Role::Admin))]
        );
        let jobs = vec!["mail".into(), "ops/report".into()];
        assert_eq!(Grant::called("enqueue:default/mail,ops/report"), Some(Grant::Enqueue(jobs)));
        assert_eq!(entries[0].sum, Some(sum("secret")));
        assert!(Role::Read < Role::Write && Role::Write < Role::Admin);
        for wrong in [
            "bot",
            "bot root certificate",
            "bot read secret",
            "bot read sha256:12",
            "bot enqueue: certificate",
            "bot tasks:mail, certificate",
            "bot read:mail certificate",
        ] {
            let text = format!("{wrong}\nalice admin certificate");
            let lines: Vec<_> = read(&text).collect();
            let reason = lines[0].as_ref().err().expect("it is wrong");
            assert!(reason.starts_with("line 1: ") && lines[1].is_ok(), "{wrong}");
        }
    }
}
