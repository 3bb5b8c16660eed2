//! Runs one job attempt, from its assignment to its result.

use std::sync::Arc;

use documents::schedule::{Action, CommandSpec};
use net::http_client::is_shortage;
use tokio::sync::oneshot;

use super::account::Account;
use super::command::{CommandAttempt, StartError};
use super::mask::Masker;
use super::memory_share::{self, Allowance};
use super::output::{Output, OutputFile};
use super::step_outputs::{OutputsFile, StepOutputs};
use super::volumes::create_workspace_volumes;
use super::workspaces::Workspace;
use super::{Context, descriptor_share, output_path, request, shortage};
use crate::protocol::{Assignment, AttemptResult};
use crate::state::Ending;

/// Runs an attempt until it ends, or until the sender of `stopped` is dropped. With `may_decline`,
/// the attempt is left to other workers if the disk stalls before it starts.
pub(super) fn run(
    assignment: Assignment,
    context: Arc<Context>,
    may_decline: bool,
    mut stopped: oneshot::Receiver<()>,
) -> impl Future<Output = AttemptResult> {
    // It counts as waiting before the worker polls for further ones.
    let is_request = matches!(assignment.action, Action::Http(_));
    let mut allowance = is_request.then(|| memory_share::REQUESTS.enter(&assignment)).flatten();

    async move {
        if is_request && allowance.is_none() {
            let detail = "its worker has no memory for it";
            let result = AttemptResult::new(assignment.token, Ending::Unknown, detail);
            return AttemptResult { is_declined: true, ..result };
        }

        if let Some(allowance) = &mut allowance {
            tokio::select! {
                biased;
                _ = &mut stopped => return AttemptResult::new(assignment.token, Ending::Cancelled, ""),
                () = allowance.start() => {}
            }
        }

        // Boxed, so that an attempt takes little memory while it waits.
        Box::pin(run_admitted(assignment, allowance, context, may_decline, stopped)).await
    }
}

/// Like [`run`], once a request has its `allowance`. A command has none.
async fn run_admitted(
    assignment: Assignment,
    mut allowance: Option<Allowance>,
    context: Arc<Context>,
    may_decline: bool,
    mut stopped: oneshot::Receiver<()>,
) -> AttemptResult {
    let (token, masker) = (assignment.token, Masker::new(assignment.secrets.masked()));
    let path = output_path(&context.directory, assignment.run, assignment.attempt);
    let _descriptors = tokio::select! {
        biased;
        _ = &mut stopped => return AttemptResult::new(token, Ending::Cancelled, ""),
        held = descriptor_share::take(&assignment) => held,
    };

    let is_request = matches!(assignment.action, Action::Http(_));
    let (file, workspace) = loop {
        let file_path = path.clone();
        let open_workspace = workspace_opener(&assignment, &context);
        let space = context.space.clone();
        let create_output = move || match is_request {
            true => Ok(OutputFile::deferred(&file_path, space)),
            false => OutputFile::create(&file_path, space),
        };
        let create_files = move || match create_output() {
            Ok(file) => (Ok(file), open_workspace()),
            Err(error) => (Err(error), Ok(None)),
        };

        let files = tokio::select! {
            biased;
            _ = &mut stopped => return AttemptResult::new(token, Ending::Cancelled, ""),
            files = context.disk.submit(create_files) => files,
            () = context.disk.stalled(), if may_decline => {
                tracing::warn!("the disk is stalled: a job is left to other workers");
                let result = AttemptResult::new(token, Ending::Unknown, "its worker's disk is stalled");
                return AttemptResult { is_declined: true, ..result };
            }
        };

        match files.unwrap_or_else(|error| (Err(std::io::Error::other(error)), Ok(None))) {
            (Err(error), _) if is_shortage(&error) => {
                context.client.close_idle();
                shortage::wait(&error).await;
            }
            files => break files,
        }
    };
    let mut output = match file {
        Ok(file) => Output::new(context.disk.clone(), file, context.output_limit, masker.clone()),
        Err(error) => {
            let detail = format!("{}: {error}", path.display());
            return AttemptResult::new(token, Ending::Failed, detail);
        }
    };
    let mut result = match (&assignment.action, workspace) {
        (_, Err(error)) => AttemptResult::new(token, Ending::Failed, error.to_string()),
        (Action::Command(spec), Ok(workspace)) => {
            let command = (spec, workspace.as_ref());
            run_command(&assignment, command, &context, stopped, &mut output, &masker).await
        }
        (Action::Http(spec), _) => {
            let allowance = allowance.as_mut().expect("each request has an allowance");
            request::run(&assignment, spec, &context, stopped, &mut output, allowance).await
        }
    };
    result.detail = masker.mask(&result.detail);
    (result.output_tail, result.tail_offset) = output.finish();
    let written = result.tail_offset.unwrap_or(0) + result.output_tail.len() as u64;
    context.space.count_writer(&assignment.job, written.min(context.output_limit));
    context.disk.flush().await;
    result
}

/// Returns the file operation that prepares the attempt's workspace, if it has one.
fn workspace_opener(
    assignment: &Assignment,
    context: &Arc<Context>,
) -> impl FnOnce() -> Result<Option<Workspace>, StartError> + use<> {
    let step = match (assignment.step.workspace, &assignment.action) {
        (Some(usage), Action::Command(spec)) => {
            // A slow lookup of the user must not look like a stalled disk.
            let account = spec.image.is_none().then(|| Account::find(spec.user.as_deref()));
            Some((usage, account, spec.volumes.clone(), context.clone()))
        }
        _ => None,
    };
    move || {
        let Some((usage, account, volumes, context)) = step else { return Ok(None) };
        let account = account.transpose().map_err(StartError::Account)?;
        let workspace = context.workspaces.open(usage)?;
        match account {
            None => create_workspace_volumes(&workspace, &volumes)?,
            Some(account) if account.is_own() || account.rejection().is_some() => {}
            Some(account) => workspace.give_to(account.uid)?,
        }
        Ok(Some(workspace))
    }
}

async fn run_command(
    assignment: &Assignment,
    (spec, workspace): (&CommandSpec, Option<&Workspace>),
    context: &Context,
    stopped: oneshot::Receiver<()>,
    output: &mut Output,
    masker: &Masker,
) -> AttemptResult {
    let token = assignment.token;
    let file = match OutputsFile::create(&context.directory, &context.tree(token), spec) {
        Ok(file) => file,
        Err(error) => return AttemptResult::new(token, Ending::Failed, error.to_string()),
    };
    let command = CommandAttempt { assignment, spec, context, outputs_file: &file, workspace };
    let (ending, detail) = command.run(stopped, output).await;
    match file.read(masker, &assignment.step.lists) {
        Ok(StepOutputs { values, masked }) => AttemptResult {
            outputs: values,
            masked_outputs: masked,
            ..AttemptResult::new(token, ending, detail)
        },
        // Dependent jobs must not run without the values that they expect.
        Err(error) if ending == Ending::Succeeded => {
            AttemptResult::new(token, Ending::Failed, error.to_string())
        }
        Err(_) => AttemptResult::new(token, ending, detail),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use jiff::Timestamp;

    use super::*;
    use crate::state::{FencingToken, RunId};

    fn assignment() -> Assignment {
        Assignment {
            job: "backup".into(),
            run: RunId(1),
            attempt: 1,
            token: FencingToken(1),
            scheduled: Timestamp::UNIX_EPOCH,
            date: None,
            part: None,
            action: Action::Command(CommandSpec::default()),
            timeout: None,
            needs_lease: false,
            may_resend: false,
            secrets: Default::default(),
            step: Default::default(),
            task: None,
        }
    }

    /// A context in whose directory no file can be created.
    fn context() -> Arc<Context> {
        let directory = Path::new("/dev/null").to_owned();
        Arc::new(Context { directory, ..Context::dry_run(Box::new(|_| ())) })
    }

    fn block_on<T>(future: impl Future<Output = T>) -> T {
        tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build()
            .unwrap()
            .block_on(future)
    }

    #[test]
    fn a_stalled_disk_leaves_the_attempt_to_other_workers() {
        let (context, (_stop, stopped)) = (context(), oneshot::channel());
        let _stall = context.disk.stall();
        assert!(block_on(run(assignment(), context.clone(), true, stopped)).is_declined);
    }

    #[test]
    fn an_attempt_that_waits_for_the_disk_can_be_stopped_or_goes_on() {
        for (is_stopped, expected) in [(true, Ending::Cancelled), (false, Ending::Failed)] {
            let (context, (stop, stopped)) = (context(), oneshot::channel());
            let (mut stop, mut stall) = (Some(stop), Some(context.disk.stall()));
            let intervene =
                async { drop(if is_stopped { (stop.take(), None) } else { (None, stall.take()) }) };
            let attempt = run(assignment(), context.clone(), false, stopped);
            let (result, ()) = block_on(async { tokio::join!(attempt, intervene) });
            assert_eq!((result.ending, result.is_declined), (expected, false));
        }
    }
}
