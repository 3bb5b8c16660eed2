//! Runs a command in a container, through the command line of Podman or Docker.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Seek, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use documents::schedule::CommandSpec;
use net::light::JOIN_VARIABLE;
use rustix::fs::{MemfdFlags, memfd_create};

use super::command::find_program;
use super::volumes::Mount;
use super::{oom_score, process_tree, reaper, step_outputs};

/// The environment variable that selects the container engine. Without it, Podman is preferred to
/// Docker.
const ENGINE_VARIABLE: &str = "CORELANE_CONTAINER_ENGINE";
/// The directory in the container that holds the `CORELANE_OUTPUT` file. The directory is mounted
/// instead of the file, so that a command can replace the file.
const OUTPUTS_PATH: &str = "/corelane-output";
/// Maximum length of a line in an environment file. Container engines reject longer ones.
const MAX_LINE_BYTES: usize = 60_000;
const REMOVE_TIMEOUT: Duration = Duration::from_secs(30);

/// The container engine of this machine.
#[must_use]
pub fn find_container_engine() -> Option<PathBuf> {
    let path = std::env::var("PATH").unwrap_or_default();
    let engine = match std::env::var(ENGINE_VARIABLE) {
        Ok(engine) => find_program(&engine, &path),
        Err(_) => find_program("podman", &path).or_else(|_| find_program("docker", &path)),
    };
    engine.ok().map(Into::into)
}

/// The standard input of a container.
pub(super) struct Input {
    pub(super) body: File,
    /// A path in a private directory for the environment variables, which otherwise reach the engine
    /// through its standard input.
    pub(super) env_file: PathBuf,
}

/// The container of one attempt. Dropping it removes the container, unless it has exited by itself.
pub(super) struct Container<'a> {
    engine: &'a Path,
    /// The marker that identifies the attempt's processes and container.
    tree: String,
    has_exited: bool,
}

impl<'a> Container<'a> {
    pub(super) fn new(engine: &'a Path, tree: String) -> Self {
        Self { engine, tree, has_exited: false }
    }

    /// Whether the engine can mount the volumes without starting the command, and on this machine.
    /// Only a local Podman can.
    pub(super) fn can_start_in_steps(&self) -> bool {
        let is_set = |name| std::env::var_os(name).is_some();
        self.engine.ends_with("podman")
            && !is_set("CONTAINER_HOST")
            && !is_set("CONTAINER_CONNECTION")
    }

    /// Builds the Podman command that mounts the volumes of the created container.
    pub(super) fn init_command(&self) -> Command {
        self.named_command(&["init"])
    }

    /// Builds the Podman command that runs the initialized container in the foreground.
    pub(super) fn start_command(&self, input: Option<File>) -> Command {
        let Some(input) = input else {
            return self.named_command(&["start", "--attach", "--sig-proxy"]);
        };
        let mut command =
            self.named_command(&["start", "--attach", "--sig-proxy", "--interactive"]);
        command.stdin(input);
        command
    }

    fn named_command(&self, arguments: &[&str]) -> Command {
        let mut command = engine_command(self.engine);
        command.args(arguments).arg(container_name(&self.tree)).stdin(Stdio::null());
        command
    }

    /// Builds the Podman or Docker command that runs the container in the foreground. With a
    /// `pid_file`, builds the Podman command that only creates it.
    ///
    /// Environment variables are passed in an in-memory file. As arguments, other users could read
    /// them, and in the engine's own environment, a variable such as `HOME` would reconfigure the
    /// engine.
    pub(super) fn command(
        &self,
        spec: &CommandSpec,
        env: impl IntoIterator<Item = (String, String)>,
        (outputs, mounts): (&Path, &[Mount]),
        pid_file: Option<&Path>,
        input: Option<Input>,
    ) -> io::Result<Command> {
        let mut command = engine_command(self.engine);
        match pid_file {
            Some(path) => command.args(["create", "--pidfile"]).arg(path),
            None => command.arg("run"),
        };
        let mut file = match &input {
            Some(input) => File::create_new(&input.env_file)?,
            None => File::from(memfd_create("corelane-env", MemfdFlags::CLOEXEC)?),
        };
        for (name, value) in env {
            let fits_file = !value.contains(['\n', '\r']) && value.len() < MAX_LINE_BYTES;
            if fits_file && !name.contains(|c: char| c.is_whitespace() || c == '#') {
                writeln!(file, "{name}={value}")?;
            } else if is_ignored_by_engine(&name) {
                // A name alone takes its value from the engine's environment.
                writeln!(file, "{name}")?;
                command.env(name, value);
            } else {
                return Err(io::Error::other(format!(
                    "the variable '{}' cannot be passed to a container with this value; rename it, \
                     or remove its line breaks",
                    name.escape_debug()
                )));
            }
        }
        writeln!(file, "{}={OUTPUTS_PATH}/{}", step_outputs::VARIABLE, step_outputs::FILE_NAME)?;
        file.rewind()?;
        command.arg("--rm");
        match input {
            Some(Input { body, env_file }) => {
                command.args(["--interactive", "--env-file"]).arg(env_file).stdin(body)
            }
            None => command.arg("--env-file=/dev/stdin").stdin(file),
        };
        command.args(run_arguments(spec, &self.tree, outputs, mounts));
        Ok(command)
    }

    /// Marks the container as exited and already removed by the container engine, so that dropping
    /// it does not remove it again.
    pub(super) fn exited(mut self) {
        self.has_exited = true;
    }

    /// Kills and removes the container, and waits until it is gone.
    pub(super) async fn remove(mut self) {
        self.has_exited = true;
        let (engine, tree) = (self.engine.to_owned(), self.tree.clone());
        let removal = tokio::task::spawn_blocking(move || remove_all([(&*engine, &*tree)]));
        let _ = tokio::time::timeout(REMOVE_TIMEOUT, removal).await;
    }
}

impl Drop for Container<'_> {
    fn drop(&mut self) {
        if !self.has_exited {
            reaper::remove_container(self.engine, &self.tree);
        }
    }
}

/// Kills and removes containers whose `run` commands have ended, and blocks until they are gone.
/// Each is given by its engine and by the ID that marks its attempt.
pub(super) fn remove_all<'a>(containers: impl IntoIterator<Item = (&'a Path, &'a str)>) {
    let (mut names, mut removals) = (Vec::new(), Vec::new());
    for (engine, tree) in containers {
        let (mut command, name) = (engine_command(engine), container_name(tree));
        command.args(["rm", "--force", &name]).process_group(0);
        match command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn() {
            Ok(child) => removals.push(child),
            Err(error) => tracing::warn!("cannot remove a container: {error}"),
        }
        names.push(name);
    }
    removals.into_iter().for_each(|mut child| _ = child.wait());
    kill_monitors(&names);
}

/// Kills Podman's monitor processes of these containers, with their children. If `podman run` is
/// killed while the runtime creates the container, Podman has no record of them, and they would
/// wait for the container's start forever.
fn kill_monitors(names: &[String]) {
    process_tree::kill_by_command_line(|words| {
        words.first().is_some_and(|program| Path::new(program).ends_with("conmon"))
            && names.iter().any(|name| words.contains(&name.as_str()))
    });
}

/// Builds a command for the container engine. It keeps the worker's environment, which holds the
/// engine's settings.
fn engine_command(engine: &Path) -> Command {
    let mut command = Command::new(engine);
    command.env_remove(JOIN_VARIABLE).env_remove("NOTIFY_SOCKET");
    command
}

/// Whether an environment variable can be set for the Podman or Docker process itself without
/// changing that program's behaviour.
fn is_ignored_by_engine(name: &str) -> bool {
    const PREFIXES: [&str; 16] = [
        "_",
        "BASH",
        "BUILDAH",
        "CONMON",
        "CONTAINER",
        "DBUS_",
        "DOCKER",
        "GCONV_",
        "GLIBC_",
        "LD_",
        "PODMAN",
        "REGISTR",
        "SSH_",
        "SSL_CERT_",
        "STORAGE_",
        "XDG_",
    ];
    const NAMES: [&str; 6] = ["ENV", "GODEBUG", "HOME", "LOCPATH", "PATH", "TMPDIR"];
    let upper = name.to_ascii_uppercase();
    name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
        && std::env::var_os(name).is_none()
        && !NAMES.contains(&upper.as_str())
        && !upper.ends_with("_PROXY")
        && !PREFIXES.iter().any(|prefix| upper.starts_with(prefix))
}

fn container_name(tree: &str) -> String {
    format!("corelane-{tree}")
}

fn run_arguments(
    spec: &CommandSpec,
    tree: &str,
    outputs: &Path,
    mounts: &[Mount],
) -> Vec<OsString> {
    let limits = spec.limits;
    // The engine's log would store the output unmasked.
    let fixed = ["--stop-timeout=0", "--log-driver=none"];
    let options = [
        ("oom-score-adj", Some(oom_score::KILL_FIRST.into())),
        ("name", Some(container_name(tree))),
        ("volume", Some(format!("{}:{OUTPUTS_PATH}:z", outputs.display()))),
        ("workdir", spec.directory.clone()),
        ("user", spec.user.clone()),
        ("cpus", limits.cpu.map(|cpu| format!("{}.{:03}", cpu / 1_000, cpu % 1_000))),
        ("memory", limits.memory.map(|bytes| bytes.to_string())),
        ("memory-swap", limits.memory.map(|bytes| bytes.to_string())),
        ("pids-limit", limits.processes.map(|count| count.to_string())),
        ("entrypoint", spec.argv.first().cloned()),
    ];
    let options = options.into_iter().filter_map(|(name, it)| Some(format!("--{name}={}", it?)));
    let options = options.chain(mounts.iter().map(|mount| format!("--volume={}", mount.option())));
    let operands = spec.image.iter().chain(spec.argv.iter().skip(1)).chain(&spec.args);
    let words = fixed.into_iter().map(str::to_owned).chain(options).chain(operands.cloned());
    words.map(Into::into).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use documents::schedule::Limits;

    fn line(spec: &CommandSpec) -> String {
        let words = run_arguments(spec, "a-7", Path::new("/dev/shm/out"), &[]).join(" ".as_ref());
        let line = words.into_string().unwrap();
        line.split_once(":/corelane-output:z ").unwrap().1.to_owned()
    }

    #[test]
    fn values_with_line_breaks_do_not_configure_the_engine() {
        let mut container = Container::new(Path::new("podman"), String::new());
        container.has_exited = true;
        let accepts = |name: &str, value: &str| {
            let env = [(name.into(), value.into())];
            container
                .command(&CommandSpec::default(), env, (Path::new(""), &[]), None, None)
                .is_ok()
        };
        assert!(accepts("TLS_KEY", "a\nb") && accepts("LD_PRELOAD", "a"));
        for name in ["LD_PRELOAD", "https_proxy", "DOCKER_HOST", "HOME", "A*"] {
            assert!(!accepts(name, "a\n"), "{name}");
        }
    }

    #[test]
    fn argv_replaces_the_entrypoint_and_limits_become_options() {
        let mut spec = CommandSpec {
            image: Some("report:1".into()),
            args: vec!["--all".into()],
            ..CommandSpec::default()
        };
        assert_eq!(line(&spec), "report:1 --all");
        spec.argv = vec!["sh".into(), "-e".into()];
        (spec.user, spec.directory) = (Some("1000".into()), Some("/srv".into()));
        spec.limits = Limits { cpu: Some(1_050), memory: Some(1 << 30), processes: Some(9) };
        assert_eq!(
            line(&spec),
            "--workdir=/srv --user=1000 --cpus=1.050 --memory=1073741824 --memory-swap=1073741824 \
             --pids-limit=9 --entrypoint=sh report:1 -e --all"
        );
    }

    #[test]
    fn the_monitor_of_a_half_created_container_is_killed_with_its_children() {
        let name = container_name(&format!("{:x}-7", net::runtime::random()));
        let start = |name: &str, script: &str| {
            let mut command = Command::new("sh");
            command.arg0("/usr/bin/conmon").args(["-c", script, name]);
            let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
            io::Read::read_exact(child.stdout.as_mut().unwrap(), &mut [0]).unwrap();
            child
        };
        let monitor = start(&name, "(sleep 100; echo survived) & echo; wait");
        let other = start(&format!("{name}0"), "echo; read line; echo survived");
        kill_monitors(&[name]);
        let rest = [monitor, other].map(|child| child.wait_with_output().unwrap().stdout);
        assert_eq!(rest, [&b""[..], b"survived\n"]);
    }
}
