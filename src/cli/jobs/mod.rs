//! `corelane job` and its subcommands.

pub(crate) mod backfill;
mod client;
pub(crate) mod commands;
pub(crate) mod enqueue;
mod error;
mod follow;
mod import;
mod next;
mod pages;
mod pipelines;
mod release;
mod streams;
pub(crate) mod tasks;
pub(crate) mod workers;

use std::process::ExitCode;

use documents::schedule::Variables;
use jobs::{JobRequest, TaskAction};

use crate::cli::args::JobCommand;
use crate::cli::client::Server;
use crate::cli::namespace::OtherNamespace;

/// A failure of `corelane job`, with its exit status.
struct Failure {
    message: String,
    status: u8,
}

impl Failure {
    /// Creates the failure for a run whose result is unknown. Exits with 125, as `docker run` and
    /// `timeout` do for their own failures.
    fn without_result(cause: impl std::fmt::Display) -> Self {
        Self { message: cause.to_string(), status: 125 }
    }

    /// Combines failures. A failed run takes precedence over an unknown result.
    fn all(failures: Vec<Self>) -> Result<(), Self> {
        let Some(status) = failures.iter().map(|failure| failure.status).min() else {
            return Ok(());
        };
        let messages: Vec<_> = failures.into_iter().map(|failure| failure.message).collect();
        Err(Self { message: messages.join("\n"), status })
    }
}

/// An ordinary error, with exit status 1.
impl From<String> for Failure {
    fn from(message: String) -> Self {
        Self { message, status: 1 }
    }
}

impl From<OtherNamespace> for Failure {
    fn from(error: OtherNamespace) -> Self {
        error.to_string().into()
    }
}

/// Runs a subcommand of `corelane job`.
pub(crate) fn run(command: JobCommand) -> ExitCode {
    match dispatch(command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            streams::report(&failure.message);
            failure.status.into()
        }
    }
}

fn dispatch(command: JobCommand) -> Result<(), Failure> {
    match command {
        JobCommand::Next(options) => next::next(&options),
        JobCommand::Ls { job, namespace, show } => commands::list(job.as_deref(), &namespace, show),
        JobCommand::Runs { job, pipeline, namespace, show } => {
            commands::runs(job.as_deref(), pipeline, &namespace, show)
        }
        JobCommand::Run { job, again, param, queue, wait, pipeline, namespace, server } => {
            let job = namespace.qualify_some(job.as_deref())?;
            let again = again.map(|run| namespace.qualify_unless_run(&run)).transpose()?;
            let request = run_request(job, again, param.into_iter().collect(), queue, &server);
            let request = request.map(|request| match request {
                JobRequest::Again(run) if pipeline => JobRequest::RepeatPipeline(run),
                request => request,
            });
            return match wait {
                true => follow::run_to_end(
                    &request.map_err(Failure::without_result)?,
                    pipeline,
                    &server,
                ),
                false => Ok(commands::request(&request?, &server)?),
            };
        }
        JobCommand::Wait { run, server } => {
            return pipelines::wait(run, &server.client().map_err(Failure::without_result)?);
        }
        JobCommand::Enqueue(options) => enqueue::run(options),
        JobCommand::Tasks(options) => {
            return Ok(tasks::show(&options, &options.show.server.client()?)?);
        }
        JobCommand::Retry { job, id: Some(id), namespace, server } => {
            let job = namespace.qualify(&job)?;
            return Ok(tasks::change(&server.client()?, &job, &id, TaskAction::Retry)?);
        }
        JobCommand::Purge { job, id: Some(id), namespace, server } => {
            let job = namespace.qualify(&job)?;
            return Ok(tasks::change(&server.client()?, &job, &id, TaskAction::Delete)?);
        }
        JobCommand::Retry { job, id: None, namespace, server } => {
            commands::request(&JobRequest::RetryTasks(namespace.qualify(&job)?), &server)
        }
        JobCommand::Purge { job, id: None, namespace, server } => {
            commands::request(&JobRequest::PurgeTasks(namespace.qualify(&job)?), &server)
        }
        JobCommand::Forget { job, namespace, server } => {
            commands::request(&JobRequest::Forget(namespace.qualify(&job)?), &server)
        }
        JobCommand::Logs { what, follow, attempt, namespace, server } => {
            follow::logs(&namespace.qualify_unless_run(&what)?, attempt, follow, &server)
        }
        JobCommand::Import { files, users, tz } => import::import(&files, users, tz),
        JobCommand::Pause { job, namespace, server } => {
            commands::request(&JobRequest::Pause(namespace.qualify(&job)?), &server)
        }
        JobCommand::Resume { job, namespace, server } => {
            commands::request(&JobRequest::Resume(namespace.qualify(&job)?), &server)
        }
        JobCommand::Release { job, tasks, dry_run, namespace, server } => {
            let job = namespace.qualify_some(job.as_deref())?;
            let namespace = namespace.into_name();
            return release::run(&jobs::ReleaseRequest { job, namespace, tasks, dry_run }, &server);
        }
        JobCommand::Workers(show) => commands::workers(show),
        JobCommand::Pools { namespace, show } => commands::pools(&namespace, show),
        JobCommand::Cordon(target) => target.request(JobRequest::Cordon),
        JobCommand::Drain(target) => target.request(JobRequest::Drain),
        JobCommand::Uncordon(target) | JobCommand::Undrain(target) => {
            target.request(JobRequest::Undrain)
        }
        JobCommand::Cancel { run, all: true, namespace, server, .. } => {
            commands::request(&JobRequest::CancelAll(namespace.qualify(&run)?), &server)
        }
        JobCommand::Cancel { run, all: false, pipeline, namespace, server } => {
            let run =
                commands::active_run(&namespace.qualify_unless_run(&run)?, pipeline, &server)?;
            let request = if pipeline { JobRequest::CancelPipeline } else { JobRequest::Cancel };
            commands::request(&request(run), &server)
        }
        JobCommand::Backfill(options) => return backfill::run(options),
        JobCommand::Dismiss { what, namespace, server } => {
            let what = namespace.qualify_unless_run(&what)?;
            let request = what.parse().map_or(JobRequest::DismissAll(what), JobRequest::Dismiss);
            commands::request(&request, &server)
        }
    }
    .map_err(Failure::from)
}

/// Builds the admin API request for `corelane job run`.
fn run_request(
    job: Option<String>,
    again: Option<String>,
    parameters: Variables,
    queue: bool,
    server: &Server,
) -> Result<JobRequest, String> {
    if let Some(run) = again {
        return commands::failed_run(&run, server).map(JobRequest::Again);
    }
    let job = job.ok_or("expected a job")?;
    Ok(match (queue, parameters.is_empty()) {
        (true, _) => JobRequest::Queue { job, parameters },
        // Earlier releases know only `Run`.
        (false, true) => JobRequest::Run(job),
        (false, false) => JobRequest::Start { job, parameters },
    })
}
