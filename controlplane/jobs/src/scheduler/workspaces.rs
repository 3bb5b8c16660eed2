//! `workspace: true`: binds all commands of one dependency graph run to one worker, which keeps a
//! shared directory for them.
//!
//! The first attempt chooses the worker, which is recorded in the graph's root run. The directory
//! is removed when the graph run ends. In case a worker missed that instruction, it lists its
//! directories when it reconnects.

use std::collections::{BTreeMap, HashMap};

use documents::schedule::pipeline::is_allowed_path;
use documents::schedule::{Action, JobName, JobSpec};
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use super::model::Model;
use super::workers::{Demand, RunRequirements, Target};
use super::{Effect, Scheduler};
use crate::state::{Change, Ending, Run, RunId, State, WorkerId};

/// Time in which a worker that has shut down or was given up must return, or its workspaces are lost.
const RESTART_GRACE: SignedDuration = SignedDuration::from_secs(60);
/// Maximum number of volume paths of past and present workers that the scheduler remembers.
const MAX_OFFERED_VOLUMES: usize = 1_024;

/// The workspace directory that an attempt shares with the other steps of its dependency graph's
/// run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct WorkspaceUse {
    /// The root run of the dependency graph's run. Its ID names the workspace directory.
    pub run: RunId,
    /// Whether an earlier step has succeeded in the workspace, in which case a missing directory
    /// means that the workspace is lost.
    pub must_exist: bool,
}

/// Whether this job is of a kind that runs in its dependency graph's shared workspace directory, if
/// the graph has one.
pub(super) fn can_use_workspace(spec: &JobSpec) -> bool {
    matches!(spec.action, Action::Command(_)) && !spec.placement.every_node
}

/// The workspaces and volumes of all workers.
#[derive(Debug)]
pub(super) struct Workspaces {
    /// The worker that holds each workspace directory, by the first run of its pipeline.
    owners: BTreeMap<RunId, WorkerId>,
    /// The absent workers that hold workspaces, each with its deadline to reconnect.
    restarting: HashMap<WorkerId, Timestamp>,
    /// The volume paths that any worker has allowed containers to mount since this scheduler
    /// started.
    offered_volumes: Vec<String>,
}

impl Workspaces {
    pub(super) fn new(state: &State, now: Timestamp) -> Self {
        let owners: BTreeMap<_, _> =
            state.unpacked_runs().filter_map(|(id, run)| Some((id, run.workspace?))).collect();
        // Their workers may be restarting, and the last scheduler's deadlines are not stored.
        let restarting = owners.values().map(|worker| (*worker, restart_deadline(now))).collect();
        Self { owners, restarting, offered_volumes: Vec::new() }
    }

    /// Whether the pipeline with this first run has a directory on some worker.
    pub(super) fn is_bound(&self, first: RunId) -> bool {
        self.owners.contains_key(&first)
    }

    pub(super) fn is_on(&self, first: RunId, worker: WorkerId) -> bool {
        self.owners.get(&first) == Some(&worker)
    }

    /// Keeps a clock that was set back from extending the waits for absent workers.
    pub(super) fn limit_waits(&mut self, now: Timestamp) {
        for until in self.restarting.values_mut() {
            *until = restart_deadline(now).min(*until);
        }
    }

    pub(super) fn worker_returned(&mut self, worker: WorkerId) {
        self.restarting.remove(&worker);
    }

    /// The worker requirements of a run, including those of its dependency graph.
    pub(super) fn need(
        &self,
        model: &Model,
        id: RunId,
        run: &Run,
        spec: &JobSpec,
    ) -> RunRequirements {
        let (mut need, graph) =
            (RunRequirements::of(spec, run), model.graphs.of_run(&model.state, id));
        need.demand.needs_pipelines |= matches!(spec.action, Action::Command(_))
            && graph.as_ref().is_some_and(|it| it.uses_pipelines);
        match self.workspace_owner(model, id).map(|first| self.owners.get(&first)) {
            Some(Some(worker)) => need.target = Target::Only(*worker),
            // The first attempt chooses a worker that suits all steps.
            Some(None) => {
                graph.iter().flat_map(|it| &it.demands).for_each(|it| need.demand.include(it))
            }
            None => {}
        }
        need
    }

    /// The root run of the dependency graph run whose workspace directory this run uses.
    fn workspace_owner(&self, model: &Model, id: RunId) -> Option<RunId> {
        let run = model.state.run(id)?;
        let first = run.graph(id);
        let has_workspace =
            self.has_workspace(model, first) && can_use_workspace(&model.known(&run.job)?.spec);
        has_workspace.then_some(first)
    }

    /// Whether the graph run that begins with run `first` has a workspace, or is to get one. A run
    /// keeps its workspace if `workspace: true` is removed meanwhile.
    fn has_workspace(&self, model: &Model, first: RunId) -> bool {
        let known = || model.known(&model.state.run(first)?.job);
        self.owners.contains_key(&first)
            || known().is_some_and(|known| known.spec.pipeline.has_workspace)
    }

    /// Whether a dependency graph run with a workspace has ended, so that the workspace's files are
    /// gone.
    pub(super) fn is_workspace_removed(&self, model: &Model, first: RunId) -> bool {
        self.has_workspace(model, first)
            && !self.owners.contains_key(&first)
            && model.state.run(first).is_some_and(|run| !run.open && run.ending().is_some())
    }

    pub(super) fn workspace_use(&self, model: &Model, id: RunId) -> Option<WorkspaceUse> {
        let first = self.workspace_owner(model, id)?;
        let has_succeeded = |job: &JobName| {
            model.index.tally(&model.state, job, first).ended_as(Ending::Succeeded) > 0
                && model.known(job).is_some_and(|known| can_use_workspace(&known.spec))
        };
        let must_exist = model
            .graphs
            .of_run(&model.state, id)
            .is_some_and(|graph| graph.jobs.iter().any(has_succeeded));
        Some(WorkspaceUse { run: first, must_exist })
    }

    /// Keeps the workspaces of a worker that shuts down or is lost, since it may only be restarting.
    pub(super) fn await_restart(&mut self, worker: WorkerId, now: Timestamp) {
        self.restarting.retain(|_, until| *until > now);
        if self.owners.values().any(|owner| *owner == worker) {
            self.restarting.insert(worker, restart_deadline(now));
        }
    }

    /// The status message for a run that is waiting because the worker with its workspace directory
    /// is absent; `None` for any other run.
    pub(super) fn restart_reason(&self, model: &Model, id: RunId) -> Option<String> {
        let worker = self.owners.get(&self.workspace_owner(model, id)?)?;
        let until = self.restarting.get(worker)?;
        Some(format!("its workspace is lost unless its worker ({worker}) returns by {until:.0}"))
    }

    pub(super) fn remember_volumes(&mut self, paths: &[String]) {
        for path in paths {
            if self.offered_volumes.len() < MAX_OFFERED_VOLUMES
                && !self.offered_volumes.contains(path)
            {
                self.offered_volumes.push(path.clone());
            }
        }
    }
}

/// The time by which a worker that is absent since `now` must return to keep its workspaces.
fn restart_deadline(now: Timestamp) -> Timestamp {
    now.saturating_add(RESTART_GRACE).unwrap_or(now)
}

impl Scheduler {
    /// Binds a run's workspace to `worker`, unless the workspace is already bound. Returns whether
    /// the run may start on `worker`.
    pub(super) fn claim_workspace(&mut self, id: RunId, worker: WorkerId) -> bool {
        let Some(first) = self.workspaces.workspace_owner(&self.model, id) else { return true };
        if let Some(bound) = self.workspaces.owners.get(&first) {
            return *bound == worker;
        }
        self.workspaces.owners.insert(first, worker);
        self.record(Change::Workspace(first, Some(worker)));
        true
    }

    /// Fails a run if earlier steps of its graph ran before `workspace: true` was set, so that their
    /// files are missing. Returns whether the run was failed.
    pub(super) fn end_if_workspace_is_new(&mut self, id: RunId, now: Timestamp) -> bool {
        let is_unbound = self
            .workspaces
            .workspace_owner(&self.model, id)
            .is_some_and(|it| !self.workspaces.owners.contains_key(&it));
        let is_new = is_unbound
            && self.workspaces.workspace_use(&self.model, id).is_some_and(|it| it.must_exist);
        if is_new {
            let detail = format!(
                "earlier steps ran before `workspace: true` was set; `corelane job run --again {}` starts over",
                id.0
            );
            self.end(id, Ending::Failed, detail, now);
        }
        is_new
    }

    /// Fails a waiting run if the worker with its workspace is lost, and returns whether it did.
    /// `None` for a run without a workspace.
    pub(super) fn end_if_workspace_lost(&mut self, id: RunId, now: Timestamp) -> Option<bool> {
        let worker =
            *self.workspaces.owners.get(&self.workspaces.workspace_owner(&self.model, id)?)?;
        // The own worker of a standalone node cannot be lost, but joins after the scheduler has started.
        let is_expected = self.workers.is_incomplete
            || self.unconfirmed.contains_key(&worker)
            || self.workspaces.restarting.get(&worker).is_some_and(|until| now < *until)
            || worker == WorkerId(0) && self.reachable() == 0;
        let is_lost = self.workers.get(worker).is_none() && !is_expected;
        if is_lost {
            let detail = format!(
                "the workspace is lost with its worker ({worker}); `corelane job run --again {}` starts over",
                id.0
            );
            self.end(id, Ending::Failed, detail, now);
        }
        Some(is_lost)
    }

    /// Fails a waiting run if the only reason that no worker can take it is that none allows its
    /// volume paths. Returns whether the run was failed. If a worker that has since left allowed
    /// the paths, the run keeps waiting, since that worker may return.
    pub(super) fn end_if_volumes_refused(
        &mut self,
        id: RunId,
        need: &RunRequirements,
        now: Timestamp,
    ) -> bool {
        let RunRequirements { demand, target, .. } = need;
        let was_offered = |path: &String| is_allowed_path(path, &self.workspaces.offered_volumes);
        // A new scheduler does not know the workers that are down, and would fail a whole backlog.
        let is_task = self.model.state.run(id).is_some_and(|run| run.task.is_some());
        if is_task || demand.host_paths.iter().all(was_offered) || self.workers.is_incomplete {
            return false;
        }
        let without_volumes = Demand { host_paths: Vec::new(), ..demand.clone() };
        let is_refused = self.workers.suitable(demand, *target).is_empty()
            && !self.workers.suitable(&without_volumes, *target).is_empty();
        if is_refused {
            let paths = demand.host_paths.join(", ");
            let detail = format!("no suitable worker allows the volumes {paths} (--worker-volume)");
            self.end(id, Ending::Failed, detail, now);
        }
        is_refused
    }

    /// Removes the workspaces of all graph runs that have ended.
    pub(super) fn release_workspaces(&mut self) {
        let is_open = |first: &RunId| self.model.state.run(*first).is_some_and(|run| run.open);
        let closed: Vec<RunId> =
            self.workspaces.owners.keys().copied().filter(|it| !is_open(it)).collect();
        closed.into_iter().for_each(|first| self.release_workspace(first));
    }

    /// Removes the workspace directory of a finished dependency graph run, unless one of its runs
    /// is still active.
    pub(super) fn release_workspace(&mut self, first: RunId) {
        let Some(&worker) = self.workspaces.owners.get(&first) else { return };
        if let Some(run) = self.model.state.run(first) {
            let graph = self.model.graphs.of_run(&self.model.state, first);
            let steps = graph.as_ref().map_or(std::slice::from_ref(&run.job), |it| &it.jobs);
            if steps
                .iter()
                .any(|job| self.model.index.tally(&self.model.state, job, first).active > 0)
            {
                return;
            }
            self.record(Change::Workspace(first, None));
        }
        self.workspaces.owners.remove(&first);
        self.effects.push(Effect::RemoveWorkspace(worker, first));
    }
}
