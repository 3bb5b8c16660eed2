//! The dependency graph of jobs, and the progress of one run through it.
//!
//! Decides which jobs may run once others have ended, and rejects cycles. Starts nothing itself.

use std::collections::HashMap;
use std::fmt;

use super::trigger_rule::{Outcome, TriggerRule, Upstream, Verdict};
use crate::suggest::nearest;

/// A job and its dependencies, as declared in its document.
#[derive(Clone, Copy, Debug)]
pub struct Node<'a> {
    /// The job's name.
    pub name: &'a str,
    /// Names of the jobs that this one depends on.
    pub depends_on: &'a [&'a str],
    /// The outcomes of its dependencies that let the job run.
    pub rule: TriggerRule,
}

/// The index of a job in the list from which its graph was built.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub u32);

/// An acyclic dependency graph of jobs.
#[derive(Debug)]
pub struct Dag {
    rules: Vec<TriggerRule>,
    /// The number of dependencies of each job.
    upstream: Vec<u32>,
    /// The dependencies of each job.
    dependencies: Vec<Vec<NodeId>>,
    /// The direct dependents of each job.
    downstream: Vec<Vec<NodeId>>,
}

/// Why the declared dependencies do not form a valid graph.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DagError {
    /// Two jobs have this name.
    Duplicate(String),
    /// A job depends on one that does not exist.
    Unknown {
        /// The job that declares the dependency.
        job: String,
        /// The missing dependency.
        depends_on: String,
        /// A similar name to suggest.
        suggestion: Option<String>,
    },
    /// A dependency cycle. Each job depends on the next, and the last equals the first.
    Cycle(Vec<String>),
}

impl fmt::Display for DagError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Duplicate(name) => write!(f, "there are two jobs named {name}"),
            Self::Unknown { job, depends_on, suggestion } => {
                write!(f, "{job} depends on {depends_on}, which there is not")?;
                suggestion
                    .as_ref()
                    .map_or(Ok(()), |suggestion| write!(f, "; did you mean {suggestion}?"))
            }
            Self::Cycle(path) => {
                write!(f, "jobs depend on each other in a loop: {}", path.join(" -> "))
            }
        }
    }
}

impl std::error::Error for DagError {}

impl Dag {
    /// Builds the dependency graph of the given jobs. A dependency that is named twice counts once.
    ///
    /// # Errors
    /// For the first duplicate or unknown name, or for a cycle.
    pub fn new(nodes: &[Node<'_>]) -> Result<Self, DagError> {
        let mut ids = HashMap::with_capacity(nodes.len());
        for (id, node) in (0..).map(NodeId).zip(nodes) {
            if ids.insert(node.name, id).is_some() {
                return Err(DagError::Duplicate(node.name.into()));
            }
        }
        let mut dag = Self {
            rules: nodes.iter().map(|node| node.rule).collect(),
            upstream: Vec::with_capacity(nodes.len()),
            dependencies: Vec::with_capacity(nodes.len()),
            downstream: vec![Vec::new(); nodes.len()],
        };
        for (id, node) in (0..).map(NodeId).zip(nodes) {
            let ids = node.depends_on.iter().map(|name| {
                ids.get(name).copied().ok_or_else(|| DagError::Unknown {
                    job: node.name.into(),
                    depends_on: (*name).into(),
                    suggestion: nearest(name, nodes.iter().map(|node| node.name))
                        .map(str::to_owned),
                })
            });
            let mut depends_on = ids.collect::<Result<Vec<_>, _>>()?;
            depends_on.sort_unstable();
            depends_on.dedup();
            dag.upstream.push(depends_on.len() as u32);
            for up in &depends_on {
                dag.downstream[up.0 as usize].push(id);
            }
            dag.dependencies.push(depends_on);
        }
        match dag.cycle() {
            None => Ok(dag),
            Some(path) => {
                let name = |id: &NodeId| nodes[id.0 as usize].name.to_owned();
                Err(DagError::Cycle(path.iter().map(name).collect()))
            }
        }
    }

    /// The jobs that depend on a job directly.
    #[must_use]
    pub fn dependents(&self, job: NodeId) -> &[NodeId] {
        &self.downstream[job.0 as usize]
    }

    /// Evaluates the trigger rule of a waiting job, given the progress of its dependencies.
    pub fn verdict(&self, job: NodeId, step: impl Fn(NodeId) -> Step) -> Verdict {
        let at = job.0 as usize;
        let mut upstream = Upstream::waiting(self.upstream[at]);
        for dependency in &self.dependencies[at] {
            match step(*dependency) {
                Step::Waiting | Step::Running => {}
                Step::Ended(outcome) => upstream.end(outcome),
                Step::Several(runs) => upstream.split(runs),
            }
        }
        self.rules[at].decide(upstream)
    }

    /// For each job, whether it depends on one of `jobs`, directly or transitively.
    #[must_use]
    pub fn after(&self, jobs: &[NodeId]) -> Vec<bool> {
        let (mut is_after, mut open) = (vec![false; self.rules.len()], jobs.to_vec());
        while let Some(job) = open.pop() {
            for down in &self.downstream[job.0 as usize] {
                if !std::mem::replace(&mut is_after[down.0 as usize], true) {
                    open.push(*down);
                }
            }
        }
        is_after
    }

    /// Finds a cycle. Kahn's algorithm leaves only cycles and their dependents, so following
    /// dependencies from any remaining job ends in a cycle.
    fn cycle(&self) -> Option<Vec<NodeId>> {
        let mut waits_for = self.upstream.clone();
        let mut free: Vec<usize> = (0..waits_for.len()).filter(|id| waits_for[*id] == 0).collect();
        while let Some(id) = free.pop() {
            for down in &self.downstream[id] {
                let waits_for = &mut waits_for[down.0 as usize];
                *waits_for -= 1;
                if *waits_for == 0 {
                    free.push(down.0 as usize);
                }
            }
        }
        // One remaining dependency of each remaining job.
        let mut waited_for: Vec<Option<NodeId>> = vec![None; waits_for.len()];
        for (id, downstream) in (0..).map(NodeId).zip(&self.downstream) {
            if waits_for[id.0 as usize] > 0 {
                downstream.iter().for_each(|down| waited_for[down.0 as usize] = Some(id));
            }
        }
        let mut at = NodeId(waits_for.iter().position(|waits_for| *waits_for > 0)? as u32);
        let (mut path, mut seen) = (Vec::new(), vec![None; waits_for.len()]);
        while seen[at.0 as usize].is_none() {
            seen[at.0 as usize] = Some(path.len());
            path.push(at);
            at = waited_for[at.0 as usize]?;
        }
        path.drain(..seen[at.0 as usize]?);
        path.push(at);
        Some(path)
    }
}

/// The progress of one run through a dependency graph of jobs. Decides which jobs start as others
/// end.
#[derive(Debug)]
pub struct DagRun<'a> {
    dag: &'a Dag,
    upstream: Vec<Upstream>,
    states: Vec<Step>,
    unfinished: usize,
}

/// The progress of one job in a graph run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The job waits for its dependencies.
    Waiting,
    /// The job has started.
    Running,
    /// The job has ended.
    Ended(Outcome),
    /// The job fans out into one run per item, with these counts of outcomes so far. Each run
    /// counts as a separate dependency for the job's dependents.
    Several(Upstream),
}

impl<'a> DagRun<'a> {
    /// Starts a graph run, and returns it with the jobs that start immediately.
    #[must_use]
    pub fn new(dag: &'a Dag) -> (Self, Vec<NodeId>) {
        Self::resume(dag, vec![Step::Waiting; dag.rules.len()])
    }

    /// Resumes a run from the progress of each job. Also returns the jobs that start now.
    #[must_use]
    pub fn resume(dag: &'a Dag, steps: Vec<Step>) -> (Self, Vec<NodeId>) {
        assert_eq!(steps.len(), dag.rules.len(), "a step for each job");
        let mut upstream: Vec<_> =
            dag.upstream.iter().map(|jobs| Upstream::waiting(*jobs)).collect();
        let mut unfinished = steps.len();
        for (step, downstream) in steps.iter().zip(&dag.downstream) {
            match step {
                Step::Waiting | Step::Running => {}
                Step::Ended(outcome) => {
                    unfinished -= 1;
                    downstream.iter().for_each(|down| upstream[down.0 as usize].end(*outcome));
                }
                Step::Several(runs) => {
                    unfinished -= usize::from(runs.unfinished == 0);
                    downstream.iter().for_each(|down| upstream[down.0 as usize].split(*runs));
                }
            }
        }
        let all = (0..steps.len() as u32).map(NodeId).collect();
        let mut run = Self { dag, upstream, states: steps, unfinished };
        let starts = run.settle(all);
        (run, starts)
    }

    /// Records the end of a running job, and returns the jobs that start now. Other jobs may be
    /// skipped as a result. Does nothing if the job was not running.
    pub fn end(&mut self, job: NodeId, outcome: Outcome) -> Vec<NodeId> {
        if self.states.get(job.0 as usize) != Some(&Step::Running) {
            return Vec::new();
        }
        let concerned = self.record(job, outcome);
        self.settle(concerned)
    }

    /// How a job ended, if it has.
    #[must_use]
    pub fn outcome(&self, job: NodeId) -> Option<Outcome> {
        match self.states.get(job.0 as usize)? {
            Step::Ended(outcome) => Some(*outcome),
            _ => None,
        }
    }

    /// Whether each job has an outcome.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.unfinished == 0
    }

    /// Evaluates the trigger rules of the waiting jobs in `concerned`, and returns the jobs that
    /// start now. If a job ends without running, its dependents are evaluated too.
    fn settle(&mut self, mut concerned: Vec<NodeId>) -> Vec<NodeId> {
        let mut starts = Vec::new();
        while let Some(job) = concerned.pop() {
            let at = job.0 as usize;
            if self.states[at] != Step::Waiting {
                continue;
            }
            match self.dag.rules[at].decide(self.upstream[at]) {
                Verdict::Wait => {}
                Verdict::Run => {
                    self.states[at] = Step::Running;
                    starts.push(job);
                }
                Verdict::End(outcome) => concerned.extend(self.record(job, outcome)),
            }
        }
        starts.sort_unstable();
        starts
    }

    /// Records an outcome, and returns the job's dependents.
    fn record(&mut self, job: NodeId, outcome: Outcome) -> Vec<NodeId> {
        self.states[job.0 as usize] = Step::Ended(outcome);
        self.unfinished -= 1;
        let downstream = self.dag.downstream[job.0 as usize].clone();
        for down in &downstream {
            self.upstream[down.0 as usize].end(outcome);
        }
        downstream
    }
}
