//! `withItemsFrom`, and the inputs with which a later step collects the values of all items.

use std::sync::Arc;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::Scheduler;
use super::status::state_name;
use super::workspaces::WorkspaceUse;
use crate::jobs::protocol::MAX_OUTPUTS_BYTES;
use crate::jobs::state::{Cause, Change, Ending, Run, RunId};
use crate::schedule::pipeline::{ListError, append_items};
use crate::schedule::{Action, ItemSource, JobName, JobSpec, Variables};

/// Maximum size of the file in `CORELANE_INPUTS`.
const MAX_INPUTS_BYTES: usize = 8 << 20;

/// The data of its pipeline that an attempt of a command gets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StepContext {
    /// The content of the file in `CORELANE_INPUTS`, for a job with dependencies.
    pub inputs: Option<Arc<str>>,
    /// The keys in `CORELANE_OUTPUT` that later steps take their items from. Their values may be large.
    pub lists: Vec<String>,
    /// The workspace of the attempt's graph run.
    pub workspace: Option<WorkspaceUse>,
    /// Whether the attempt is a check of a sensor, so that the output of older checks can go.
    pub is_check: bool,
}

impl StepContext {
    pub(in crate::jobs) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// The values of a step's dependencies do not fit into its file.
#[derive(Debug, thiserror::Error)]
#[error("the values for CORELANE_INPUTS have more than {MAX_INPUTS_BYTES} bytes")]
pub(super) struct InputsTooLarge;

/// The inputs that were built last, with their job and graph run. All items of a step share them.
pub(super) type InputsCache = Option<((JobName, RunId), Arc<str>)>;

impl Scheduler {
    /// The items of a step in the graph run `first`. The lists of a source with items are concatenated.
    /// An error has the ending and the detail of the step.
    pub(super) fn listed_items(
        &self,
        spec: &JobSpec,
        ItemSource { job, value }: &ItemSource,
        first: RunId,
    ) -> Result<Vec<String>, (Ending, String)> {
        let runs = self.runs_in_item_order(job, first);
        let lists = runs.filter(|run| run.ending() == Some(Ending::Succeeded));
        let mut lists = lists.map(|run| run.result.as_ref()?.values.get(value)).peekable();
        let (mut items, is_for_http) = (Vec::new(), matches!(spec.action, Action::Http(_)));
        let has_lists = lists.peek().map(drop).ok_or(ListError::Missing);
        let appended = has_lists.and_then(|()| {
            lists.try_for_each(|it| {
                append_items(it.ok_or(ListError::Missing)?, is_for_http, &mut items)
            })
        });
        let describe = |problem: &dyn std::fmt::Display| {
            format!("the list {value} of {job} {problem} (withItemsFrom)")
        };
        match appended {
            Err(error) => Err((Ending::Failed, describe(&error))),
            Ok(()) if items.is_empty() => Err((Ending::Skipped, describe(&"is empty"))),
            Ok(()) => Ok(items),
        }
    }

    /// Creates the only run of a step that has no items, and ends it.
    pub(super) fn end_without_items(
        &mut self,
        job: &JobName,
        (scheduled, cause): (Timestamp, Cause),
        (ending, detail): (Ending, String),
        now: Timestamp,
    ) -> RunId {
        let (run, job) = (self.state.next_run(), job.clone());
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

    /// The step whose list has made this run fail. Only repeating that step can fix the list.
    pub(super) fn source_of_invalid_list(&self, id: RunId) -> Option<JobName> {
        let run = self.state.run(id)?;
        let has_failed = run.part.is_none() && run.ending() == Some(Ending::Failed);
        let known = has_failed.then(|| self.known(&run.job))??;
        Some(known.spec.pipeline.items_from.as_ref()?.job.clone())
    }

    /// The keys of a run's values from which later steps take their items.
    pub(super) fn list_keys(&self, id: RunId) -> &[String] {
        let keys = || self.graph_of(id)?.lists.get(&self.state.run(id)?.job);
        keys().map_or(&[], Vec::as_slice)
    }

    /// Whether the reported values of a run are within their limit. Only lists may be larger.
    pub(super) fn fits_outputs(&self, id: RunId, values: &Variables) -> bool {
        let plain = values.iter().filter(|(key, _)| !self.list_keys(id).contains(key));
        plain.map(|(key, value)| key.len() + value.len()).sum::<usize>() <= MAX_OUTPUTS_BYTES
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
        if let Some(Cause::After(first)) = self.state.run(id).map(|run| run.cause) {
            context.inputs = Some(self.inputs(spec, first)?);
        }
        (context.lists, context.workspace) = (self.list_keys(id).into(), self.workspace_use(id));
        Ok(context)
    }

    /// A JSON array with one entry for each item of the job's dependencies.
    fn inputs(&mut self, spec: &JobSpec, first: RunId) -> Result<Arc<str>, InputsTooLarge> {
        let key = (spec.name.clone(), first);
        if let Some((_, inputs)) = self.inputs_cache.as_ref().filter(|(cached, _)| *cached == key) {
            return Ok(inputs.clone());
        }
        let (mut entries, mut bytes) = (Vec::new(), 0);
        for run in spec.depends_on.iter().flat_map(|job| self.runs_in_item_order(job, first)) {
            let Some(part) = &run.part else { continue };
            let values = run.result.as_ref().map_or(json!({}), |result| json!(result.values));
            let entry = json!({"job": run.job, "item": part.item, "state": state_name(run), "values": values});
            entries.push(entry.to_string());
            bytes += entries.last().map_or(0, String::len) + 1;
            if bytes > MAX_INPUTS_BYTES {
                return Err(InputsTooLarge);
            }
        }
        let inputs: Arc<str> = format!("[{}]\n", entries.join(",")).into();
        self.inputs_cache = Some((key, inputs.clone()));
        Ok(inputs)
    }

    fn runs_in_item_order(
        &self,
        job: &JobName,
        first: RunId,
    ) -> impl Iterator<Item = &Run> + use<'_> {
        let mut runs = self.runs_in_graph(job, first);
        runs.sort_unstable();
        runs.into_iter().filter_map(|id| self.state.run(id))
    }
}
