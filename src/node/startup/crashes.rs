//! Notices that earlier processes of this data directory have crashed, so that `status` can report
//! a node that keeps restarting.
//!
//! The file exists while a process runs. Its lines are that process's random ID, and the Unix times
//! of the recent starts that found the file. It is not synced, and errors only lose the warning.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

pub(super) const FILE: &str = "running";
/// The period in which crashes are counted.
const WINDOW: Duration = Duration::from_secs(10 * 60);

/// The recent starts after a crash, including that of this process.
#[derive(Clone, Debug)]
pub(crate) struct RecentCrashes {
    /// Their Unix times in seconds.
    starts: Vec<u64>,
}

impl RecentCrashes {
    /// Their number in the last ten minutes.
    pub(crate) fn count(&self) -> u32 {
        self.count_at(unix_seconds())
    }

    fn count_at(&self, now: u64) -> u32 {
        self.starts.iter().filter(|at| is_recent(**at, now)).count() as u32
    }
}

/// Marks a data directory as in use. Dropping it records that the process has not crashed.
#[derive(Debug)]
pub(crate) struct RunMarker {
    /// The file and its content, if the node has a data directory.
    file: Option<(PathBuf, String)>,
    pub(crate) crashes: RecentCrashes,
}

impl RunMarker {
    /// In an upgrade, the file is that of the previous process, which still runs.
    pub(crate) fn create(directory: Option<&Path>, is_upgrade: bool, id: u64) -> Self {
        let now = unix_seconds();
        let path = directory.map(|directory| directory.join(FILE));
        let left_over = path.as_ref().filter(|_| !is_upgrade).and_then(|it| fs::read(it).ok());
        let starts = left_over.map_or_else(Vec::new, |content| unclean_starts(&content, now));

        let lines = [id].into_iter().chain(starts.iter().copied());
        let content: String = lines.map(|number| number.to_string() + "\n").collect();
        let path = path.filter(|path| fs::write(path, &content).is_ok());

        let crashes = RecentCrashes { starts };
        Self { file: path.map(|path| (path, content)), crashes }
    }
}

impl Drop for RunMarker {
    fn drop(&mut self) {
        // After an upgrade, the file is that of the next process.
        if let Some((path, content)) = &self.file
            && fs::read(path).is_ok_and(|found| found == content.as_bytes())
        {
            let _ = fs::remove_file(path);
        }
    }
}

/// The recent times in a file that a crash has left, and `now`.
fn unclean_starts(content: &[u8], now: u64) -> Vec<u64> {
    let content = String::from_utf8_lossy(content);
    let times = content.lines().skip(1).filter_map(|line| line.parse::<u64>().ok());

    times.filter(|at| is_recent(*at, now)).chain([now]).collect()
}

fn is_recent(at: u64, now: u64) -> bool {
    at.abs_diff(now) < WINDOW.as_secs()
}

fn unix_seconds() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recent_crashes_count() {
        assert_eq!(unclean_starts(b"950\n400\n401\nnonsense\n9000\n", 1_000), [401, 1_000]);
        assert_eq!(unclean_starts(b"", 1_000), [1_000]);
    }

    #[test]
    fn a_crash_counts_for_ten_minutes_whatever_the_uptime() {
        let crashes = RecentCrashes { starts: vec![1_000, 1_150, 1_300] };
        assert_eq!([1_449, 1_600, 1_900].map(|now| crashes.count_at(now)), [3, 2, 0]);
    }

    #[test]
    fn a_stop_or_an_upgrade_is_no_crash() {
        let dir = std::env::temp_dir().join(format!("corelane-crashes-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        let start = |is_upgrade, id| RunMarker::create(Some(&dir), is_upgrade, id);

        drop(start(false, 1));
        let old = start(false, 2);
        let new = start(true, 3);
        assert_eq!([old.crashes.count(), new.crashes.count()], [0, 0]);

        drop(old);
        let after_crash = start(false, 4);
        assert_eq!(after_crash.crashes.count(), 1);
        fs::remove_dir_all(&dir).unwrap();
    }
}
