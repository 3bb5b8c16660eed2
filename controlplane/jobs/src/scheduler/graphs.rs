//! The dependency graphs: those of the documents, and those that runs have kept from earlier ones.

use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use documents::job_index::Jobs;
use documents::schedule::{Dag, ItemSource, JobName, JobSpec, Node, NodeId, TriggerRule};
use jiff::{SignedDuration, Timestamp};

use super::workers::Demand;
use super::workspaces::can_use_workspace;
use crate::FastMap;
use crate::state::{GraphRef, GraphShape, RunId, State, StepShape};

/// A first job and all its transitive dependents.
#[derive(Debug)]
pub(super) struct Graph {
    pub(super) shape: Arc<GraphShape>,
    /// The jobs by node index. The first job comes first.
    pub(super) jobs: Vec<JobName>,
    pub(super) nodes: HashMap<JobName, NodeId>,
    pub(super) dag: Dag,
    /// For each step, the keys of its output values that `withItemsFrom` refers to.
    pub(super) lists: HashMap<JobName, Vec<String>>,
    /// The distinct worker requirements of the steps that use the graph's shared workspace
    /// directory; empty without a workspace.
    pub(super) demands: BTreeSet<Demand>,
    /// Whether the graph uses `workspace` or `withItemsFrom`, which workers of earlier releases do
    /// not support.
    pub(super) uses_pipelines: bool,
}

impl StepShape {
    fn of(spec: &JobSpec) -> Self {
        Self {
            job: spec.name.clone(),
            depends_on: spec.depends_on.clone(),
            rule: spec.rule.to_string(),
            items_from: spec.pipeline.items_from.clone().map(|it| (it.job, it.value)),
            action: crc32c::crc32c(&serde_json::to_vec(&spec.action).unwrap_or_default()),
        }
    }

    pub(super) fn trigger_rule(&self) -> TriggerRule {
        self.rule.parse().unwrap_or_default()
    }

    /// Whether the step also runs in a pipeline that was cancelled.
    pub(super) fn is_clean_up(&self) -> bool {
        use TriggerRule::{AllDone, AllDoneMinOneSuccess, AllFailed, OneFailed};
        !self.depends_on.is_empty()
            && matches!(self.trigger_rule(), AllDone | AllDoneMinOneSuccess | AllFailed | OneFailed)
    }
}

impl Graph {
    /// `None` if the shape has a cycle or an unknown name, which checked documents never have.
    fn new(
        shape: Arc<GraphShape>,
        spec_of: impl Fn(&JobName) -> Option<Arc<JobSpec>>,
    ) -> Option<Self> {
        let on: Vec<Vec<&str>> = shape
            .steps
            .iter()
            .map(|step| step.depends_on.iter().map(|on| &**on).collect())
            .collect();
        let nodes = shape.steps.iter().zip(&on);
        let nodes: Vec<_> = nodes
            .map(|(step, on)| Node { name: &step.job, depends_on: on, rule: step.trigger_rule() })
            .collect();
        let dag = Dag::new(&nodes).ok()?;
        let jobs: Vec<_> = shape.steps.iter().map(|step| step.job.clone()).collect();
        let nodes = jobs.iter().cloned().zip((0..).map(NodeId)).collect();
        let mut lists: HashMap<_, Vec<_>> = HashMap::new();
        for (job, value) in shape.steps.iter().filter_map(|step| step.items_from.clone()) {
            lists.entry(job).or_default().push(value);
        }
        let has_workspace = spec_of(jobs.first()?).is_some_and(|it| it.pipeline.has_workspace);
        let users = jobs.iter().filter(|_| has_workspace).filter_map(spec_of);
        let demands = users.filter(|it| can_use_workspace(it)).map(|it| Demand::of(&it)).collect();
        let uses_pipelines = has_workspace || !lists.is_empty();
        Some(Self { shape, jobs, nodes, dag, lists, demands, uses_pipelines })
    }

    pub(super) fn step(&self, job: &str) -> Option<&StepShape> {
        self.shape.steps.get(self.nodes.get(job)?.0 as usize)
    }

    /// A job as a step of this graph: its current document, with the dependencies of the graph.
    pub(super) fn step_spec(&self, spec: Arc<JobSpec>) -> Arc<JobSpec> {
        let Some(step) = self.step(&spec.name) else { return spec };
        let items_from = step.items_from.clone().map(|(job, value)| ItemSource { job, value });
        if step.depends_on == spec.depends_on && items_from == spec.pipeline.items_from {
            return spec;
        }
        let mut spec = JobSpec::clone(&spec);
        (spec.depends_on, spec.pipeline.items_from) = (step.depends_on.clone(), items_from);
        Arc::new(spec)
    }

    /// This graph's shape for a run that began with `old`. Steps of `old` that have ended and were
    /// renamed since keep their names, so that they do not run again.
    pub(super) fn continuing(
        &self,
        old: &Self,
        has_ended: impl Fn(&JobName) -> bool,
    ) -> GraphShape {
        let gone = old.shape.steps.iter().filter(|it| !self.nodes.contains_key(&it.job));
        let mut gone: Vec<_> = gone.filter(|step| has_ended(&step.job)).collect();
        let mut old_names = HashMap::new();
        for new in self.shape.steps.iter().filter(|it| !old.nodes.contains_key(&it.job)) {
            if let Some(at) = gone.iter().position(|old| old.action == new.action) {
                old_names.insert(&new.job, &gone.remove(at).job);
            }
        }
        let name = |job: &JobName| old_names.get(job).map_or(job, |old| *old).clone();
        let renamed = |step: &StepShape| StepShape {
            job: name(&step.job),
            depends_on: step.depends_on.iter().map(name).collect(),
            items_from: step.items_from.as_ref().map(|(job, value)| (name(job), value.clone())),
            ..step.clone()
        };
        GraphShape::new(self.shape.steps.iter().map(renamed).collect())
    }
}

/// How long new runs refer to a stored graph. A member that has just been upgraded lacks the earlier
/// ones, and gets one within this time.
const MAX_REFERENCE_AGE: SignedDuration = SignedDuration::from_secs(10);

/// Finds the graph of a job or of a run.
#[derive(Debug, Default)]
pub(super) struct Graphs {
    jobs: Jobs,
    /// The graphs of the documents, by their first job. A job without dependents has none.
    current: HashMap<JobName, Arc<Graph>>,
    /// The graphs that runs have kept, by the ID of their shape. Filled on demand.
    kept: RefCell<FastMap<u64, Option<Arc<Graph>>>>,
    /// The latest run of each first job, to whose graph the next one can refer, and the time at which
    /// that graph was last stored in full.
    latest: HashMap<JobName, (RunId, Timestamp)>,
}

impl Graphs {
    pub(super) fn new(jobs: &Jobs) -> Self {
        let specs = jobs.in_graphs();
        let by_name: HashMap<_, _> = specs.iter().map(|spec| (&spec.name, spec)).collect();
        let mut followers: HashMap<&JobName, Vec<&Arc<JobSpec>>> = HashMap::new();
        for spec in &specs {
            spec.depends_on.iter().for_each(|on| followers.entry(on).or_default().push(spec));
        }
        let graph = |first: &Arc<JobSpec>| {
            let (mut members, mut at) = (vec![first], 0);
            let mut seen = HashSet::from([&first.name]);
            while at < members.len() {
                let next = followers.get(&members[at].name).into_iter().flatten();
                members.extend(next.copied().filter(|spec| seen.insert(&spec.name)));
                at += 1;
            }
            let shape = GraphShape::new(members.iter().map(|spec| StepShape::of(spec)).collect());
            let graph = Graph::new(shape.into(), |job| by_name.get(job).copied().cloned())?;
            Some((first.name.clone(), Arc::new(graph)))
        };
        let is_first =
            |spec: &&Arc<JobSpec>| spec.depends_on.is_empty() && followers.contains_key(&spec.name);
        let current = specs.iter().filter(is_first).filter_map(graph).collect();
        Self { jobs: jobs.clone(), current, ..Self::default() }
    }

    /// The graph that begins with a job, according to the documents.
    pub(super) fn of_job(&self, root: &str) -> Option<&Arc<Graph>> {
        self.current.get(root)
    }

    /// The jobs of the graph that begins with `root`, or only `root` if it begins none.
    pub(super) fn steps_of<'a>(&'a self, root: &'a JobName) -> &'a [JobName] {
        self.of_job(root).map_or(std::slice::from_ref(root), |graph| &graph.jobs)
    }

    /// The graph that a run belongs to, if any.
    pub(super) fn of_run(&self, state: &State, id: RunId) -> Option<Arc<Graph>> {
        let first = state.run(state.run(id)?.graph(id))?;
        let current = self.of_job(&first.job);
        match first.shape().filter(|shape| current.is_none_or(|it| it.shape.id != shape.id)) {
            None => current.cloned(),
            Some(shape) => {
                let build = || Graph::new(shape.clone(), |job| self.jobs.get(job)).map(Arc::new);
                self.kept.borrow_mut().entry(shape.id).or_insert_with(build).clone()
            }
        }
    }

    /// The keys of a run's output values that later steps use as `withItemsFrom` lists.
    pub(super) fn list_keys(&self, state: &State, id: RunId) -> Vec<String> {
        let keys = || self.of_run(state, id)?.lists.get(&state.run(id)?.job).cloned();
        keys().unwrap_or_default()
    }

    /// The graph for the record of `first`, a new run of the job `root`.
    pub(super) fn keep(
        &mut self,
        state: &State,
        root: &JobName,
        first: RunId,
        now: Timestamp,
    ) -> Option<GraphRef> {
        let shape = self.of_job(root)?.shape.clone();
        let earlier = self.latest.get(root).copied().filter(|(id, stored)| {
            now.duration_since(*stored).abs() < MAX_REFERENCE_AGE
                && state
                    .unpacked_run(*id)
                    .and_then(|it| it.shape())
                    .is_some_and(|it| it.id == shape.id)
        });
        self.latest.insert(root.clone(), (first, earlier.map_or(now, |(_, stored)| stored)));
        Some(earlier.map_or(GraphRef::Shape(shape), |(id, _)| GraphRef::SameAs(id)))
    }
}
