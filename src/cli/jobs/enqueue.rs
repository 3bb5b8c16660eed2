//! `corelane job enqueue`: hands over one task from flags, or many from a file or standard input.

use std::collections::HashSet;
use std::io::{self, Read};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use clap::Args;
use controlplane::api::jobs::{self as api, JobRequestError};
use controlplane::api::{CallError, Client};
use documents::schedule::QueuePolicy;
use jobs::{
    InvalidTask, JobRequest, JobResponse, JsonError, MAX_TASK_REQUEST_BYTES, MAX_TASKS_PER_REQUEST,
    NewTask,
};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::commands::{Server, parameter};
use super::tasks::one_line;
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
    Json(#[from] JsonError),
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

#[derive(Debug, thiserror::Error)]
enum SendError {
    #[error(transparent)]
    Request(#[from] JobRequestError),
    #[error(transparent)]
    Call(#[from] CallError),
    #[error("{batch}\n{single}")]
    BothForbidden { batch: CallError, single: CallError },
}

/// Sends tasks in batches, or one by one for the role `tasks`, which may not send batches.
struct Sender {
    client: Client,
    job: String,
    sends_batches: bool,
}

impl Sender {
    /// Finds a body that is too large for the job, before an earlier batch is enqueued.
    fn check_bodies(&self, tasks: &[NewTask]) -> Result<(), InputError> {
        if tasks.len() <= 1 {
            return Ok(());
        }

        // The role `enqueue` cannot read the limit, and so gets the default for a list of tasks.
        let page = api::task_page(&self.client, &self.job, None, 0, 0).ok();
        let own_limit = page.and_then(|page| page.max_body_bytes);
        let limit = own_limit.unwrap_or(QueuePolicy::DEFAULT_BODY_LIMIT);

        (1..).zip(tasks).try_for_each(|(number, task)| {
            task.check_body(limit).map_err(|reason| InputError::Invalid { number, reason })
        })
    }

    /// Sends as many of the first `tasks` as one request can have.
    fn send(&mut self, tasks: &[NewTask]) -> Result<JobResponse, SendError> {
        if !self.sends_batches {
            return Ok(self.send_one(&tasks[0])?);
        }

        let batch = tasks[..batch_len(tasks)].into();
        let request = JobRequest::Enqueue { job: self.job.clone(), tasks: batch };
        let batch = match api::request(&self.client, &request) {
            Err(JobRequestError::Call(error)) if error.is_forbidden() => error,
            result => return Ok(result?),
        };

        self.sends_batches = false;
        self.send_one(&tasks[0]).map_err(|single| match single.is_forbidden() {
            true if single.to_string() != batch.to_string() => {
                SendError::BothForbidden { batch, single }
            }
            _ => single.into(),
        })
    }

    fn send_one(&self, task: &NewTask) -> Result<JobResponse, CallError> {
        let created = api::create_task(&self.client, &self.job, task)?;

        let duplicates = Vec::from_iter(created.duplicate.then_some(created.run));
        Ok(JobResponse { runs: vec![created.run], duplicates, released: None, note: None })
    }
}

/// Enqueues the tasks, and prints their numbers in order.
pub(super) fn run(options: EnqueueOptions) -> Result<(), String> {
    let EnqueueOptions { job, task, file, namespace, server } = options;
    let job = namespace.qualify(&job)?;
    let tasks = tasks(task, file.as_deref()).map_err(|error| error.to_string())?;

    let mut sender = Sender { client: server.client()?, job, sends_batches: true };
    sender.check_bodies(&tasks).map_err(|error| error.to_string())?;

    let mut done = 0;
    let mut repeated_ids = Vec::new();
    while done < tasks.len() {
        let response = sender.send(&tasks[done..]).map_err(|error| match done {
            0 => error.to_string(),
            _ => format!(
                "{error}\nonly the first {done} of {} tasks are known to be enqueued",
                tasks.len()
            ),
        })?;
        print_text(&response.runs.iter().map(|run| format!("run {run}\n")).collect::<String>())?;

        // `duplicates` lacks the IDs that are repeated within one request.
        let mut known: HashSet<u64> = response.duplicates.into_iter().collect();
        let sent = response.runs.iter().zip(&tasks[done..]);
        let repeated = sent.filter(|(run, _)| !known.insert(**run));
        repeated_ids.extend(repeated.filter_map(|(_, task)| task.id.as_deref()));
        done += response.runs.len().max(1);
    }

    report_repeated_ids(&sender.job, &repeated_ids);
    Ok(())
}

fn report_repeated_ids(job: &str, ids: &[&str]) {
    let Some(first) = ids.first().copied().map(one_line) else { return };

    let skipped = match ids.len() {
        1 => format!("the ID '{first}' is a duplicate, so its task was not added"),
        count => {
            format!("{count} IDs such as '{first}' are duplicates, so their tasks were not added")
        }
    };
    eprintln!(
        "corelane: note: {skipped}. `corelane job tasks {job} ID` shows the earlier task, and \
         `corelane job purge {job} ID` frees its ID"
    );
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
fn parse(input: &str) -> Result<Vec<NewTask>, JsonError> {
    let bytes = input.as_bytes();
    if input.trim_start().starts_with('[') {
        let tasks = serde_json::from_str(input);
        return tasks.map_err(|error| JsonError::locate::<Vec<NewTask>>(bytes, error));
    }

    let mut stream = serde_json::Deserializer::from_str(input).into_iter();
    let tasks: Result<Vec<NewTask>, _> = stream.by_ref().collect();
    tasks.map_err(|error| JsonError::locate::<NewTask>(&bytes[stream.byte_offset()..], error))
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
