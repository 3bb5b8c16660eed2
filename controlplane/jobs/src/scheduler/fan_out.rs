//! `withItemsFrom`, which fans a step out over a list from an earlier step, and the inputs file
//! with which a later step collects the outputs of all items.

use std::borrow::Cow;
use std::sync::Arc;

use documents::schedule::pipeline::{ListError, append_items};
use documents::schedule::{Action, JobName, JobSpec, Variables};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::Scheduler;
use super::model::Model;
use super::pipeline_run::PipelineRun;
use super::status::state_name;
use super::workspaces::WorkspaceUse;
use crate::protocol::{MAX_LISTS_BYTES, MAX_OUTPUTS_BYTES};
use crate::state::{Cause, Change, Ending, Run, RunId};
use crate::worker::INPUTS_VARIABLE;

/// Maximum size of the file in `CORELANE_INPUTS`.
const MAX_INPUTS_BYTES: usize = 8 << 20;

/// The data that a command gets as a step of a dependency graph: its dependencies' outputs, the
/// output keys that later steps fan out over, and the shared workspace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StepContext {
    /// The content of the file in `CORELANE_INPUTS`, for a job with dependencies.
    pub inputs: Option<Arc<str>>,
    /// The keys in `CORELANE_OUTPUT` whose values are lists that later steps fan out over with
    /// `withItemsFrom`. These values may be large.
    pub lists: Vec<String>,
    /// The workspace directory that the attempt shares with the other steps of its dependency
    /// graph's run.
    pub workspace: Option<WorkspaceUse>,
    /// Whether the attempt repeats a `waitFor` check (a probe that is rerun until it succeeds), in
    /// which case the output of older checks can be deleted.
    pub is_check: bool,
}

impl StepContext {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Error: the output values of a step's dependencies exceed the size limit of the inputs file.
#[derive(Clone, Debug, thiserror::Error)]
#[error("the values for CORELANE_INPUTS have more than {MAX_INPUTS_BYTES} bytes")]
pub(super) struct InputsTooLarge;

/// Error: the output values that an attempt has reported exceed their size limit, or the free memory.
#[derive(Debug, thiserror::Error)]
pub(super) enum OutputsTooLarge {
    #[error("the file in CORELANE_OUTPUT has more than {MAX_OUTPUTS_BYTES} bytes")]
    Values,
    #[error("the lists of all items have more than {MAX_LISTS_BYTES} bytes (withItemsFrom)")]
    Lists,
    #[error(
        "a node has no memory left for the lists in CORELANE_OUTPUT; `corelane status --budgets` shows its use"
    )]
    NoRoom,
}

/// What the dependencies of a step have produced, keyed by job and root run of the dependency
/// graph. All items of a step share it. Only the most recent step is kept.
#[derive(Default)]
pub(super) struct InputsCache {
    /// The contents of `CORELANE_INPUTS`.
    file: Option<(InputsKey, Result<Arc<str>, InputsTooLarge>)>,
    values: Option<(InputsKey, Variables)>,
}

type InputsKey = (JobName, RunId);

/// Whether the command line of a dependent job names `CORELANE_INPUTS`. A script file may read the
/// variable too, but then cannot be told from one that predates it.
pub(super) fn mentions_inputs(spec: &JobSpec) -> bool {
    let Action::Command(command) = &spec.action else { return false };
    !spec.depends_on.is_empty()
        && command.argv.iter().chain(&command.args).any(|word| word.contains(INPUTS_VARIABLE))
}

/// The `withItemsFrom` items of a step. If the source step has items itself, their lists are
/// concatenated. An error holds the outcome and the message to record for the step.
pub(super) fn listed_items(
    pipeline: &PipelineRun<'_>,
    spec: &JobSpec,
    (job, value): &(JobName, String),
) -> Result<Vec<String>, (Ending, String)> {
    let describe = |problem: &dyn std::fmt::Display| {
        format!("the list {value} of {job} {problem} (withItemsFrom)")
    };
    let source = pipeline.tally(job);
    if source.has_ended() && source.ended_as(Ending::Skipped) == source.total() {
        return Err((Ending::Skipped, describe(&"was skipped")));
    }
    let lists = pipeline.runs(job).filter(|(_, run)| run.ending() == Some(Ending::Succeeded));
    let mut lists =
        lists.map(|(_, run)| run.result.as_ref()?.values.get(value).cloned()).peekable();
    let (mut items, is_for_http) = (Vec::new(), matches!(spec.action, Action::Http(_)));
    let has_lists = lists.peek().map(drop).ok_or(ListError::Missing);
    let appended = has_lists.and_then(|()| {
        lists.try_for_each(|it| {
            append_items(&it.ok_or(ListError::Missing)?, is_for_http, &mut items)
        })
    });
    match appended {
        Err(error) => Err((Ending::Failed, describe(&error))),
        Ok(()) if items.is_empty() => Err((Ending::Skipped, describe(&"is empty"))),
        Ok(()) => Ok(items),
    }
}

impl InputsCache {
    /// Drops what may include the outputs of this run, which is about to change.
    pub(super) fn invalidate_inputs(&mut self, model: &Model, id: RunId) {
        let is_affected = |(job, first): &InputsKey| {
            model.state.run(id).is_none_or(|run| run.graph(id) == *first && run.job != *job)
        };
        self.file.take_if(|(key, _)| is_affected(key));
        self.values.take_if(|(key, _)| is_affected(key));
    }

    /// The output values of a step's dependencies. Later runs override earlier ones.
    pub(super) fn values(&mut self, model: &Model, spec: &JobSpec, first: RunId) -> &Variables {
        let key = (spec.name.clone(), first);
        self.values.take_if(|(cached, _)| *cached != key);
        let (_, values) = self.values.get_or_insert_with(|| {
            let runs = spec
                .depends_on
                .iter()
                .flat_map(|job| model.index.step_runs(&model.state, job, first));
            let values =
                runs.filter_map(|id| Some(model.state.run(id)?.result.as_ref()?.values.clone()));
            (key, values.flatten().collect())
        });
        values
    }

    /// Builds the contents of `CORELANE_INPUTS`: a JSON array with one entry for each item of the
    /// job's dependencies, except the dependency named in its `withItemsFrom`.
    fn inputs(
        &mut self,
        model: &Model,
        spec: &JobSpec,
        first: RunId,
    ) -> Result<Arc<str>, InputsTooLarge> {
        let key = (spec.name.clone(), first);
        if let Some((_, inputs)) = self.file.as_ref().filter(|(cached, _)| *cached == key) {
            return inputs.clone();
        }
        let (mut entries, mut bytes) = (Vec::new(), 0);
        let source = spec.pipeline.items_from.as_ref().map(|source| &source.job);
        let dependencies = spec.depends_on.iter().filter(|job| Some(*job) != source);
        for run in dependencies.flat_map(|job| runs_in_item_order(model, job, first)) {
            let Some(part) = &run.part else { continue };
            let values = run.result.as_ref().map_or(json!({}), |result| json!(result.values));
            let entry = json!({"job": run.job, "item": part.item, "state": state_name(&run), "values": values});
            entries.push(entry.to_string());
            bytes += entries.last().map_or(0, String::len) + 1;
            if bytes > MAX_INPUTS_BYTES {
                tracing::warn!("job {}: {InputsTooLarge}", spec.name);
                break;
            }
        }
        let inputs = (bytes <= MAX_INPUTS_BYTES)
            .then(|| format!("[{}]\n", entries.join(",")).into())
            .ok_or(InputsTooLarge);
        self.file = Some((key, inputs.clone()));
        inputs
    }
}

/// Checks the size of a run's reported output values. The `withItemsFrom` lists from all runs
/// of one step share one limit.
pub(super) fn check_outputs(
    model: &Model,
    id: RunId,
    values: &Variables,
) -> Result<(), OutputsTooLarge> {
    let keys = model.graphs.list_keys(&model.state, id);
    let size = |values: &Variables, is_list: bool| {
        let selected = values.iter().filter(|(key, _)| keys.contains(key) == is_list);
        selected.map(|(key, value)| key.len() + value.len()).sum::<usize>()
    };
    if size(values, false) > MAX_OUTPUTS_BYTES {
        return Err(OutputsTooLarge::Values);
    }
    let own = size(values, true);
    let Some(run) = model.state.run(id).filter(|_| own > MAX_OUTPUTS_BYTES) else {
        return Ok(());
    };
    let items = runs_in_item_order(model, &run.job, run.graph(id));
    let stored: usize = items.filter_map(|it| Some(size(&it.result.as_ref()?.values, true))).sum();
    if own + stored > MAX_LISTS_BYTES { Err(OutputsTooLarge::Lists) } else { Ok(()) }
}

fn depends_on_listed_items(model: &Model, spec: &JobSpec) -> bool {
    let mut dependencies = spec.depends_on.iter().filter_map(|job| model.known(job));
    dependencies.any(|known| known.spec.pipeline.items_from.is_some())
}

fn runs_in_item_order<'a>(
    model: &'a Model,
    job: &JobName,
    first: RunId,
) -> impl Iterator<Item = Cow<'a, Run>> + use<'a> {
    let runs = model.index.step_runs(&model.state, job, first);
    runs.into_iter().filter_map(|id| model.state.run(id))
}

impl Scheduler {
    /// Creates a single run for a step that does not start, and ends it at once.
    pub(super) fn end_without_items(
        &mut self,
        job: &JobName,
        (scheduled, cause): (Timestamp, Cause),
        (ending, detail): (Ending, String),
        now: Timestamp,
    ) -> RunId {
        let (run, job) = (self.model.state.next_run(), job.clone());
        self.record(Change::Create {
            run,
            job,
            scheduled,
            cause,
            open: false,
            part: None,
            after: None,
        });
        self.end(run, ending, detail, now);
        run
    }

    /// The context for the next attempt of a run.
    pub(super) fn step_context(
        &mut self,
        id: RunId,
        spec: &JobSpec,
    ) -> Result<StepContext, InputsTooLarge> {
        let mut context =
            StepContext { is_check: spec.check_interval().is_some(), ..StepContext::default() };
        if matches!(spec.action, Action::Http(_)) {
            return Ok(context);
        }
        if let Some(Cause::After(first)) = self.model.state.run(id).map(|run| run.cause) {
            context.inputs = match self.inputs_cache.inputs(&self.model, spec, first) {
                // Graphs without `withItemsFrom` may predate the file, and must not fail through it.
                Err(InputsTooLarge) if !depends_on_listed_items(&self.model, spec) => None,
                inputs => Some(inputs?),
            };
        }
        (context.lists, context.workspace) = (
            self.model.graphs.list_keys(&self.model.state, id),
            self.workspaces.workspace_use(&self.model, id),
        );
        Ok(context)
    }
}
