//! Child processes that are killed on drop, and containers of pod templates run as such processes.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::LIMIT;
use crate::http_node::Folder;
use crate::{eventually, node};

/// Lines of a process's output that a failing test shows.
const SHOWN_LINES: usize = 12;

/// A child process. It is killed on drop.
pub struct Process {
    child: Child,
    dir: Folder,
    name: String,
}

impl Process {
    /// Starts a command in an empty directory, with only `PATH`, `HOME` and the variables set on
    /// `command`.
    pub fn start(command: &Command) -> Self {
        let dir = Folder::new();
        let output = File::create(dir.path("output")).expect("a file");
        let mut clean = Command::new(command.get_program());
        clean.args(command.get_args()).current_dir(&dir.0).env_clear();
        clean.env("PATH", std::env::var_os("PATH").expect("PATH")).env("HOME", &dir.0);
        clean.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
        clean.stdin(Stdio::null()).stdout(output.try_clone().expect("a copy")).stderr(output);
        Self { child: clean.spawn().expect("start a process"), dir, name: format!("{command:?}") }
    }

    /// Standard output and error so far.
    pub fn output(&self) -> String {
        fs::read_to_string(self.dir.path("output")).unwrap_or_default()
    }

    pub(super) fn has_ended(&mut self) -> bool {
        self.child.try_wait().expect("wait").is_some()
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Resident memory without the program's code.
    pub fn anonymous_bytes(&self) -> u64 {
        node::status_bytes(self.pid(), "RssAnon:")
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).expect("signal the process");
    }

    /// Waits until a line of the output is `ready`.
    #[track_caller]
    #[must_use]
    pub fn started(mut self) -> Self {
        eventually("the process has started", LIMIT, || {
            assert!(self.child.try_wait().expect("wait").is_none(), "the process has ended");
            self.output().lines().any(|line| line == "ready")
        });
        self
    }

    #[track_caller]
    pub fn wait(&mut self) -> ExitStatus {
        eventually("the process ends", LIMIT, || self.child.try_wait().expect("wait").is_some());
        self.child.wait().expect("its status")
    }

    /// Sends SIGTERM, and expects a clean exit.
    #[track_caller]
    pub fn terminate(mut self) {
        self.signal(Signal::TERM);
        assert!(self.wait().success());
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            let output = self.output();
            let skipped = output.lines().count().saturating_sub(SHOWN_LINES);
            let last: Vec<_> = output.lines().skip(skipped).collect();
            eprintln!("--- {}\n{}", self.name, last.join("\n"));
        }
    }
}

/// The command, environment and user of a container.
pub struct Container {
    pub args: Vec<String>,
    pub env: Vec<(String, String)>,
    user: u64,
    capabilities: Vec<String>,
    sysctls: Vec<(String, String)>,
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> String {
    value.as_str().expect("a string").into()
}

fn pairs(list: &Value) -> Vec<(String, String)> {
    items(list).map(|it| (text(&it["name"]), text(&it["value"]))).collect()
}

impl Container {
    /// Reads the container called `name` from a pod's `spec`.
    #[track_caller]
    pub fn of(pod: &Value, name: &str) -> Self {
        let mut all = items(&pod["containers"]).chain(items(&pod["initContainers"]));
        let container =
            all.find(|it| it["name"] == name).unwrap_or_else(|| panic!("no {name} in {pod}"));
        let context = &container["securityContext"];
        assert_eq!(container["command"], serde_json::json!(["corelane"]));
        assert_eq!(context["capabilities"]["drop"][0], "ALL");
        let user = context["runAsUser"].as_u64().or(pod["securityContext"]["runAsUser"].as_u64());
        Self {
            args: items(&container["args"]).map(text).collect(),
            env: pairs(&container["env"]),
            user: user.expect("runAsUser"),
            capabilities: items(&context["capabilities"]["add"]).map(text).collect(),
            sysctls: pairs(&pod["securityContext"]["sysctls"]),
        }
    }

    /// Runs the container in the current thread's network namespace, with its user and
    /// capabilities. `program` comes from [`public_binary`].
    pub(super) fn run(&self, program: &Path) -> Process {
        crate::needs_root();
        for (name, value) in &self.sysctls {
            assert!(name.starts_with("net."), "{name} is not confined to the network namespace");
            fs::write(format!("/proc/sys/{}", name.replace('.', "/")), value)
                .expect("set a sysctl");
        }
        let added: String =
            self.capabilities.iter().map(|it| format!(",+{}", it.to_lowercase())).collect();
        let mut command = Command::new("setpriv");
        command.args([format!("--reuid={}", self.user), format!("--regid={}", self.user)]);
        command.args(["--clear-groups", "--no-new-privs", &format!("--bounding-set=-all{added}")]);
        Process::start(command.arg(program).args(&self.args).envs(self.env.iter().cloned()))
    }
}

/// A copy of the binary that every user may run.
pub(super) fn public_binary(dir: &Folder) -> PathBuf {
    node::public_copy(&dir.0).expect("copy the binary")
}
