//! Reads and watches files whose paths are given by command-line flags.

use std::io::{self, ErrorKind};
use std::path::Path;

/// Reads the file of a flag.
///
/// # Errors
/// A message with the flag and the path.
pub(crate) fn read(flag: &str, path: &Path) -> Result<Vec<u8>, String> {
    std::fs::read(path).map_err(|error| unreadable(flag, path, &error))
}

/// Detects changes in polled files. A file may be read while half written, so an error is reported
/// only if it persists at the next poll.
pub(crate) struct WatchedFiles<C> {
    /// The contents at the last poll, or the read error.
    seen: Result<C, String>,
    outcome: Outcome,
    /// The latest error of loading the files.
    error: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    InUse,
    /// Loading the file has failed once. The error is reported only if the next poll confirms it.
    Doubtful,
    Refused {
        polls: u64,
    },
}

/// Number of polls after which rejected files are silently tried again, because a certificate can
/// become valid without a change.
const RETRY_AFTER_POLLS: u64 = 2;

impl<C: PartialEq> WatchedFiles<C> {
    /// Creates a file watcher. `seen` is the file contents that are currently in use.
    pub(crate) fn new(seen: Result<C, String>) -> Self {
        Self { seen, outcome: Outcome::InUse, error: None }
    }

    /// Handles one poll: calls `take` to load the file contents `now`, if they have changed.
    /// Returns the outcome if it should be logged.
    pub(crate) fn look(
        &mut self,
        now: Result<C, String>,
        take: impl FnOnce(&C) -> Result<(), String>,
    ) -> Option<Result<(), String>> {
        let has_changed = now != self.seen;
        if !has_changed && let Outcome::Refused { polls } = &mut self.outcome {
            *polls += 1;
            if *polls % RETRY_AFTER_POLLS != 0 {
                return None;
            }
            take(now.as_ref().ok()?).ok()?;
            self.outcome = Outcome::InUse;
            return Some(Ok(()));
        }
        if !has_changed && self.outcome != Outcome::Doubtful {
            return None;
        }
        let taken = now.as_ref().map_err(Clone::clone).and_then(take);
        (self.seen, self.error) = (now, taken.clone().err());
        self.outcome = match &taken {
            Ok(()) => Outcome::InUse,
            Err(_) if has_changed => Outcome::Doubtful,
            Err(_) => Outcome::Refused { polls: 0 },
        };
        (self.outcome != Outcome::Doubtful).then_some(taken)
    }

    /// The reason why the current contents of the files are not in use, once it is confirmed.
    pub(crate) fn error(&self) -> Option<&str> {
        self.error.as_deref().filter(|_| matches!(self.outcome, Outcome::Refused { .. }))
    }

    /// Whether the contents at the last poll are in use.
    pub(crate) fn is_in_use(&self) -> bool {
        self.outcome == Outcome::InUse && self.seen.is_ok()
    }

    /// Makes the next poll load the files again, because their last contents could not be
    /// activated.
    pub(crate) fn try_again(&mut self) {
        self.outcome = Outcome::Doubtful;
    }
}

/// The message for an unreadable file. A permission error names the node's user.
fn unreadable(flag: &str, path: &Path, error: &io::Error) -> String {
    let what = format!("{flag} {}: {error}", path.display());
    if error.kind() != ErrorKind::PermissionDenied {
        return what;
    }
    // An operator who starts a service as root easily forgets that it runs as another user.
    let user = rustix::process::geteuid().as_raw();
    format!("{what}; the node runs as user {user}, who must be able to read this file")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_persistent_error_is_reported_and_only_once() {
        let mut files = WatchedFiles::new(Ok(1));
        let mut look = |now: Result<i32, String>| {
            let take = |n: &i32| if *n > 0 { Ok(()) } else { Err(format!("{n}")) };
            files.look(now, take)
        };
        assert_eq!(look(Ok(1)), None);
        assert_eq!(look(Ok(2)), Some(Ok(())));
        assert_eq!(look(Ok(-1)), None, "it may be half written");
        assert_eq!(look(Ok(3)), Some(Ok(())));
        assert_eq!(look(Err("gone".into())), None);
        assert_eq!(look(Err("gone".into())), Some(Err("gone".into())));
        assert_eq!(look(Err("gone".into())), None);
        assert_eq!(look(Ok(3)), Some(Ok(())));
    }

    #[test]
    fn refused_files_are_taken_once_they_are_acceptable() {
        let mut files = WatchedFiles::new(Ok(1));
        let mut polls = |result: Result<(), String>| -> Vec<_> {
            (0..8).filter_map(|_| files.look(Ok(2), |_| result.clone())).collect()
        };
        assert_eq!(polls(Err("too early".into())), [Err("too early".into())]);
        assert_eq!(polls(Ok(())), [Ok(())]);
    }
}
