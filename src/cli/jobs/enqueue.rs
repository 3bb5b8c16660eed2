//! `corelane job enqueue`: hands over one task from flags, or many from a file or standard input.

use std::io::{self, Read};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use clap::Args;
use jobs::{JobRequest, MAX_TASK_REQUEST_BYTES, MAX_TASKS_PER_REQUEST, NewTask, check_tasks};

use super::client;
use super::commands::{Server, parameter};
use crate::cli::namespace::Namespace;
use crate::stdout::print_text;

/// Room in a request for the name of the job and the JSON around the tasks.
const ENVELOPE_BYTES: usize = 1 << 10;

/// Flags of `corelane job enqueue`.
#[derive(Debug, Args)]
pub(crate) struct EnqueueOptions {
    /// Name of the job.
    job: String,
    #[command(flatten)]
    task: TaskFlags,
    /// File with one task in JSON on each line; - for standard input, which is also read if it is a pipe or a
    /// file and no flag describes a task. Empty input enqueues nothing.
    #[arg(short = 'f', long, value_name = "FILE", conflicts_with = "TaskFlags")]
    file: Option<PathBuf>,
    #[command(flatten)]
    namespace: Namespace,
    #[command(flatten)]
    server: Server,
}

#[derive(Debug, Default, PartialEq, Args)]
struct TaskFlags {
    /// A repeated ID of the same job starts nothing.
    #[arg(long)]
    id: Option<String>,
    /// Body of the HTTP request, or standard input of the command.
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    body: Option<String>,
    /// Set a parameter of the job. Can be repeated.
    #[arg(long, value_name = "NAME=VALUE", value_parser = parameter)]
    param: Vec<(String, String)>,
    /// Time before the task starts, such as 30s or 2d.
    #[arg(long, value_name = "DURATION")]
    delay: Option<String>,
    /// Earliest start, such as 2027-01-01T00:00:00Z.
    #[arg(long, value_name = "INSTANT", conflicts_with = "delay")]
    at: Option<String>,
}

#[derive(Debug, thiserror::Error)]
enum InputError {
    #[error("cannot read the tasks: {0}")]
    Io(#[from] io::Error),
    #[error("expected a task on each line, as in {{\"body\": \"hello\"}}: {0}")]
    Json(#[from] serde_json::Error),
    #[error("task {number} of the input: {reason}")]
    Invalid { number: usize, reason: String },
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
    let mut input = Vec::new();
    match file {
        Some(path) if path != "-" => input = std::fs::read(path)?,
        None if flags != TaskFlags::default() || !is_input_redirected() => {
            let TaskFlags { id, body, param, delay, at } = flags;
            return Ok(vec![NewTask {
                id,
                body,
                parameters: param.into_iter().collect(),
                delay,
                at,
            }]);
        }
        _ => _ = io::stdin().read_to_end(&mut input)?,
    }
    parse(input.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&input))
}

fn is_input_redirected() -> bool {
    std::fs::metadata("/dev/stdin")
        .is_ok_and(|input| input.is_file() || input.file_type().is_fifo())
}

/// Parses a sequence of JSON objects, or one array. All are checked before the first is sent.
fn parse(input: &[u8]) -> Result<Vec<NewTask>, InputError> {
    let tasks: Vec<NewTask> = match input.trim_ascii_start().first() {
        Some(b'[') => serde_json::from_slice(input)?,
        _ => serde_json::Deserializer::from_slice(input).into_iter().collect::<Result<_, _>>()?,
    };
    let now = jiff::Timestamp::now();
    for (number, task) in (1..).zip(tasks.chunks(1)) {
        check_tasks(task, now).map_err(|error| {
            let reason = error
                .to_string()
                .trim_start_matches("tasks[0]")
                .trim_start_matches(['.', ':', ' '])
                .into();
            InputError::Invalid { number, reason }
        })?;
    }
    Ok(tasks)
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
