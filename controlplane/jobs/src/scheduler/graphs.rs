//! Dependency graphs: starts or skips the dependents of a run that has ended.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use documents::schedule::{
    Dag, DagRun, JobName, JobSpec, Node, NodeId, Outcome, Step, Upstream, Verdict,
};
use jiff::Timestamp;

use super::Scheduler;
use super::workers::Demand;
use super::workspaces::can_use_workspace;
use crate::state::{Cause, Change, Ending, Run, RunId};

/// Above this number of steps, a dependency graph's run history is trimmed only when a run of the
/// whole graph ends, because trimming reads all steps.
const LARGE_GRAPH: usize = 100;

/// A scheduled job and all its transitive dependents.
#[derive(Debug)]
pub(super) struct Graph {
    /// The jobs by node index. The scheduled job comes first.
    pub(super) jobs: Vec<JobName>,
    nodes: HashMap<JobName, NodeId>,
    dag: Dag,
    /// For each step, the keys of its output values that `withItemsFrom` refers to.
    pub(super) lists: HashMap<JobName, Vec<String>>,
    /// The distinct worker requirements of the steps that use the graph's shared workspace
    /// directory; empty without a workspace.
    pub(super) demands: BTreeSet<Demand>,
    /// Whether the graph uses `workspace` or `withItemsFrom`, which workers of earlier releases do
    /// not support.
    pub(super) uses_pipelines: bool,
}

/// The progress of unfinished runs of dependency graphs, each identified by its root job's run.
#[derive(Debug, Default)]
pub(super) struct GraphProgress {
    /// For each dependency graph run, keyed by its root job's run: the jobs that have ended but
    /// whose dependents have not been started or skipped yet.
    pub(super) ended: BTreeMap<RunId, BTreeSet<JobName>>,
    /// The dependency graph runs, by root run, in which every step's start condition has been
    /// evaluated once. Afterwards, only the direct dependents of an ended step need evaluation.
    pub(super) followed: HashSet<RunId>,
}

/// The runs to repeat when a failed dependency graph run is rerun: the failed steps and those
/// downstream of them. See [`Scheduler::runs_to_repeat`].
#[derive(Debug, Default)]
pub(super) struct RunsToRepeat {
    pub(super) failed: Vec<RunId>,
    pub(super) later: Vec<RunId>,
}

/// Builds the graphs of these jobs, keyed by their root job. A job without dependents has no graph.
pub(super) fn link(specs: &[Arc<JobSpec>]) -> HashMap<JobName, Arc<Graph>> {
    let mut followers: HashMap<&JobName, Vec<&Arc<JobSpec>>> = HashMap::new();
    for spec in specs {
        spec.depends_on.iter().for_each(|on| followers.entry(on).or_default().push(spec));
    }
    let is_first =
        |spec: &&Arc<JobSpec>| spec.depends_on.is_empty() && followers.contains_key(&spec.name);
    let graph = |first: &Arc<JobSpec>| {
        let (mut members, mut at) = (vec![first], 0);
        let mut seen = HashSet::from([&first.name]);
        while at < members.len() {
            let next = followers.get(&members[at].name).into_iter().flatten();
            let next: Vec<_> = next.copied().filter(|spec| seen.insert(&spec.name)).collect();
            members.extend(next);
            at += 1;
        }
        let on: Vec<Vec<&str>> =
            members.iter().map(|spec| spec.depends_on.iter().map(|on| &**on).collect()).collect();
        let nodes = members.iter().zip(&on);
        let nodes: Vec<_> = nodes
            .map(|(spec, on)| Node { name: &spec.name, depends_on: on, rule: spec.rule })
            .collect();
        // The documents were checked for cycles and names.
        let dag = Dag::new(&nodes).ok()?;
        let jobs: Vec<_> = members.iter().map(|spec| spec.name.clone()).collect();
        let nodes = jobs.iter().cloned().zip((0..).map(NodeId)).collect();
        let mut lists: HashMap<_, Vec<_>> = HashMap::new();
        for source in members.iter().filter_map(|spec| spec.pipeline.items_from.as_ref()) {
            lists.entry(source.job.clone()).or_default().push(source.value.clone());
        }
        let has_workspace = first.pipeline.has_workspace;
        let users = members.iter().filter(|spec| has_workspace && can_use_workspace(spec));
        let demands = users.map(|spec| Demand::of(spec)).collect();
        let uses_pipelines = has_workspace || !lists.is_empty();
        Some((
            first.name.clone(),
            Arc::new(Graph { jobs, nodes, dag, lists, demands, uses_pipelines }),
        ))
    };
    specs.iter().filter(is_first).filter_map(graph).collect()
}

impl Scheduler {
    /// The dependency graph that a job run belongs to, if any.
    pub(super) fn graph_of(&self, id: RunId) -> Option<&Graph> {
        let first = self.state.run(self.state.run(id)?.graph(id))?;
        self.graphs.get(&first.job).map(|graph| &**graph)
    }

    /// The jobs of the dependency graph that begins with `root`, or only `root` if it begins none.
    pub(super) fn steps_of<'a>(&'a self, root: &'a JobName) -> &'a [JobName] {
        self.graphs.get(root).map_or(std::slice::from_ref(root), |graph| &graph.jobs)
    }

    /// Re-evaluates all unfinished runs of dependency graphs, since a step that one of them waits
    /// for may have been deleted.
    pub(super) fn review_open_graphs(&mut self) {
        for (first, _) in self.state.runs().filter(|(_, run)| run.open && run.ending().is_some()) {
            self.graph_progress.ended.entry(first).or_default();
        }
    }

    /// Starts or skips the dependents of all steps that have ended. Returns the jobs whose run
    /// history is trimmed only when their whole dependency graph run ends.
    pub(super) fn follow_graphs(&mut self, now: Timestamp) -> BTreeSet<JobName> {
        let mut trimmed_later = BTreeSet::new();
        while let Some((first, ended)) = self.graph_progress.ended.pop_first() {
            let graph = self.state.run(first).and_then(|run| self.graphs.get(&run.job)).cloned();
            if graph.as_ref().is_none_or(|graph| !self.start_dependents(graph, first, &ended, now))
            {
                self.follow(first, now);
            }
            if graph.is_some_and(|graph| graph.jobs.len() > LARGE_GRAPH) {
                trimmed_later.extend(ended);
            }
        }
        trimmed_later
    }

    /// The fast path of [`Self::follow`]: starts the direct dependents of the ended steps without
    /// reading the whole graph. Returns `false`, changing nothing, if a step must be skipped or the
    /// graph run is complete.
    fn start_dependents(
        &mut self,
        graph: &Graph,
        first: RunId,
        ended: &BTreeSet<JobName>,
        now: Timestamp,
    ) -> bool {
        let run = self.state.run(first).filter(|_| self.graph_progress.followed.contains(&first));
        let Some(scheduled) = run.map(|run| run.scheduled) else { return false };
        let step =
            |node: NodeId| self.step(&self.runs_in_graph(&graph.jobs[node.0 as usize], first));
        let ended = ended.iter().filter_map(|job| graph.nodes.get(job));
        let dependents: BTreeSet<_> =
            ended.flat_map(|node| graph.dag.dependents(*node)).copied().collect();
        let mut starts = Vec::new();
        for node in dependents.into_iter().filter(|node| step(*node) == Step::Waiting) {
            match graph.dag.verdict(node, step) {
                Verdict::Wait => {}
                Verdict::Run => starts.push(node),
                Verdict::End(_) => return false,
            }
        }
        // The last steps end last, so this search usually stops at once.
        let is_complete = (0..graph.jobs.len() as u32).rev().all(|node| match step(NodeId(node)) {
            Step::Waiting | Step::Running => false,
            Step::Ended(_) => true,
            Step::Several(runs) => runs.unfinished == 0,
        });
        for node in starts {
            self.create(&graph.jobs[node.0 as usize], scheduled, None, Cause::After(first), now);
        }
        !is_complete
    }

    /// Starts or skips the dependents of a run that has ended.
    pub(super) fn follow(&mut self, id: RunId, now: Timestamp) {
        let Some(first) = self.state.run(id).map(|run| run.graph(id)) else { return };
        let Some(run) = self.state.run(first).filter(|run| run.open) else { return };
        let scheduled = run.scheduled;
        let Some(graph) = self.graphs.get(&run.job).cloned() else {
            return self.record(Change::Open(first, false));
        };
        self.graph_progress.followed.insert(first);
        let runs: Vec<Vec<RunId>> =
            graph.jobs.iter().map(|job| self.runs_in_graph(job, first)).collect();
        let (progress, starts) =
            DagRun::resume(&graph.dag, runs.iter().map(|it| self.step(it)).collect());
        for (node, job) in (0..).map(NodeId).zip(&graph.jobs) {
            let ending = match progress.outcome(node) {
                Some(Outcome::Skipped) => Ending::Skipped,
                Some(_) => Ending::UpstreamFailed,
                None => continue,
            };
            if runs[node.0 as usize].is_empty() {
                let run = self.state.next_run();
                let (job, cause) = (job.clone(), Cause::After(first));
                let (open, part, after) = (false, None, None);
                let reason = self.why_left_out(&job, &graph, &progress, &runs);
                self.record(Change::Create { run, job, scheduled, cause, open, part, after });
                self.finish(run, ending, reason, now);
            }
        }
        for start in starts {
            let job = &graph.jobs[start.0 as usize];
            self.create(job, scheduled, None, Cause::After(first), now);
        }
        if progress.is_done() {
            self.record(Change::Open(first, false));
            let ending = |id: &RunId| self.state.run(*id).and_then(Run::ending);
            if runs.iter().flatten().filter_map(ending).all(|it| it.outcome() != Outcome::Failed) {
                self.alert_graph_success(first, now);
            }
            self.release_workspace(first);
            self.trim(&graph.jobs);
        }
    }

    /// Builds the status message of a job that is skipped in a dependency graph run: the
    /// dependencies that kept it from starting, and how they ended.
    fn why_left_out(
        &self,
        job: &JobName,
        graph: &Graph,
        progress: &DagRun<'_>,
        runs: &[Vec<RunId>],
    ) -> String {
        const MAX_LISTED: usize = 3;
        let Some(known) = self.known(job) else { return String::new() };
        let ending = |id: &RunId| self.state.run(*id).and_then(Run::ending);
        let endings = |on: &JobName| {
            let at = graph.nodes.get(on)?.0 as usize;
            // A dependency that is skipped in the same pass may have no run yet.
            let own = progress.outcome(NodeId(at as u32)).filter(|_| runs[at].is_empty());
            let own = own.map(|outcome| match outcome {
                Outcome::Skipped => Ending::Skipped,
                _ => Ending::UpstreamFailed,
            });
            let mut endings: Vec<Ending> = runs[at].iter().filter_map(ending).chain(own).collect();
            endings.sort_unstable_by_key(|ending| *ending as usize);
            endings.dedup();
            Some(endings)
        };
        let depends_on = known.spec.depends_on.iter();
        let all: Vec<_> = depends_on.filter_map(|on| Some((on, endings(on)?))).collect();
        let describe = |is_good: bool| {
            let ended = all.iter().flat_map(|(on, endings)| endings.iter().map(move |it| (on, it)));
            let ended = ended.filter(|(_, ending)| is_good == (**ending == Ending::Succeeded));
            ended
                .take(MAX_LISTED)
                .map(|(on, ending)| format!("{on} is {ending:?}"))
                .collect::<Vec<_>>()
        };
        let endings = [describe(false), describe(true)].into_iter().find(|it| !it.is_empty());
        format!("{} (triggerRule: {})", endings.unwrap_or_default().join(", "), known.spec.rule)
    }

    /// The runs to repeat in a failed graph run: the failed steps, and the steps downstream of
    /// them, which are recreated.
    pub(super) fn runs_to_repeat(&self, first: RunId) -> RunsToRepeat {
        let graph = self.state.run(first).and_then(|run| self.graphs.get(&run.job));
        let Some(graph) = graph else { return RunsToRepeat::default() };
        let ending = |id: &RunId| self.state.run(*id).and_then(Run::ending);
        let has_failed = |id: &RunId| self.state.run(*id).is_some_and(Run::has_failed);
        let runs: Vec<Vec<RunId>> =
            graph.jobs.iter().map(|job| self.runs_in_graph(job, first)).collect();
        let steps = || (0..).map(NodeId).zip(&runs);
        let failed = steps().filter(|(_, runs)| runs.iter().any(has_failed));
        let failed: Vec<NodeId> = failed.map(|(step, _)| step).collect();
        // Successful steps run again if their list is invalid or was dropped, or if their files are gone.
        let sources = runs.iter().flatten().filter_map(|id| self.source_of_invalid_list(*id));
        // A list may also be a parameter or an input of any repeated step.
        let steps_to_check = graph.jobs.iter().filter(|_| !failed.is_empty());
        let sources =
            sources.chain(steps_to_check.filter_map(|job| self.source_of_missing_list(job, first)));
        let mut outdated: Vec<NodeId> =
            sources.filter_map(|job| graph.nodes.get(&job).copied()).collect();
        outdated
            .extend((!failed.is_empty() && self.is_workspace_removed(first)).then_some(NodeId(0)));
        let is_after = graph.dag.after(&[&failed[..], &outdated].concat());
        let mut again = RunsToRepeat::default();
        for (step, runs) in steps() {
            if !is_after[step.0 as usize] {
                let is_outdated = |id: &RunId| outdated.contains(&step) && ending(id).is_some();
                again.failed.extend(runs.iter().filter(|id| has_failed(id) || is_outdated(id)));
            } else if runs.iter().all(|id| ending(id).is_some()) {
                again.later.extend(runs);
            }
        }
        again
    }

    /// The progress of a graph step, derived from its runs.
    fn step(&self, runs: &[RunId]) -> Step {
        let ending = |id: &RunId| self.state.run(*id).and_then(Run::ending).map(Ending::outcome);
        match runs {
            [] => Step::Waiting,
            [run] => ending(run).map_or(Step::Running, Step::Ended),
            runs => {
                let mut outcomes = Upstream::waiting(runs.len() as u32);
                runs.iter().filter_map(ending).for_each(|outcome| outcomes.end(outcome));
                Step::Several(outcomes)
            }
        }
    }

    /// The runs of a job within the dependency graph run whose root run is `first`. A job with
    /// `withItems` has several.
    pub(super) fn runs_in_graph(&self, job: &JobName, first: RunId) -> Vec<RunId> {
        let runs = self.state.runs_of(job);
        let runs = runs.active.range(first..).chain(runs.ended.range(first..)).copied();
        runs.filter(|id| self.state.run(*id).is_some_and(|run| run.graph(*id) == first)).collect()
    }
}
