//! Runs one job attempt, from its assignment to its result.

use std::sync::Arc;

use documents::schedule::{Action, CommandSpec};
use tokio::sync::oneshot;

use super::command::CommandAttempt;
use super::mask::Masker;
use super::output::{Output, OutputFile};
use super::step_outputs::{OutputsFile, StepOutputs};
use super::{Context, output_path, request};
use crate::protocol::{Assignment, AttemptResult};
use crate::state::Ending;

/// Runs an attempt until it ends, or until the sender of `stopped` is dropped. With `may_decline`,
/// the attempt is left to other workers if the disk stalls before it starts.
pub(super) async fn run(
    assignment: Assignment,
    context: Arc<Context>,
    may_decline: bool,
    mut stopped: oneshot::Receiver<()>,
) -> AttemptResult {
    let (token, masker) = (assignment.token, Masker::new(assignment.secrets.masked()));
    let path = output_path(&context.directory, assignment.run, assignment.attempt);
    let file_path = path.clone();
    let file = tokio::select! {
        biased;
        _ = &mut stopped => return AttemptResult::new(token, Ending::Cancelled, ""),
        file = context.disk.submit(move || OutputFile::create(&file_path)) => file,
        () = context.disk.stalled(), if may_decline => {
            tracing::warn!("the disk is stalled: a job is left to other workers");
            let result = AttemptResult::new(token, Ending::Unknown, "its worker's disk is stalled");
            return AttemptResult { is_declined: true, ..result };
        }
    };
    let mut output = match file.map_err(std::io::Error::other).flatten() {
        Ok(file) => Output::new(context.disk.clone(), file, context.output_limit, masker.clone()),
        Err(error) => {
            let detail = format!("{}: {error}", path.display());
            return AttemptResult::new(token, Ending::Failed, detail);
        }
    };
    let mut result = match &assignment.action {
        Action::Command(spec) => {
            run_command(&assignment, spec, &context, stopped, &mut output, &masker).await
        }
        Action::Http(spec) => request::run(&assignment, spec, &context, stopped, &mut output).await,
    };
    result.detail = masker.mask(&result.detail);
    (result.output_tail, result.tail_offset) = output.finish();
    context.disk.flush().await;
    result
}

async fn run_command(
    assignment: &Assignment,
    spec: &CommandSpec,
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
    let command = CommandAttempt { assignment, spec, context, outputs_file: &file };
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
