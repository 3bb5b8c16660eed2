//! Files that flags name, and those among them that are looked at again and again.

use std::io::{self, ErrorKind};
use std::path::Path;

/// What is in the file of a flag.
///
/// # Errors
/// In words, with the flag and the file.
pub(crate) fn read(flag: &str, path: &Path) -> Result<Vec<u8>, String> {
    std::fs::read(path).map_err(|error| unreadable(flag, path, &error))
}

/// Whether files have changed since they were last looked at. One may be seen while it is being written, so
/// that what is wrong with it is told only when it is still so at the next look.
pub(crate) struct WatchedFiles<C> {
    /// What was in them, or why they could not be read.
    seen: Result<C, String>,
    outcome: Outcome,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    InUse,
    /// For the first time.
    Doubtful,
    Refused {
        looks: u64,
    },
}

/// Refused files are tried again silently, because a certificate can become valid without a change.
const RETRY_AFTER_LOOKS: u64 = 2;

impl<C: PartialEq> WatchedFiles<C> {
    /// With what is in use.
    pub(crate) fn new(seen: Result<C, String>) -> Self {
        Self { seen, outcome: Outcome::InUse }
    }

    /// Has what is in the files now taken into use if that is new. Says what has come of it, if that is to be
    /// told.
    pub(crate) fn look(
        &mut self,
        now: Result<C, String>,
        take: impl FnOnce(&C) -> Result<(), String>,
    ) -> Option<Result<(), String>> {
        let has_changed = now != self.seen;
        if !has_changed && let Outcome::Refused { looks } = &mut self.outcome {
            *looks += 1;
            if *looks % RETRY_AFTER_LOOKS != 0 {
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
        self.seen = now;
        self.outcome = match &taken {
            Ok(()) => Outcome::InUse,
            Err(_) if has_changed => Outcome::Doubtful,
            Err(_) => Outcome::Refused { looks: 0 },
        };
        Some(taken).filter(|_| self.outcome != Outcome::Doubtful)
    }

    /// What was taken last could not be put to use; the next look has it taken again.
    pub(crate) fn try_again(&mut self) {
        self.outcome = Outcome::Doubtful;
    }
}

/// Why a file cannot be read, and for whom.
fn unreadable(flag: &str, path: &Path, error: &io::Error) -> String {
    let what = format!("{flag} {}: {error}", path.display());
    if error.kind() != ErrorKind::PermissionDenied {
        return what;
    }
    // Who starts a service as root does not think of the user that it runs as.
    let user = rustix::process::geteuid().as_raw();
    format!("{what}; the node runs as user {user}, who must be able to read this file")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_is_told_once_and_only_if_it_stays() {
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
        let mut looks = |result: Result<(), String>| -> Vec<_> {
            (0..8).filter_map(|_| files.look(Ok(2), |_| result.clone())).collect()
        };
        assert_eq!(looks(Err("too early".into())), [Err("too early".into())]);
        assert_eq!(looks(Ok(())), [Ok(())]);
    }
}
