//! Runs one job attempt, from its assignment to its result.

use std::sync::Arc;

use documents::schedule::{Action, CommandSpec};
use tokio::sync::oneshot;

use super::command::CommandAttempt;
use super::mask::Masker;
use super::output::Output;
use super::step_outputs::{OutputsFile, StepOutputs};
use super::{Context, output_path, request};
use crate::protocol::{Assignment, AttemptResult};
use crate::state::Ending;

/// Runs an attempt until it ends, or until the sender of `stopped` is dropped.
pub(super) async fn run(
    assignment: Assignment,
    context: Arc<Context>,
    stopped: oneshot::Receiver<()>,
) -> AttemptResult {
    let (token, masker) = (assignment.token, Masker::new(assignment.secrets.masked()));
    let path = output_path(&context.directory, assignment.run, assignment.attempt);
    let mut output = match Output::create(&path, context.output_limit, masker.clone()) {
        Ok(output) => output,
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
