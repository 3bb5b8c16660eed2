//! The capacity that workers offer, and the resources that attempts require.

use std::collections::BTreeMap;

use documents::resources::split_name;
use documents::schedule::JobName;
use documents::schedule::pipeline::{Volume, is_allowed_path};
use documents::schedule::spec::{Action, JobSpec, Strategy};
use serde::{Deserialize, Serialize};

use super::fan_out::mentions_inputs;
use super::returning::is_command_lost_in_crash;
use crate::shares;
use crate::state::{Run, RunId, WorkerId};
pub(super) use documents::job_index::kind;

/// The [`kind`] of attempts that are HTTP requests.
const REQUESTS: usize = 1;

/// The capacity and the properties of a worker.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Offer {
    /// The maximum number of commands at a time; 0 if the worker runs none.
    pub commands: u32,
    /// The maximum number of HTTP requests at a time.
    pub requests: u32,
    /// CPU in thousandths of a processor.
    pub cpu: u32,
    /// Memory in bytes.
    pub memory: u64,
    /// Labels for the `nodeSelector` of jobs.
    pub labels: BTreeMap<String, String>,
    /// The name of a light worker.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The namespaces to which the worker's token limits it; empty for all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub namespaces: Vec<String>,
    /// Whether the worker has a container engine.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub containers: bool,
    /// Whether the worker's release has volumes, workspaces, and the files for lists and inputs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub pipelines: bool,
    /// Whether the worker's release passes the IDs and bodies of tasks on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub tasks: bool,
    /// The paths at or below which containers may mount volumes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
    /// Whether a command that runs out of memory can take the worker's node with it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shares_fate: bool,
}

/// The properties and the capacity that an attempt requires of its worker.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Demand {
    pub(super) kind: usize,
    pub(super) cpu: u32,
    pub(super) memory: u64,
    pub(super) labels: Vec<(String, String)>,
    /// The job's namespace; `None` for any namespace that no worker's token names.
    pub(super) namespace: Option<String>,
    pub(super) needs_engine: bool,
    /// Whether the worker must offer [`Offer::pipelines`].
    pub(super) needs_pipelines: bool,
    /// Whether the worker must offer [`Offer::tasks`].
    pub(super) needs_tasks: bool,
    /// The paths of the worker that the attempt mounts.
    pub(super) host_paths: Vec<String>,
    /// Whether the attempt takes a spare slot instead of an ordinary one.
    pub(super) is_spare: bool,
}

/// Which of the suitable workers may take a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Target {
    Any,
    /// Every suitable worker: an `everyNode` run that has not been split yet.
    Every,
    /// Only this worker: one part of a split `everyNode` run.
    Only(WorkerId),
}

/// A run's resource demand and placement constraints. Runs with equal needs share a queue.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct RunRequirements {
    pub(super) demand: Demand,
    pub(super) target: Target,
    pub(super) strategy: Strategy,
    /// Workers of earlier attempts, the latest last. Other workers are preferred, since the fault
    /// may be the node's.
    pub(super) avoided: Vec<WorkerId>,
    /// The worker that has crashed during the run's latest command.
    pub(super) crashed: Option<WorkerId>,
    /// The run's job, if that has had its share of the spare slots. Its runs then wait in a queue of
    /// their own, so that other jobs can pass them.
    pub(super) over_share: Option<JobName>,
}

/// A reservation of a worker's CPU and memory for a waiting run, which keeps lower-priority runs
/// off the worker until that run fits.
#[derive(Clone, Debug)]
pub(super) struct Reservation {
    pub(super) demand: Demand,
    pub(super) priority: i32,
    pub(super) run: RunId,
}

/// A worker's load: the utilization of its scarcest resource in thousandths, and its number of
/// attempts.
pub(super) type Load = (u64, u32);

/// A connected worker, and how much of its capacity is in use.
#[derive(Clone, Debug, Default)]
pub(super) struct Worker {
    pub(super) session: u64,
    pub(super) offer: Offer,
    pub(super) is_light: bool,
    /// Whether the worker accepts no further attempts.
    pub(super) is_closed: bool,
    /// Whether the worker is silent together with most others, and keeps its attempts meanwhile.
    pub(super) is_silent: bool,
    /// The number of attempts that the worker has not received yet.
    pub(super) orders_in_flight: u32,
    pub(super) max_orders_in_flight: Option<u32>,
    /// The number of running commands, and the number of running HTTP requests.
    pub(super) taken: [u32; 2],
    /// The part of `taken` that tasks hold.
    pub(super) taken_by_tasks: [u32; 2],
    /// Like `taken`, for the attempts in spare slots.
    pub(super) spare_taken: [u32; 2],
    pub(super) cpu: u32,
    pub(super) memory: u64,
}

impl Demand {
    pub(super) fn of(spec: &JobSpec) -> Self {
        let (limits, needs_engine, volumes) = match &spec.action {
            Action::Command(command) => {
                (command.limits, command.image.is_some(), &command.volumes[..])
            }
            Action::Http(_) => Default::default(),
        };
        Self {
            kind: kind(spec),
            cpu: limits.cpu.unwrap_or_default(),
            memory: limits.memory.unwrap_or_default(),
            labels: spec.placement.labels.clone(),
            namespace: Some(split_name(&spec.name).0.into()),
            needs_engine,
            needs_pipelines: !volumes.is_empty()
                || mentions_inputs(spec)
                || spec.pipeline.has_workspace && kind(spec) != REQUESTS,
            needs_tasks: false,
            host_paths: volumes.iter().filter_map(Volume::host_path).cloned().collect(),
            is_spare: false,
        }
    }

    /// Merges in the worker properties that another attempt requires, except for its capacity
    /// demand.
    pub(super) fn include(&mut self, other: &Self) {
        self.needs_engine |= other.needs_engine;
        self.labels.extend(other.labels.iter().cloned());
        self.labels.sort_unstable();
        self.labels.dedup();
        self.host_paths.extend(other.host_paths.iter().cloned());
        self.host_paths.sort_unstable();
        self.host_paths.dedup();
    }

    pub(super) fn has_limits(&self) -> bool {
        self.cpu > 0 || self.memory > 0
    }
}

impl RunRequirements {
    pub(super) fn of(spec: &JobSpec, run: &Run) -> Self {
        let target = match run.part.as_ref().map(|part| part.item.parse()) {
            _ if !spec.placement.every_node || run.task.is_some() => Target::Any,
            None if run.tries.is_none() => Target::Every,
            Some(Ok(worker)) => Target::Only(WorkerId(worker)),
            // The run is older than the job's `everyNode`.
            None | Some(Err(_)) => Target::Any,
        };
        let mut avoided = Vec::new();
        // A failed check is no sign of a faulty worker.
        for worker in run.workers.iter().filter(|_| spec.check_interval().is_none()) {
            avoided.retain(|other| other != worker);
            avoided.push(*worker);
        }
        let demand = Demand { needs_tasks: run.task.is_some(), ..Demand::of(spec) };
        let crashed = is_command_lost_in_crash(spec, run, &run.detail).then(|| run.worker());
        let strategy = spec.placement.strategy;
        Self { demand, target, strategy, avoided, crashed, over_share: None }
    }
}

impl Reservation {
    /// Whether this reservation keeps an attempt with `demand` and `priority` off the worker.
    pub(super) fn blocks(&self, demand: &Demand, priority: i32) -> bool {
        let kept = &self.demand;
        self.priority > priority
            && (demand.cpu > 0 && kept.cpu > 0 || demand.memory > 0 && kept.memory > 0)
    }
}

impl Worker {
    pub(super) fn slots(&self, kind: usize) -> u32 {
        [self.offer.commands, self.offer.requests][kind]
    }

    /// The free spare slots for `demand`. They are a part of the slots that tasks hold, so a worker
    /// without tasks has none.
    pub(super) fn free_spare_slots(&self, demand: &Demand) -> usize {
        let held = self.taken_by_tasks[demand.kind] as usize;
        let reserved = if demand.needs_tasks { 0 } else { shares::reserved(held) };

        (shares::spare(held) + reserved).saturating_sub(self.spare_taken[demand.kind] as usize)
    }

    pub(super) fn has_free_slot(&self, demand: &Demand) -> bool {
        match demand.is_spare {
            false => self.taken[demand.kind] < self.slots(demand.kind),
            true => self.free_spare_slots(demand) > 0,
        }
    }

    /// Applies `change` to each count of slots that an attempt with this demand is part of.
    pub(super) fn count_slot(&mut self, demand: &Demand, change: fn(u32) -> u32) {
        let taken = if demand.is_spare { &mut self.spare_taken } else { &mut self.taken };
        taken[demand.kind] = change(taken[demand.kind]);

        if demand.needs_tasks && !demand.is_spare {
            self.taken_by_tasks[demand.kind] = change(self.taken_by_tasks[demand.kind]);
        }
    }

    /// Whether the worker, if idle, could take an attempt with this demand.
    pub(super) fn suits(&self, demand: &Demand) -> bool {
        let Offer { labels, namespaces, containers, pipelines, volumes, .. } = &self.offer;
        // Loopback addresses and routes in URLs mean a node, unless the job selects workers.
        let is_for_nodes = demand.kind == REQUESTS && demand.labels.is_empty();
        self.slots(demand.kind) > 0
            && !(self.is_light && is_for_nodes)
            && (*containers || !demand.needs_engine)
            && (*pipelines || !demand.needs_pipelines)
            && (self.offer.tasks || !demand.needs_tasks)
            && demand.host_paths.iter().all(|path| is_allowed_path(path, volumes))
            && (namespaces.is_empty()
                || demand.namespace.as_ref().is_some_and(|it| namespaces.contains(it)))
            && demand.labels.iter().all(|(name, value)| labels.get(name) == Some(value))
    }

    pub(super) fn has_full_window(&self) -> bool {
        self.max_orders_in_flight.is_some_and(|max| self.orders_in_flight >= max)
    }

    pub(super) fn has_room(&self, demand: &Demand) -> bool {
        !self.is_closed
            && !self.is_silent
            && !self.has_full_window()
            && self.has_free_slot(demand)
            && demand.cpu <= self.offer.cpu.saturating_sub(self.cpu)
            && demand.memory <= self.offer.memory.saturating_sub(self.memory)
    }

    pub(super) fn load(&self, kind: usize) -> Load {
        let share = |taken: u64, of: u64| (taken * 1_000).checked_div(of).unwrap_or_default();
        let scarcest = share(self.taken[kind].into(), self.slots(kind).into())
            .max(share(self.cpu.into(), self.offer.cpu.into()))
            .max(share(self.memory >> 10, self.offer.memory >> 10));
        (scarcest, self.taken[kind])
    }
}
