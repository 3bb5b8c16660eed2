//! Jobs that depend on each other, and a run of them all.
//!
//! Owns the order: which job may run once others have ended. Cycles are refused with their path.
//! Starts nothing.

use std::collections::HashMap;
use std::fmt;

use super::trigger_rule::{Outcome, TriggerRule, Upstream, Verdict};
use crate::suggest::nearest;

/// A job as its document tells of it.
#[derive(Clone, Copy, Debug)]
pub struct Node<'a> {
    /// Its name.
    pub name: &'a str,
    /// Names of the jobs that it waits for.
    pub depends_on: &'a [&'a str],
    /// What it takes of their outcomes.
    pub rule: TriggerRule,
}

/// A job of a graph, by its place in the list that the graph was made of.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub u32);

/// Jobs in which none waits for itself.
#[derive(Debug)]
pub struct Dag {
    rules: Vec<TriggerRule>,
    /// How many jobs each waits for.
    upstream: Vec<u32>,
    /// The jobs that each waits for.
    dependencies: Vec<Vec<NodeId>>,
    /// Which jobs wait for each.
    downstream: Vec<Vec<NodeId>>,
}

/// Why jobs are no graph that can run. Who wrote them is to blame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DagError {
    /// Two jobs have this name.
    Duplicate(String),
    /// A job depends on one that there is not.
    Unknown {
        /// The job.
        job: String,
        /// What it depends on.
        depends_on: String,
        /// What was probably meant.
        meant: Option<String>,
    },
    /// Each of these waits for the next, and the last is the first again.
    Cycle(Vec<String>),
}

impl fmt::Display for DagError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Duplicate(name) => write!(f, "there are two jobs named {name}"),
            Self::Unknown { job, depends_on, meant } => {
                write!(f, "{job} depends on {depends_on}, which there is not")?;
                meant.as_ref().map_or(Ok(()), |meant| write!(f, "; did you mean {meant}?"))
            }
            Self::Cycle(path) => {
                write!(f, "jobs depend on each other in a loop: {}", path.join(" -> "))
            }
        }
    }
}

impl std::error::Error for DagError {}

impl Dag {
    /// The graph of these jobs. A dependency that is named twice counts once.
    ///
    /// # Errors
    /// The first name that is wrong, or a cycle.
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
                    meant: nearest(name, nodes.iter().map(|node| node.name)).map(str::to_owned),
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

    /// What the trigger rule of a waiting job says, given the progress of each of its dependencies.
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

    /// Whether each job waits for one of these, or for one that does.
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

    /// Takes away jobs that wait for none that is left (Kahn). What stays are cycles and what
    /// waits for them, so that walking against the arrows from there ends in a cycle.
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
        // One job that each of the rest waits for.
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

/// A run of all jobs of a graph.
#[derive(Debug)]
pub struct DagRun<'a> {
    dag: &'a Dag,
    upstream: Vec<Upstream>,
    states: Vec<Step>,
    unfinished: usize,
}

/// How far a job of a run is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// It waits for others.
    Waiting,
    /// It has been started.
    Running,
    /// It has an outcome.
    Ended(Outcome),
    /// It has several runs, and these outcomes so far; each counts for the jobs that wait for it.
    Several(Upstream),
}

impl<'a> DagRun<'a> {
    /// A new run, and the jobs that start at once.
    #[must_use]
    pub fn new(dag: &'a Dag) -> (Self, Vec<NodeId>) {
        Self::resume(dag, vec![Step::Waiting; dag.rules.len()])
    }

    /// A run that is so far, with a step for each job of the graph, and the jobs that start now.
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

    /// A job that was running has ended; returns those that start now. Others may have got an
    /// outcome without having run. A job that was not running changes nothing.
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

    /// Asks the rules of waiting jobs, and those of what waits for jobs that ended by that.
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

    /// Notes an outcome; returns the jobs that wait for it.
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
