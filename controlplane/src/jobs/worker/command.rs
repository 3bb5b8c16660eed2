//! A try that is a program.
//!
//! Owns its start, its environment and its end: of the whole process tree where it was cancelled or
//! took too long.

use std::os::fd::OwnedFd;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, PidfdFlags, pidfd_open};
use tokio::io::AsyncReadExt;
use tokio::io::unix::AsyncFd;
use tokio::net::unix::pipe::Receiver;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::account::Account;
use super::control_group::{self, ControlGroup};
use super::launcher::LAUNCH;
use super::output::Output;
use super::step_outputs::{self, OutputsFile};
use super::{Context, process_tree};
use crate::jobs::protocol::Assignment;
use crate::jobs::state::Ending;
use crate::schedule::{CommandSpec, Limits};

/// Between asking a command to end and ending it.
const GRACE: Duration = Duration::from_secs(10);
/// How long output may still come once the command has ended.
const LAST_WORDS: Duration = Duration::from_secs(1);
/// How often it is looked at where the system does not tell of its end.
const LOOK: Duration = Duration::from_millis(20);
/// As login gives it.
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Runs it to its end within its limits; how that was, and what there is to say.
pub(super) async fn run(
    assignment: &Assignment,
    command: &CommandSpec,
    context: &Context,
    stopped: oneshot::Receiver<()>,
    output: &mut Output,
    outputs_file: &OutputsFile,
) -> (Ending, String) {
    let name = control_group::name_of(&context.tree(assignment.token));
    let limited = command.limits != Limits::default();
    let group = limited.then(|| ControlGroup::create(&name, &command.limits));
    if let Some(Err(why)) = &group {
        output.write(format!("[corelane: without limits: {why}]\n").as_bytes());
    }
    let group = group.and_then(Result::ok);
    let enter = group.as_ref().map_or(&[][..], |group| &group.folders);
    let (mut child, pipe) = match start(assignment, command, context, enter, outputs_file) {
        Ok(started) => started,
        Err(why) => return (Ending::Failed, why),
    };
    let _registration =
        context.reaper.register(context.tree(assignment.token), Pid::from_child(&child));
    let mut kill = KillOnAbort(Some(Pid::from_child(&child)));
    let (ending, mut detail) = attend(&mut child, pipe, assignment, context, stopped, output).await;
    kill.0 = None;
    if ending == Ending::Failed && group.is_some_and(|group| group.was_out_of_memory()) {
        detail += ", since it had no memory left (limits)";
    }
    (ending, detail)
}

/// Kills and reaps the process group of a command whose task is aborted. Its processes may have dropped their mark.
struct KillOnAbort(Option<Pid>);

impl Drop for KillOnAbort {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            process_tree::kill_group(group);
            // Without a thread the processes stay zombies, which is harmless.
            let _ = std::thread::Builder::new().spawn(move || process_tree::wait_for_group(group));
        }
    }
}

/// Reads what a command writes, until it ends or has to.
async fn attend(
    child: &mut Child,
    mut pipe: Receiver,
    assignment: &Assignment,
    context: &Context,
    mut stopped: oneshot::Receiver<()>,
    output: &mut Output,
) -> (Ending, String) {
    let group = Pid::from_child(child);
    let tree = context.tree(assignment.token);
    let end_tree = || {
        process_tree::kill_group(group);
        process_tree::kill_marked(|value| value == tree);
    };
    let told = watch(group);
    let limit = assignment.timeout.unwrap_or(Duration::MAX);
    let mut deadline = std::pin::pin!(sleep(limit));
    let (mut buffer, mut is_open, mut early) = (vec![0; 16 << 10], true, None);
    let status = loop {
        tokio::select! {
            read = pipe.read(&mut buffer), if is_open => match read {
                Ok(length @ 1..) => output.write(&buffer[..length]),
                _ => is_open = false,
            },
            status = ended(child, told.as_ref()) => break status,
            () = &mut deadline => match early {
                None => {
                    early = Some((Ending::TimedOut, format!("longer than {limit:?}")));
                    process_tree::ask_to_end(group);
                    deadline.set(sleep(GRACE));
                }
                Some(_) => {
                    end_tree();
                    deadline.set(sleep(GRACE));
                }
            },
            _ = &mut stopped, if early.is_none() => {
                early = Some((Ending::Cancelled, String::new()));
                process_tree::ask_to_end(group);
                deadline.set(sleep(GRACE));
            }
        }
    };
    if early.is_some() {
        // A shell ends at once, and what it has started may still be putting things in order.
        let others = async {
            while process_tree::is_left(group) {
                sleep(LOOK).await;
            }
        };
        let reading = async {
            read_rest(&mut pipe, output).await;
            std::future::pending().await
        };
        tokio::select! {
            () = others => {}
            () = &mut deadline => {}
            () = reading => {}
        }
        end_tree();
    } else {
        process_tree::kill_group(group);
    }
    // Who has left the group may hold it open for ever.
    let _ = timeout(LAST_WORDS, read_rest(&mut pipe, output)).await;
    process_tree::reap(group);
    early.unwrap_or_else(|| match status {
        Ok(status) if status.success() => (Ending::Succeeded, String::new()),
        Ok(status) => (Ending::Failed, described(status)),
        Err(error) => (Ending::Failed, format!("nobody knows how it ended: {error}")),
    })
}

async fn read_rest(pipe: &mut Receiver, output: &mut Output) {
    let mut buffer = vec![0; 16 << 10];
    while let Ok(length @ 1..) = pipe.read(&mut buffer).await {
        output.write(&buffer[..length]);
    }
}

fn described(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit status {code}"),
        (None, Some(signal)) => format!("ended by signal {signal}"),
        (None, None) => status.to_string(),
    }
}

/// What becomes readable when a process ends, if the system has that.
#[expect(
    deprecated,
    reason = "its successor is unsafe for descriptors that change; this one is owned"
)]
fn watch(process: Pid) -> Option<AsyncFd<OwnedFd>> {
    AsyncFd::new(pidfd_open(process, PidfdFlags::NONBLOCK).ok()?).ok()
}

/// Waits for the end. It may be asked and left again at any time.
async fn ended(child: &mut Child, told: Option<&AsyncFd<OwnedFd>>) -> std::io::Result<ExitStatus> {
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(status);
        }
        match told {
            None => sleep(LOOK).await,
            Some(told) => {
                let mut ready = told.readable().await?;
                if let Some(status) = child.try_wait()? {
                    return Ok(status);
                }
                ready.clear_ready();
            }
        }
    }
}

fn start(
    assignment: &Assignment,
    spec: &CommandSpec,
    context: &Context,
    enter: &[PathBuf],
    outputs_file: &OutputsFile,
) -> Result<(Child, Receiver), String> {
    let account = Account::find(spec.user.as_deref())?;
    if let Some(why) = account.refusal() {
        return Err(why);
    }
    if !account.is_own() {
        outputs_file.give_to(account.uid).map_err(|error| error.to_string())?;
    }
    let path = spec.env.iter().find(|(name, _)| name == "PATH").map(|(_, path)| path.clone());
    let path = path.or_else(|| std::env::var("PATH").ok()).unwrap_or_else(|| PATH.into());
    let (program, arguments) = spec.argv.split_first().ok_or("there is no program")?;
    let program = find(program, &path)?;
    // With a path, and without another user, the standard library forks no copy of this process,
    // whose memory may be large.
    let mut command = if account.is_own() && enter.is_empty() {
        Command::new(program)
    } else {
        prepared(&account, enter, &program)
    };
    let home = if Path::new(&account.home).is_dir() { account.home.as_str() } else { "/" };
    let directory = spec.directory.as_deref().unwrap_or(home);
    if !Path::new(directory).is_dir() {
        return Err(format!("there is no directory {directory}"));
    }
    let (ours, theirs) = std::io::pipe().map_err(|error| error.to_string())?;
    let second = theirs.try_clone().map_err(|error| error.to_string())?;
    command
        .args(arguments)
        .env_clear()
        .envs([("PATH", path.as_str()), ("HOME", &account.home), ("SHELL", &account.shell)])
        .envs([("USER", &account.name), ("LOGNAME", &account.name)])
        .envs(assignment.secrets.env.iter().map(|(name, value)| (name, value)))
        .envs(spec.env.iter().chain(&assignment.env).map(|(name, value)| (name, value)))
        .env(step_outputs::VARIABLE, outputs_file.path())
        .env("CORELANE_JOB", &*assignment.job)
        .env("CORELANE_RUN", assignment.run.0.to_string())
        .env("CORELANE_ATTEMPT", assignment.attempt.to_string())
        .env("CORELANE_SCHEDULED", assignment.scheduled.to_string())
        .env("CORELANE_FENCING_TOKEN", assignment.token.0.to_string())
        .envs(assignment.part.iter().map(|part| ("CORELANE_ITEM", part.item.as_str())))
        .env(process_tree::VARIABLE, context.tree(assignment.token))
        .current_dir(directory)
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(theirs)
        .stderr(second);
    let started = command.spawn();
    drop(command); // with its ends of the pipe
    let child = started.map_err(|error| format!("{} cannot be started: {error}", spec.argv[0]))?;
    match Receiver::from_owned_fd(ours.into()) {
        Ok(pipe) => Ok((child, pipe)),
        Err(error) => {
            process_tree::kill_group(Pid::from_child(&child));
            Err(format!("its output cannot be read: {error}"))
        }
    }
}

/// The program, by way of this one: see `launcher`.
fn prepared(account: &Account, enter: &[PathBuf], program: &str) -> Command {
    let mut command = Command::new("/proc/self/exe");
    command.arg(LAUNCH);
    for folder in enter {
        command.arg("--enter").arg(folder);
    }
    if !account.is_own() {
        let groups: Vec<_> = account.groups().iter().map(u32::to_string).collect();
        command.args(["--user", &account.uid.to_string(), "--groups", &groups.join(",")]);
    }
    command.arg("--").arg(program);
    command
}

/// Where a program is.
fn find(program: &str, path: &str) -> Result<String, String> {
    if program.contains('/') {
        return Ok(program.to_owned());
    }
    let places = path.split(':').filter(|place| place.starts_with('/'));
    let mut files = places.map(|place| format!("{place}/{program}"));
    let is_program = |file: &String| {
        use std::os::unix::fs::PermissionsExt;
        let about = std::fs::metadata(file);
        about.is_ok_and(|about| about.is_file() && about.permissions().mode() & 0o111 != 0)
    };
    files.find(is_program).ok_or_else(|| format!("there is no program '{program}' in {path}"))
}
