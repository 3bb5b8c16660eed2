//! Kills a node's running commands if the node dies. A helper process reads the running commands
//! from a pipe, and kills them when the pipe closes. Without it they would outlive their timeout,
//! and run beside their next attempt.
//!
//! ```text
//! TREE GROUP [ENGINE]   a command starts: its mark, its process group (0 until known), and its container engine
//! TREE                  it has ended
//! ```

use std::collections::HashMap;
use std::io::{self, BufRead, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;

use rustix::fs::{OFlags, fcntl_setfl};
use rustix::process::Pid;

use super::{container, process_tree, step_outputs};
use crate::job_state::lock;

/// The hidden subcommand that runs [`reap`], the helper process that kills job commands if the node
/// dies.
pub const REAP: &str = "reap-commands";

/// The node's handle to the helper process that kills orphaned commands. The helper starts with the
/// first command.
#[derive(Default)]
pub(crate) struct Reaper(Mutex<Registry>);

#[derive(Default)]
struct Registry {
    /// The pipe message that registers each running command with the helper process, keyed by the
    /// ID that marks the command's processes.
    running: HashMap<String, String>,
    helper: Option<Helper>,
}

struct Helper(Child);

/// Keeps a command registered with the helper process that kills orphaned commands, until this is
/// dropped.
pub(super) struct Registration<'a> {
    reaper: &'a Reaper,
    tree: String,
    /// The suffix of this command's messages to the helper process that kills orphaned commands: a
    /// space and the container engine's path, or empty if no container is used.
    engine: String,
}

impl Reaper {
    /// Registers a command, so that its processes are killed if the node dies before the
    /// registration is dropped. Call this before the command starts: the node may die right after
    /// that.
    pub(super) fn register(&self, tree: String, engine: Option<&Path>) -> Registration<'_> {
        let engine = engine.map(|engine| format!(" {}", engine.display())).unwrap_or_default();
        let registration = Registration { reaper: self, tree, engine };
        registration.announce(None);
        registration
    }
}

impl Registration<'_> {
    /// Sends this command's process group to the helper process that kills orphaned commands. If
    /// `group` is `None`, the helper finds the command by the ID in its environment.
    pub(super) fn announce(&self, group: Option<Pid>) {
        let line = format!("{} {}{}\n", self.tree, Pid::as_raw(group), self.engine);
        let mut registry = lock(&self.reaper.0);
        registry.running.insert(self.tree.clone(), line.clone());
        registry.send(&line);
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let mut registry = lock(&self.reaper.0);
        registry.running.remove(&self.tree);
        registry.send(&format!("{}\n", self.tree));
    }
}

impl Registry {
    /// Sends a line to the helper process that kills orphaned commands. If the helper is missing or
    /// stuck, starts a new one and registers all running commands with it.
    fn send(&mut self, line: &str) {
        if self.helper.as_mut().is_some_and(|helper| helper.write(line).is_ok()) {
            return;
        }
        self.helper = None;
        if self.running.is_empty() {
            return;
        }
        let lines: String = self.running.values().map(String::as_str).collect();
        match Helper::start().and_then(|mut helper| helper.write(&lines).map(|()| helper)) {
            Ok(helper) => self.helper = Some(helper),
            Err(error) => tracing::warn!("commands would outlive a crash of this node: {error}"),
        }
    }
}

impl Helper {
    fn start() -> io::Result<Self> {
        let helper = Self(spawn_helper()?);
        if let Some(pipe) = &helper.0.stdin {
            fcntl_setfl(pipe, OFlags::NONBLOCK)?;
        }
        Ok(helper)
    }

    fn write(&mut self, lines: &str) -> io::Result<()> {
        self.0.stdin.as_mut().ok_or(io::ErrorKind::BrokenPipe)?.write_all(lines.as_bytes())
    }
}

impl Drop for Helper {
    fn drop(&mut self) {
        // Killed before its pipe closes, so that it spares the running commands.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn spawn_helper() -> io::Result<Child> {
    let mut command = Command::new("/proc/self/exe");
    // In its own group, so that a signal to the node's group spares it.
    command.arg0("corelane").arg(REAP).current_dir("/").process_group(0);
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()
}

/// Removes the container of an aborted attempt from a helper process of its own, since the node
/// may be about to exit.
pub(super) fn remove_container(engine: &Path, tree: &str) {
    let line = format!("{tree} 0 {}\n", engine.display());
    let started = spawn_helper().and_then(|mut helper| {
        helper.stdin.take().ok_or(io::ErrorKind::BrokenPipe)?.write_all(line.as_bytes())?;
        std::thread::Builder::new().spawn(move || helper.wait())
    });
    if let Err(error) = started {
        tracing::warn!("cannot remove a container: {error}");
    }
}

/// The main function of the helper process that kills job commands if the node dies. Returns once
/// the node has exited and its commands are killed.
pub fn reap() {
    let mut running = HashMap::new();
    for line in io::stdin().lock().lines().map_while(Result::ok) {
        let mut words = line.splitn(3, ' ');
        let tree = words.next().unwrap_or_default();
        match words.next() {
            Some(group) => {
                let group = group.parse().ok().filter(|group| *group > 1).and_then(Pid::from_raw);
                running.insert(tree.to_owned(), (group, words.next().map(PathBuf::from)))
            }
            None => running.remove(tree),
        };
    }
    running.values().filter_map(|(group, _)| *group).for_each(process_tree::kill_group);
    process_tree::kill_marked(|tree| running.contains_key(tree));
    running.keys().for_each(|tree| step_outputs::remove_left_over(None, &format!("{tree}-")));
    container::remove_all(
        running.iter().filter_map(|(tree, (_, engine))| Some((engine.as_deref()?, tree.as_str()))),
    );
}
