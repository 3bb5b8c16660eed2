//! The launcher for job commands that have resource limits or run as another user.
//!
//! The node re-executes its own binary to do this setup, because forking a large process would
//! stall it for a long time. This module runs in that new process.

use std::io;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use rustix::process::{Gid, Uid};
use rustix::thread::{set_thread_gid, set_thread_groups, set_thread_uid};

use super::{cgroup, oom_score};

/// The hidden subcommand that runs [`become_command`].
pub const LAUNCH: &str = "launch-command";

/// The setup to perform before a command's `exec`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Preparation {
    /// Control groups to enter.
    pub enter: Vec<PathBuf>,
    /// The UID to switch to.
    pub user: Option<u32>,
    /// The user's GIDs, the primary group first.
    pub groups: Vec<u32>,
}

/// Applies the setup and executes the program. Returns only on failure.
#[must_use]
pub fn become_command(preparation: &Preparation, argv: &[String]) -> io::Error {
    oom_score::raise_own();
    // The node has turned huge pages off for itself.
    let _ = rustix::thread::disable_transparent_huge_pages(false);

    for dir in &preparation.enter {
        if let Err(error) = cgroup::enter(dir) {
            return io::Error::other(format!("{}: {error}", dir.display()));
        }
    }
    if let Some(user) = preparation.user
        && let Err(error) = become_user(user, &preparation.groups)
    {
        return io::Error::other(format!("cannot become user {user}: {error}"));
    }
    match argv {
        [program, arguments @ ..] => {
            let error = Command::new(program).args(arguments).exec();
            io::Error::other(format!("{program}: {error}"))
        }
        [] => io::Error::other("there is no program"),
    }
}

fn become_user(user: u32, groups: &[u32]) -> io::Result<()> {
    let groups: Vec<Gid> = groups.iter().map(|gid| Gid::from_raw(*gid)).collect();
    set_thread_groups(&groups)?;
    groups.first().map_or(Ok(()), |first| set_thread_gid(*first))?;
    Ok(set_thread_uid(Uid::from_raw(user))?)
}
