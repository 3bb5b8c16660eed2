//! A view of one run of a dependency graph: its state as a whole, and the steps to start, skip or
//! repeat. It only reads.

use std::borrow::Cow;
use std::sync::Arc;

use documents::schedule::{DagRun, JobName, NodeId, Outcome, Step, TriggerRule, Verdict};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::graphs::{Graph, Graphs};
use super::missed::REPLACED;
use super::run_index::{RunIndex, Tally};
use crate::state::{Ending, Phase, PipelineEnd, Run, RunId, State};

/// Maximum number of steps that a message names.
const MAX_NAMED: usize = 3;

/// The state of a pipeline's run as a whole.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PipelineStatus {
    /// The number of its first run, which stands for it.
    pub run: u64,
    /// `Waiting`, `Running`, `Ending`, `Succeeded`, `Failed`, `Cancelled`, or `Skipped` if a later
    /// run has replaced a step.
    pub state: String,
    /// The end of the last step.
    pub ended: Option<String>,
    /// The progress, or the steps that have not succeeded.
    pub detail: String,
}

/// The runs to repeat in a failed pipeline.
#[derive(Debug, Default)]
pub(super) struct RunsToRepeat {
    pub(super) failed: Vec<RunId>,
    /// The runs of the steps after the failed ones, which are created again.
    pub(super) later: Vec<RunId>,
}

/// What follows from the steps that have ended.
#[derive(Debug, Default)]
pub(super) struct NextSteps {
    pub(super) starts: Vec<JobName>,
    /// The steps whose trigger rules cannot be met, each with its ending and the reason.
    pub(super) left_out: Vec<(JobName, Ending, String)>,
    pub(super) is_done: bool,
}

pub(super) struct PipelineRun<'a> {
    pub(super) first: RunId,
    pub(super) root: Cow<'a, Run>,
    pub(super) graph: Arc<Graph>,
    state: &'a State,
    index: &'a RunIndex,
}

impl<'a> PipelineRun<'a> {
    /// The pipeline's run to which the run `id` belongs.
    pub(super) fn of(
        state: &'a State,
        index: &'a RunIndex,
        graphs: &Graphs,
        id: RunId,
    ) -> Option<Self> {
        let (graph, first) = (graphs.of_run(state, id)?, state.run(id)?.graph(id));
        Some(Self { first, root: state.run(first)?, graph, state, index })
    }

    pub(super) fn tally(&self, job: &JobName) -> Tally {
        self.index.tally(self.state, job, self.first)
    }

    pub(super) fn runs(
        &self,
        job: &JobName,
    ) -> impl Iterator<Item = (RunId, Cow<'a, Run>)> + use<'a> {
        let (state, runs) = (self.state, self.index.step_runs(self.state, job, self.first));
        runs.into_iter().filter_map(|id| Some((id, state.run(id)?)))
    }

    pub(super) fn all_runs(&self) -> impl Iterator<Item = (RunId, Cow<'a, Run>)> {
        self.graph.jobs.iter().flat_map(|job| self.runs(job))
    }

    fn progress(&self, node: NodeId) -> Step {
        self.tally(&self.graph.jobs[node.0 as usize]).progress()
    }

    pub(super) fn has_active_runs(&self) -> bool {
        self.graph.jobs.iter().any(|job| self.tally(job).active > 0)
    }

    /// Whether a step has items or values that another run of the pipeline would not have.
    pub(super) fn has_own_input(&self, job: &JobName) -> bool {
        self.graph.step(job).is_some_and(|step| {
            let mut upstream = step.depends_on.iter().flat_map(|on| self.runs(on));
            step.items_from.is_some() || upstream.any(|(_, run)| has_values(&run))
        })
    }

    /// Whether any step may have items, values or files of its own. Skipping a step also skips
    /// its dependents.
    pub(super) fn has_own_data(&self) -> bool {
        self.graph.uses_pipelines || self.all_runs().any(|(_, run)| has_values(&run))
    }

    /// The fast path of [`Self::next_steps`], which reads only the direct dependents of the steps
    /// in `ended`. `None` if a step must be left out, or all have ended.
    pub(super) fn next_after<'j>(
        &self,
        ended: impl Iterator<Item = &'j JobName>,
    ) -> Option<NextSteps> {
        let Graph { jobs, nodes, dag, .. } = &*self.graph;
        let ended = ended.filter_map(|job| nodes.get(job));
        let mut dependents: Vec<_> = ended.flat_map(|it| dag.dependents(*it)).copied().collect();
        dependents.sort_unstable();
        dependents.dedup();
        let mut starts = Vec::new();
        for node in dependents.into_iter().filter(|node| self.progress(*node) == Step::Waiting) {
            match dag.verdict(node, |node| self.progress(node)) {
                Verdict::Wait => {}
                Verdict::Run => starts.push(jobs[node.0 as usize].clone()),
                Verdict::End(_) => return None,
            }
        }
        // The last steps end last, so this search usually stops at once.
        let is_done = jobs.iter().rev().all(|job| self.tally(job).has_ended());
        (!is_done).then_some(NextSteps { starts, ..NextSteps::default() })
    }

    /// Evaluates the trigger rules of all steps that have no run yet.
    pub(super) fn next_steps(&self) -> NextSteps {
        let Graph { jobs, dag, .. } = &*self.graph;
        let steps: Vec<Step> = jobs.iter().map(|job| self.tally(job).progress()).collect();
        let (progress, starts) = DagRun::resume(dag, steps.clone());
        let new_ending = |node: NodeId| {
            let outcome =
                progress.outcome(node).filter(|_| steps[node.0 as usize] == Step::Waiting);
            outcome.map(|it| {
                if it == Outcome::Skipped { Ending::Skipped } else { Ending::UpstreamFailed }
            })
        };
        let left_out = (0..).map(NodeId).zip(jobs).filter_map(|(node, job)| {
            Some((job.clone(), new_ending(node)?, self.left_out_reason(node, new_ending)))
        });
        NextSteps {
            left_out: left_out.collect(),
            starts: starts.into_iter().map(|node| jobs[node.0 as usize].clone()).collect(),
            is_done: progress.is_done(),
        }
    }

    /// Names the dependencies that keep a step from starting, and how they ended. `new_ending`
    /// knows those that are left out in the same pass.
    fn left_out_reason(
        &self,
        node: NodeId,
        new_ending: impl Fn(NodeId) -> Option<Ending>,
    ) -> String {
        let step = &self.graph.shape.steps[node.0 as usize];
        let mut endings = Vec::new();
        for on in &step.depends_on {
            let (tally, new) =
                (self.tally(on), self.graph.nodes.get(on).and_then(|it| new_ending(*it)));
            let own =
                Ending::ALL.into_iter().filter(|it| tally.ended_as(*it) > 0 || new == Some(*it));
            endings.extend(own.map(|ending| (on, ending)));
        }
        if endings.iter().any(|(_, ending)| *ending != Ending::Succeeded) {
            endings.retain(|(_, ending)| *ending != Ending::Succeeded);
        }
        let named = endings.iter().take(MAX_NAMED).map(|(on, it)| format!("{on} is {it:?}"));
        format!("{} (triggerRule: {})", named.collect::<Vec<_>>().join(", "), step.rule)
    }

    /// The failed runs, and the runs after them. With `is_workspace_removed`, the first step counts
    /// as failed too.
    pub(super) fn runs_to_repeat(&self, is_workspace_removed: bool) -> RunsToRepeat {
        let steps = || (0..).map(NodeId).zip(&self.graph.shape.steps);
        let failed =
            steps().filter(|(_, step)| self.runs(&step.job).any(|(_, it)| it.has_failed()));
        let failed: Vec<NodeId> = failed.map(|(node, _)| node).collect();
        if failed.is_empty() {
            return RunsToRepeat::default();
        }
        // Successful steps run again if their list is invalid or was dropped, or their files are gone.
        let sources = steps().filter_map(|(_, step)| {
            let (source, value) = step.items_from.as_ref()?;
            let is_invalid =
                self.runs(&step.job).any(|(_, it)| it.part.is_none() && it.has_failed());
            let is_missing = self.runs(source).any(|(_, run)| {
                run.ending() == Some(Ending::Succeeded)
                    && run.result.as_ref().is_none_or(|it| !it.values.contains_key(value))
            });
            self.graph.nodes.get(source).copied().filter(|_| is_invalid || is_missing)
        });
        let outdated: Vec<NodeId> =
            sources.chain(is_workspace_removed.then_some(NodeId(0))).collect();
        let is_after = self.graph.dag.after(&[&failed[..], &outdated].concat());
        let mut again = RunsToRepeat::default();
        for (node, step) in steps() {
            let is_repeated = |on: &JobName| {
                let on = self.graph.nodes.get(on);
                on.is_some_and(|on| is_after[on.0 as usize] || outdated.contains(on))
            };
            // It has not waited for the failed runs, and the success that started it stays.
            let is_independent = step.trigger_rule() == TriggerRule::OneSuccess
                && !step.depends_on.iter().any(is_repeated);
            for (id, run) in self.runs(&step.job) {
                if is_independent && run.phase == Phase::Running {
                    continue;
                }
                if is_after[node.0 as usize] {
                    again.later.push(id);
                } else if run.has_failed() || outdated.contains(&node) && run.ending().is_some() {
                    again.failed.push(id);
                }
            }
        }
        again
    }

    /// The result of a run whose steps have all ended.
    pub(super) fn end(&self, at: Timestamp) -> PipelineEnd {
        let steps = |count: fn(&Tally) -> u32, verb: &str| {
            let described = self.graph.jobs.iter().filter_map(|job| {
                let tally = self.tally(job);
                match (count(&tally), tally.total()) {
                    (0, _) => None,
                    (_, 1) => Some(format!("{job} {verb}")),
                    (count, total) => Some(format!("{count} of {total} items of {job} {verb}")),
                }
            });
            let mut described: Vec<String> = described.collect();
            if let Some(more @ 1..) = described.len().checked_sub(MAX_NAMED) {
                described.splice(MAX_NAMED.., [format!("and {more} more steps")]);
            }
            Some(described.join(", ")).filter(|text| !text.is_empty())
        };
        let (ending, detail) = if self.root.is_pipeline_cancelled() {
            (Ending::Cancelled, "cancelled on request".into())
        } else if let Some(detail) = steps(Tally::failures, "failed") {
            (Ending::Failed, detail)
        } else if let Some(detail) = steps(|it| it.ended_as(Ending::Cancelled), "got cancelled") {
            (Ending::Cancelled, detail)
        } else if let Some(job) = self.root.pipeline.as_ref().and_then(|it| it.interrupted.first())
        {
            (Ending::Cancelled, format!("{job} was deleted while it ran"))
        } else if let Some((_, run)) = self.all_runs().find(|(_, it)| it.detail.ends_with(REPLACED))
        {
            (Ending::Skipped, format!("{} was skipped: {}", run.job, run.detail))
        } else {
            (Ending::Succeeded, String::new())
        };
        PipelineEnd { ending, at, detail }
    }

    pub(super) fn status(&self) -> PipelineStatus {
        let (run, root) = (self.first.0, &self.root);
        if root.open || self.has_active_runs() {
            let state = match root.tries {
                _ if root.is_pipeline_cancelled() => "Ending",
                None if root.ending().is_none() => "Waiting",
                _ => "Running",
            };
            let ended = self.graph.jobs.iter().filter(|job| self.tally(job).has_ended()).count();
            let detail = format!("{ended} of {} steps have ended", self.graph.jobs.len());
            return PipelineStatus { run, state: state.into(), ended: None, detail };
        }
        // Earlier releases store no end.
        let stored = root.pipeline.as_ref().and_then(|pipeline| pipeline.end.clone());
        let PipelineEnd { ending, at, detail } = stored.unwrap_or_else(|| {
            let ends = self.all_runs().filter_map(|(_, run)| match run.phase {
                Phase::Ended(_, at) => Some(at),
                _ => None,
            });
            self.end(ends.max().unwrap_or(root.scheduled))
        });
        PipelineStatus { run, state: format!("{ending:?}"), ended: Some(at.to_string()), detail }
    }
}

fn has_values(run: &Run) -> bool {
    run.result.as_ref().is_some_and(|result| !result.values.is_empty())
}
