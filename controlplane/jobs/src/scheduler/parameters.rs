//! The parameters of a run, and the values that steps pass to their dependents.
//!
//! Values become environment variables or headers. They never become part of a command line or URL.

use std::sync::Arc;

use documents::schedule::{
    Action, InvalidVariable, JobName, JobSpec, Variables, check_header_value, check_variable,
};
use documents::suggest::hint;
use jiff::Timestamp;

use super::fan_out::{InputsCache, mentions_inputs};
use super::model::Model;
use super::run_room::RunsSize;
use super::workspaces::can_use_workspace;
use super::{RequestError, Scheduler};
use crate::state::{Cause, Change, Run, RunId};

/// Maximum total size of the parameter names and values in one request.
const MAX_REQUEST_BYTES: usize = 16 << 10;

/// An error in the parameters of a run request.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ParameterError {
    #[error("{job} has no parameter '{}'{hint}", name.escape_debug())]
    Unknown { job: JobName, name: String, hint: String },
    #[error("the parameters have more than {MAX_REQUEST_BYTES} bytes")]
    TooLarge,
    #[error("parameter {0}")]
    Invalid(#[from] InvalidVariable),
}

pub(super) fn check_parameters(
    model: &Model,
    job: &JobName,
    parameters: &Variables,
) -> Result<(), ParameterError> {
    let steps = model.graphs.steps_of(job);
    let specs = || steps.iter().filter_map(|step| model.known(step));
    for (name, value) in parameters {
        if !specs().any(|known| known.spec.parameters.contains_key(name)) {
            let declared: Variables = specs().flat_map(|it| it.spec.parameters.clone()).collect();
            let hint = hint(name, declared.keys().map(String::as_str));
            return Err(ParameterError::Unknown { job: job.clone(), name: name.clone(), hint });
        }
        check_variable(name, value)?;
        let is_inherited = model.known(job).is_some_and(|it| it.spec.parameters.contains_key(name));
        if let Err(error) = check_header_value(name, value)
            && specs().any(|it| {
                matches!(it.spec.action, Action::Http(_))
                    && (is_inherited || it.spec.parameters.contains_key(name))
            })
        {
            return Err(error.into());
        }
    }
    if parameters.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>()
        > MAX_REQUEST_BYTES
    {
        return Err(ParameterError::TooLarge);
    }
    Ok(())
}

/// The parameters that the user's request has set for a run. Of the runs created together for
/// `withItems` or `everyNode`, only the first stores them.
pub(super) fn requested_parameters<'a>(model: &'a Model, id: RunId, run: &'a Run) -> &'a Variables {
    &model.state.unpacked_run(run.batch(id)).unwrap_or(run).parameters
}

/// Whether a run stores request parameters that other runs in the history still refer to.
pub(super) fn holds_parameters(model: &Model, id: RunId, run: &Run) -> bool {
    !run.parameters.is_empty() && model.index.tally(&model.state, &run.job, id).total() > 1
}

/// The parameters of a run. Later sources override earlier ones: the job's defaults, the
/// defaults of the graph's root job, the request, and the values of the jobs in `dependsOn`.
fn parameters_of(
    model: &Model,
    inputs: &mut InputsCache,
    id: RunId,
    run: &Run,
    spec: &JobSpec,
) -> Variables {
    let mut parameters = spec.parameters.clone();
    let mut requested = requested_parameters(model, id, run);
    if run.task.is_some() {
        // They were declared when the task was accepted.
        parameters.extend(requested.clone());
    }
    let mut passed = None;
    let first = if let Cause::After(id) = run.cause { model.state.run(id) } else { None };
    if let Some(first) = &first {
        parameters.extend(model.known(&first.job).iter().flat_map(|it| it.spec.parameters.clone()));
        requested = &first.parameters;
        passed = (!parameters.is_empty()).then(|| inputs.values(model, spec, run.graph(id)));
    }
    // Only declared names count, so that a step cannot set LD_PRELOAD for the next one.
    for (name, declared) in &mut parameters {
        if let Some(value) = passed.and_then(|values| values.get(name)).or(requested.get(name)) {
            declared.clone_from(value);
        }
    }
    parameters
}

/// Whether a dependent job would receive the output value `name` of a run.
pub(super) fn is_passed_on(model: &Model, id: RunId, name: &str) -> bool {
    let Some(run) = model.state.run(id) else { return false };
    let Some(pipeline) = model.pipeline(id).filter(|it| it.root.open) else { return false };
    let graph = &pipeline.graph;
    let is_inherited =
        model.known(&graph.jobs[0]).is_some_and(|it| it.spec.parameters.contains_key(name));
    // Dependents get all values of listed items in `CORELANE_INPUTS`.
    let is_input = graph.step(&run.job).is_some_and(|it| it.items_from.is_some());
    let is_list = graph.lists.get(&run.job).is_some_and(|keys| keys.iter().any(|it| it == name));
    graph.jobs.iter().filter_map(|job| model.known(job)).any(|known| {
        graph.step(&known.spec.name).is_some_and(|it| it.depends_on.contains(&run.job))
            && (is_list
                || is_input
                || is_inherited
                || known.spec.parameters.contains_key(name)
                || run.part.is_some() && mentions_inputs(&known.spec))
    })
}

/// Whether the job of a run sets `allowMaskedOutputs`.
pub(super) fn allows_masked_outputs(model: &Model, id: RunId) -> bool {
    let known = model.state.run(id).and_then(|run| model.known(&run.job));
    known.is_some_and(|it| it.spec.pipeline.allows_masked_outputs)
}

/// The job as a run executes it: with its parameters as environment variables or headers.
pub(super) fn with_parameters(
    model: &Model,
    inputs: &mut InputsCache,
    id: RunId,
    spec: Arc<JobSpec>,
) -> Arc<JobSpec> {
    let mut parameters = model
        .state
        .run(id)
        .map(|run| parameters_of(model, inputs, id, &run, &spec))
        .unwrap_or_default();
    if parameters.is_empty() {
        return spec;
    }
    let mut spec = JobSpec::clone(&spec);
    match &mut spec.action {
        Action::Command(command) => {
            parameters.retain(|name, _| command.env.iter().all(|(own, _)| own != name));
            command.env.extend(parameters);
        }
        // Proxies drop headers with underscores.
        Action::Http(http) => http.headers.extend(
            parameters
                .into_iter()
                .map(|(name, value)| (format!("corelane-param-{}", name.replace('_', "-")), value)),
        ),
    }
    Arc::new(spec)
}

impl Scheduler {
    /// Starts a run now, with values for parameters of the job or of later steps. Returns the first run.
    ///
    /// # Errors The parameters are invalid, or the run cannot start.
    pub fn run_with(
        &mut self,
        job: &str,
        parameters: &Variables,
        now: Timestamp,
    ) -> Result<RunId, RequestError> {
        let name = self.model.name(job)?;
        check_parameters(&self.model, &name, parameters)?;
        self.ensure_place(&name)?;
        self.queue_run(job, parameters, now)
    }

    /// Like [`Self::run_with`], but the run waits for a worker if none is connected.
    ///
    /// # Errors
    /// Why no run is created.
    pub fn queue_run(
        &mut self,
        job: &str,
        parameters: &Variables,
        now: Timestamp,
    ) -> Result<RunId, RequestError> {
        self.request_run(job, parameters, now, now)
    }

    pub(super) fn request_run(
        &mut self,
        job: &str,
        parameters: &Variables,
        scheduled: Timestamp,
        now: Timestamp,
    ) -> Result<RunId, RequestError> {
        let name = self.model.name(job)?;
        check_parameters(&self.model, &name, parameters)?;
        self.model.ensure_pool(&name)?;
        if let Some(source) =
            self.model.known(&name).and_then(|it| it.spec.pipeline.items_from.clone())
        {
            return Err(RequestError::NeedsList { job: name, source_job: source.job });
        }
        // Without its workspace, a step would expand `$CORELANE_WORKSPACE/x` to `/x`.
        if let Some(root) = self.model.first_job_of(&name)
            && root.spec.pipeline.has_workspace
            && root.spec.name != name
            && self.model.known(&name).is_some_and(|it| can_use_workspace(&it.spec))
        {
            return Err(RequestError::NeedsWorkspace { job: name, root: root.spec.name.clone() });
        }

        let runs = RunsSize::of_starts(&self.model, &name, 1) + RunsSize::of_values(parameters);
        self.admit_runs(&name, runs)?;

        let first = self.create(&name, scheduled, None, Cause::Request, now);
        if !parameters.is_empty() {
            self.record(Change::Parameters(first, parameters.clone()));
        }
        Ok(first)
    }
}
