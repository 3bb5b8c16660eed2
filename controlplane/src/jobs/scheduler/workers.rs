//! Who runs tries, and where the next one goes.
//!
//! Owns what each worker offers and what is taken of it. Knows neither jobs nor runs.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::jobs::state::{RunId, WorkerId};
pub(super) use crate::roster::kind;
use crate::schedule::spec::{Action, JobSpec, Strategy};

/// What a worker offers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[derive(schemars::JsonSchema)]
pub struct Offer {
    /// Programs at a time; 0 where it runs none.
    pub commands: u32,
    /// Requests at a time.
    pub requests: u32,
    /// Thousandths of a processor.
    pub cpu: u32,
    /// Bytes.
    pub memory: u64,
    /// What jobs may ask for, as in `disk: ssd`.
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
}

/// What a try takes. Tries that take the same wait in one queue.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Need {
    pub(super) kind: usize,
    cpu: u32,
    memory: u64,
    labels: Vec<(String, String)>,
    strategy: Strategy,
    /// Workers of earlier attempts, the latest last. Others are preferred, since the fault may be the node's.
    avoided: Vec<WorkerId>,
}

/// A worker's CPU and memory, kept from runs of lower priority until a waiting run fits.
#[derive(Clone, Debug)]
pub(super) struct Reservation {
    need: Need,
    priority: i32,
    run: RunId,
}

/// A worker, and what is taken of it.
#[derive(Clone, Debug, Default)]
pub(super) struct Worker {
    pub(super) session: u64,
    pub(super) offer: Offer,
    /// Nothing more begins there.
    pub(super) is_closed: bool,
    /// Tries of programs, and of requests.
    pub(super) taken: [u32; 2],
    pub(super) cpu: u32,
    pub(super) memory: u64,
    pub(super) reservation: Option<Reservation>,
}

/// See the module's text.
#[derive(Debug, Default)]
pub(super) struct Workers(pub(super) BTreeMap<WorkerId, Worker>);

impl Need {
    pub(super) fn of(spec: &JobSpec) -> Self {
        let limits = match &spec.action {
            Action::Command(command) => command.limits,
            Action::Http(_) => Default::default(),
        };
        Self {
            kind: kind(spec),
            cpu: limits.cpu.unwrap_or_default(),
            memory: limits.memory.unwrap_or_default(),
            labels: spec.placement.labels.clone(),
            strategy: spec.placement.strategy,
            avoided: Vec::new(),
        }
    }

    /// The same need of a run whose earlier attempts were on `workers`, in their order.
    pub(super) fn avoiding(mut self, workers: &[WorkerId]) -> Self {
        for worker in workers {
            self.avoided.retain(|other| other != worker);
            self.avoided.push(*worker);
        }
        self
    }
}

impl Worker {
    fn places(&self, kind: usize) -> u32 {
        [self.offer.commands, self.offer.requests][kind]
    }

    /// Whether it is one of those that such a try may ever go to.
    fn suits(&self, need: &Need) -> bool {
        let labels = &self.offer.labels;
        self.places(need.kind) > 0 && need.labels.iter().all(|(k, v)| labels.get(k) == Some(v))
    }

    fn has_room(&self, need: &Need) -> bool {
        !self.is_closed
            && self.taken[need.kind] < self.places(need.kind)
            && (need.cpu == 0 || self.cpu + need.cpu <= self.offer.cpu)
            && (need.memory == 0 || self.memory + need.memory <= self.offer.memory)
    }

    /// The waiting run of higher priority for which this worker keeps something that `need` takes.
    fn reserved_for(&self, need: &Need, priority: i32) -> Option<RunId> {
        let reservation =
            self.reservation.as_ref().filter(|reservation| reservation.priority > priority)?;
        let kept = &reservation.need;
        (need.cpu > 0 && kept.cpu > 0 || need.memory > 0 && kept.memory > 0)
            .then_some(reservation.run)
    }

    /// How full it is, in thousandths of what is scarcest.
    fn load(&self, kind: usize) -> u64 {
        let share = |taken: u64, of: u64| (taken * 1_000).checked_div(of).unwrap_or_default();
        share(self.taken[kind].into(), self.places(kind).into())
            .max(share(self.cpu.into(), self.offer.cpu.into()))
            .max(share(self.memory >> 10, self.offer.memory >> 10))
    }
}

impl Workers {
    /// Whether anybody runs programs, or sends requests.
    pub(super) fn can(&self, kind: usize) -> bool {
        self.0.values().any(|worker| worker.places(kind) > 0)
    }

    /// Where a try goes now, if there is a place.
    pub(super) fn place(&self, need: &Need, priority: i32) -> Option<WorkerId> {
        let need = &self.possible(need);
        let open = self.0.iter().filter(|(_, worker)| {
            worker.suits(need)
                && worker.has_room(need)
                && worker.reserved_for(need, priority).is_none()
        });
        let recency = |id: &WorkerId| need.avoided.iter().position(|avoided| avoided == id);
        let load = |worker: &Worker| (worker.load(need.kind), worker.taken[need.kind]);
        let chosen = match need.strategy {
            Strategy::Spread => open.min_by_key(|(id, worker)| (recency(id), load(worker), **id)),
            Strategy::Fit => {
                open.min_by_key(|(id, worker)| (recency(id), Reverse(load(worker)), **id))
            }
        };
        chosen.map(|(id, _)| *id)
    }

    /// Reserves the emptiest worker that is large enough for a run without a place.
    pub(super) fn reserve(&mut self, need: &Need, priority: i32, run: RunId) {
        let need = self.possible(need);
        let is_large_enough =
            |worker: &Worker| worker.offer.cpu >= need.cpu && worker.offer.memory >= need.memory;
        let open =
            self.0.values_mut().filter(|worker| !worker.is_closed && worker.reservation.is_none());
        let fitting = open.filter(|worker| worker.suits(&need) && is_large_enough(worker));
        if let Some(worker) = fitting.min_by_key(|worker| worker.load(need.kind)) {
            worker.reservation = Some(Reservation { need, priority, run });
        }
    }

    pub(super) fn release_reservations(&mut self) {
        self.0.values_mut().for_each(|worker| worker.reservation = None);
    }

    /// What asks for more than any worker has gets all of the largest one.
    fn possible(&self, need: &Need) -> Need {
        let suiting = || self.0.values().filter(|worker| worker.suits(need));
        let cpu = suiting().map(|worker| worker.offer.cpu).max().unwrap_or_default();
        let memory = suiting().map(|worker| worker.offer.memory).max().unwrap_or_default();
        Need { cpu: need.cpu.min(cpu), memory: need.memory.min(memory), ..need.clone() }
    }

    pub(super) fn take(&mut self, id: WorkerId, need: &Need) {
        if let Some(worker) = self.0.get_mut(&id) {
            worker.taken[need.kind] += 1;
            worker.cpu = worker.cpu.saturating_add(need.cpu);
            worker.memory = worker.memory.saturating_add(need.memory);
        }
    }

    pub(super) fn give_back(&mut self, id: WorkerId, need: &Need) {
        if let Some(worker) = self.0.get_mut(&id) {
            worker.taken[need.kind] = worker.taken[need.kind].saturating_sub(1);
            worker.cpu = worker.cpu.saturating_sub(need.cpu);
            worker.memory = worker.memory.saturating_sub(need.memory);
        }
    }

    /// Why there is no place for a try, in words.
    pub(super) fn why_full(&self, need: &Need, priority: i32) -> Option<String> {
        if self.place(need, priority).is_some() {
            return None;
        }
        if let Some(worker) = self.place(need, i32::MAX) {
            let run = self.0.get(&worker)?.reserved_for(need, priority)?;
            return Some(format!(
                "{worker} keeps its capacity for run {}, which has a higher priority",
                run.0
            ));
        }
        let wanted = || {
            let labels = need.labels.iter().map(|(name, value)| format!("{name}={value}"));
            labels.collect::<Vec<_>>().join(", ")
        };
        let suiting: Vec<_> = self.0.iter().filter(|(_, worker)| worker.suits(need)).collect();
        if suiting.is_empty() {
            return Some(format!("no worker has the labels {} (nodeSelector)", wanted()));
        }
        let open = suiting.iter().filter(|(_, worker)| !worker.is_closed);
        let open: Vec<_> = open.collect();
        if open.is_empty() {
            let names: Vec<_> = suiting.iter().map(|(id, _)| id.to_string()).collect();
            return Some(format!("{} takes nothing more: it is drained or ends", names.join(", ")));
        }
        let is_full = |worker: &Worker| worker.taken[need.kind] >= worker.places(need.kind);
        if open.iter().all(|(_, worker)| is_full(worker)) {
            let others: u32 = open.iter().map(|(_, worker)| worker.taken[need.kind]).sum();
            return Some(format!("{others} others are running, as many as may at a time"));
        }
        let free = open.iter().map(|(id, worker)| {
            let cpu = worker.offer.cpu.saturating_sub(worker.cpu);
            let memory = worker.offer.memory.saturating_sub(worker.memory) >> 20;
            format!("{id} has {}.{:03} and {memory} MiB", cpu / 1_000, cpu % 1_000)
        });
        Some(format!(
            "its limits want {}.{:03} processors and {} MiB free: {}",
            need.cpu / 1_000,
            need.cpu % 1_000,
            need.memory >> 20,
            free.collect::<Vec<_>>().join(", ")
        ))
    }
}
