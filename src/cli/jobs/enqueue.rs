//! `corelane job enqueue`: hands over one task from flags, or many from a file or standard input.

use std::io::{self, Read};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use clap::Args;
use jobs::{InvalidTask, JobRequest, MAX_TASK_REQUEST_BYTES, MAX_TASKS_PER_REQUEST, NewTask};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::client;
use super::commands::{Server, parameter};
use crate::cli::namespace::Namespace;
use crate::stdout::print_text;

/// Room in a request for the name of the job and the JSON around the tasks.
const ENVELOPE_BYTES: usize = 1 << 10;
/// How long a pipe that is not read may take to show whether it has data.
const INPUT_WAIT: Timespec = Timespec { tv_sec: 0, tv_nsec: 250_000_000 };

/// Flags of `corelane job enqueue`.
#[derive(Debug, Args)]
pub(crate) struct EnqueueOptions {
    /// Name of the job.
    job: String,
    #[command(flatten)]
    task: TaskFlags,
    /// File with one task in JSON on each line; - for standard input. --delay, --at, --priority and --param are defaults
    /// for these tasks. If no flag describes a task, a pipe or file on standard input is read, too.
    #[arg(short = 'f', long, value_name = "FILE", conflicts_with_all = ["id", "body", "body_file"])]
    file: Option<PathBuf>,
    #[command(flatten)]
    namespace: Namespace,
    #[command(flatten)]
    server: Server,
}

#[derive(Debug, Args)]
struct TaskFlags {
    /// A repeated ID of the same job starts nothing.
    #[arg(long)]
    id: Option<String>,
    /// Body of the HTTP request, or standard input of the command.
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    body: Option<String>,
    /// File with the body; - for standard input.
    #[arg(long, value_name = "FILE", conflicts_with = "body")]
    body_file: Option<PathBuf>,
    /// Set a parameter of the job. Can be repeated.
    #[arg(long, value_name = "NAME=VALUE", value_parser = parameter)]
    param: Vec<(String, String)>,
    /// Time before the task starts, such as 30s or 2d.
    #[arg(long, value_name = "DURATION")]
    delay: Option<String>,
    /// Earliest start, such as 2027-01-01T00:00:00Z.
    #[arg(long, value_name = "INSTANT", conflicts_with = "delay")]
    at: Option<String>,
    /// From 0 to 1000. Of the due tasks of a job, those with the highest number start first.
    #[arg(long, value_name = "N")]
    priority: Option<u16>,
}

#[derive(Debug, thiserror::Error)]
enum InputError {
    #[error("cannot read the tasks: {0}")]
    Io(#[from] io::Error),
    #[error("expected a task on each line, as in {{\"body\": \"hello\"}}: {0}")]
    Json(#[from] serde_json::Error),
    #[error("cannot read the tasks: {0}")]
    Encoding(String),
    #[error(
        "standard input is empty; pass `-f -` to enqueue nothing then, or `--body ''` for one task"
    )]
    Empty,
    #[error("standard input has data; pass `-f -` to enqueue its tasks with this time")]
    Unread,
    #[error("the body is not text in UTF-8; encode it, or pass it by reference")]
    BinaryBody,
    #[error("task {number} of the input: {reason}")]
    Invalid { number: usize, reason: InvalidTask },
}

/// Enqueues the tasks, and prints their numbers in order.
pub(super) fn run(options: EnqueueOptions) -> Result<(), String> {
    let EnqueueOptions { job, task, file, namespace, server } = options;
    let job = namespace.qualify(&job)?;
    let tasks = tasks(task, file.as_deref()).map_err(|error| error.to_string())?;
    let (client, mut rest) = (server.client()?, &tasks[..]);
    while !rest.is_empty() {
        let (batch, later) = rest.split_at(batch_len(rest));
        let request = JobRequest::Enqueue { job: job.clone(), tasks: batch.into() };
        let response =
            client::request(&client, &request).map_err(|error| match tasks.len() - rest.len() {
                0 => error,
                done => format!(
                    "{error}\nonly the first {done} of {} tasks are known to be enqueued",
                    tasks.len()
                ),
            })?;
        print_text(&response.runs.iter().map(|run| format!("run {run}\n")).collect::<String>())?;
        rest = later;
    }
    Ok(())
}

fn tasks(flags: TaskFlags, file: Option<&Path>) -> Result<Vec<NewTask>, InputError> {
    let TaskFlags { id, body, body_file, param, delay, at, priority } = flags;
    let body = match body_file {
        Some(path) => Some(String::from_utf8(read(&path)?).map_err(|_| InputError::BinaryBody)?),
        None => body,
    };
    let parameters = param.into_iter().collect();
    let own = NewTask { id, body, parameters, delay, at, priority, ..NewTask::default() };
    let has_content = own.id.is_some() || own.body.is_some() || !own.parameters.is_empty();
    let has_options = own.delay.is_some() || own.at.is_some() || own.priority.is_some();
    let path = match file {
        Some(path) => path,
        None if !is_input_redirected() => return Ok(vec![own]),
        None if !has_content && !has_options => Path::new("-"),
        // The input may be that of a shell loop, or a pipe that never ends, so it stays unread.
        None => {
            match pending_input().filter(|_| own.body.is_none()) {
                Some(1..) if !has_content => return Err(InputError::Unread),
                Some(_) => eprintln!(
                    "corelane: note: standard input is not read without `-f -` or `--body-file -`"
                ),
                None => {}
            }
            return Ok(vec![own]);
        }
    };
    let mut tasks =
        parse(&documents::encoding::decode(read(path)?).map_err(InputError::Encoding)?)?;
    let now = jiff::Timestamp::now();
    for (number, task) in (1..).zip(&mut tasks) {
        add_defaults(task, &own);
        task.check(now).map_err(|reason| InputError::Invalid { number, reason })?;
    }
    if tasks.is_empty() && file.is_none() {
        return Err(InputError::Empty);
    }
    Ok(tasks)
}

/// Reads a file, or standard input for `-`.
fn read(path: &Path) -> io::Result<Vec<u8>> {
    if path != "-" {
        return std::fs::read(path);
    }
    let mut input = Vec::new();
    io::stdin().read_to_end(&mut input).map(|_| input)
}

/// The number of bytes that standard input has at present, or `None` if it has ended without any.
fn pending_input() -> Option<u64> {
    let stdin = io::stdin();
    let is_ready = poll(&mut [PollFd::new(&stdin, PollFlags::IN)], Some(&INPUT_WAIT)) == Ok(1);
    rustix::io::ioctl_fionread(&stdin).ok().filter(|bytes| *bytes > 0 || !is_ready)
}

fn is_input_redirected() -> bool {
    std::fs::metadata("/dev/stdin")
        .is_ok_and(|input| input.is_file() || input.file_type().is_fifo())
}

/// Parses a sequence of JSON objects, or one array.
fn parse(input: &str) -> serde_json::Result<Vec<NewTask>> {
    match input.trim_start().starts_with('[') {
        true => serde_json::from_str(input),
        false => serde_json::Deserializer::from_str(input).into_iter().collect(),
    }
}

fn add_defaults(task: &mut NewTask, defaults: &NewTask) {
    if task.delay.is_none() && task.at.is_none() {
        (task.delay, task.at) = (defaults.delay.clone(), defaults.at.clone());
    }
    task.priority = task.priority.or(defaults.priority);
    for (name, value) in &defaults.parameters {
        task.parameters.entry(name.clone()).or_insert_with(|| value.clone());
    }
}

/// The number of tasks that fit into one request; at least one.
fn batch_len(tasks: &[NewTask]) -> usize {
    let mut bytes = ENVELOPE_BYTES;
    let fitting = tasks.iter().take(MAX_TASKS_PER_REQUEST).take_while(|task| {
        bytes += serde_json::to_vec(task).map_or(0, |json| json.len() + 1);
        bytes <= MAX_TASK_REQUEST_BYTES
    });
    fitting.count().max(1)
}
