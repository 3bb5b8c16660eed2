//! All connected workers, and the placement of attempts on them.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};

use documents::schedule::Strategy;

use super::ranking::Rankings;
use super::workers::{Demand, Offer, Reservation, RunRequirements, Target, Worker};
use crate::FastMap;
use crate::state::{RunId, WorkerId};

/// If at most this many workers have a label, scanning them is cheaper than maintaining an index
/// sorted by load.
const FEW_WORKERS: usize = 16;
/// Maximum number of workers named in the explanation of why a run is waiting.
const MAX_NAMED: usize = 5;

#[derive(Debug, Default)]
pub(super) struct Fleet {
    workers: FastMap<WorkerId, Worker>,
    by_label: HashMap<(String, String), BTreeSet<WorkerId>>,
    /// For each namespace, the number of workers whose token is limited to it.
    namespaces: HashMap<String, usize>,
    /// The number of workers that can run commands, and the number that can send HTTP requests.
    capable: [usize; 2],
    /// The workers whose latest offer had [`Offer::shares_fate`], including those that are lost.
    sharing_fate: BTreeSet<WorkerId>,
    /// The number of workers that have as many orders in flight as they may.
    full_windows: usize,
    reservations: HashMap<WorkerId, Reservation>,
    rankings: RefCell<Rankings>,
    /// Cache of the largest CPU and memory among the workers that suit each set of requirements.
    /// Cleared when a worker's capacity or labels change.
    largest: RefCell<HashMap<Demand, (u32, u64)>>,
    /// Cached explanations of why no worker can take an attempt, by its requirements, since
    /// [`Self::why_full`] scans all workers. Cleared whenever a worker changes.
    reasons: RefCell<HashMap<Demand, String>>,
    /// Whether some workers may not have reconnected yet after a scheduler failover.
    pub(super) is_incomplete: bool,
    /// The worker of the scheduler's own node, once that node is shutting down.
    pub(super) draining_node: Option<WorkerId>,
}

impl Fleet {
    pub(super) fn get(&self, id: WorkerId) -> Option<&Worker> {
        self.workers.get(&id)
    }

    pub(super) fn ids(&self) -> impl ExactSizeIterator<Item = WorkerId> {
        self.workers.keys().copied()
    }

    /// Adds a worker that has not advertised its capacity and labels yet.
    pub(super) fn add(&mut self, id: WorkerId, session: u64) {
        self.remove(id);
        self.workers.insert(id, Worker { session, is_light: id.is_light(), ..Worker::default() });
    }

    pub(super) fn remove(&mut self, id: WorkerId) {
        self.replace_offer(id, &Offer::default());
        self.full_windows -=
            usize::from(self.workers.remove(&id).is_some_and(|it| it.has_full_window()));
    }

    /// Whether a command may be the cause of a worker's crash.
    pub(super) fn has_shared_fate(&self) -> bool {
        !self.sharing_fate.is_empty()
    }

    pub(super) fn set_offer(&mut self, id: WorkerId, offer: &Offer) {
        if offer.shares_fate {
            self.sharing_fate.insert(id);
        } else {
            self.sharing_fate.remove(&id);
        }
        self.replace_offer(id, offer);
    }

    fn replace_offer(&mut self, id: WorkerId, offer: &Offer) {
        if self.get(id).is_none_or(|worker| worker.offer == *offer) {
            return;
        }
        let mut old = Offer::default();
        self.change(id, |worker| old = std::mem::replace(&mut worker.offer, offer.clone()));
        for (kind, slots) in
            [[old.commands, offer.commands], [old.requests, offer.requests]].into_iter().enumerate()
        {
            self.capable[kind] += usize::from(slots[1] > 0);
            self.capable[kind] -= usize::from(slots[0] > 0);
        }
        for label in old.labels {
            if self.by_label.get_mut(&label).is_some_and(|ids| ids.remove(&id) && ids.is_empty()) {
                self.by_label.remove(&label);
            }
        }
        for label in offer.labels.clone() {
            self.by_label.entry(label).or_default().insert(id);
        }
        for namespace in old.namespaces {
            self.namespaces.entry(namespace).and_modify(|count| *count -= 1);
        }
        for namespace in &offer.namespaces {
            *self.namespaces.entry(namespace.clone()).or_default() += 1;
        }
        self.largest.get_mut().clear();
    }

    pub(super) fn set_closed(&mut self, id: WorkerId, is_closed: bool) {
        if self.get(id).is_some_and(|worker| worker.is_closed != is_closed) {
            self.change(id, |worker| worker.is_closed = is_closed);
        }
    }

    pub(super) fn set_silent(&mut self, id: WorkerId, is_silent: bool) {
        self.change(id, |worker| worker.is_silent = is_silent);
    }

    pub(super) fn limit_orders(&mut self, id: WorkerId, max: u32) {
        self.change(id, |worker| worker.max_orders_in_flight = Some(max));
    }

    pub(super) fn order_sent(&mut self, id: WorkerId) {
        self.change(id, |worker| {
            worker.orders_in_flight = worker.orders_in_flight.saturating_add(1)
        });
    }

    pub(super) fn orders_received(&mut self, id: WorkerId, count: u32) {
        self.change(id, |worker| {
            worker.orders_in_flight = worker.orders_in_flight.saturating_sub(count)
        });
    }

    pub(super) fn has_full_window(&self) -> bool {
        self.full_windows > 0
    }

    pub(super) fn take(&mut self, id: WorkerId, demand: &Demand) {
        self.change(id, |worker| {
            worker.count_slot(demand, |count| count + 1);
            worker.cpu = worker.cpu.saturating_add(demand.cpu);
            worker.memory = worker.memory.saturating_add(demand.memory);
        });
    }

    pub(super) fn give_back(&mut self, id: WorkerId, demand: &Demand) {
        self.change(id, |worker| {
            worker.count_slot(demand, |count| count.saturating_sub(1));
            worker.cpu = worker.cpu.saturating_sub(demand.cpu);
            worker.memory = worker.memory.saturating_sub(demand.memory);
        });
    }

    fn change(&mut self, id: WorkerId, change: impl FnOnce(&mut Worker)) {
        if let Some(worker) = self.workers.get_mut(&id) {
            self.full_windows -= usize::from(worker.has_full_window());
            change(worker);
            self.full_windows += usize::from(worker.has_full_window());
        }
        self.rankings.get_mut().touch(id, self.workers.len());
        self.reasons.get_mut().clear();
    }

    /// Whether the worker on the scheduler's own node is shutting down, but meets these
    /// requirements and so could take the attempt after its restart.
    pub(super) fn suits_draining_node(&self, demand: &Demand) -> bool {
        self.draining_node.and_then(|id| self.get(id)).is_some_and(|node| node.suits(demand))
    }

    /// Whether any worker accepts attempts of this kind: 0 for commands, 1 for HTTP requests.
    pub(super) fn can(&self, kind: usize) -> bool {
        self.capable[kind] > 0
    }

    /// Chooses the worker for an attempt; `None` if no worker has capacity.
    pub(super) fn place(&self, need: &RunRequirements, priority: i32) -> Option<WorkerId> {
        let demand = &self.effective(need);
        let is_free = |id: &WorkerId| self.blocking(*id, demand, priority).is_none();
        let recency = |id: &WorkerId| need.avoided.iter().position(|avoided| avoided == id);
        let best_of = |candidates: &mut dyn Iterator<Item = WorkerId>| {
            let workers = candidates.filter(is_free).filter_map(|id| Some((id, self.get(id)?)));
            let open = workers.filter(|(_, it)| it.suits(demand) && it.has_room(demand));
            let loads = open.map(|(id, worker)| (recency(&id), worker.load(demand.kind), id));
            let best = match need.strategy {
                Strategy::Spread => loads.min(),
                Strategy::Fit => loads.min_by_key(|(age, load, id)| (*age, Reverse(*load), *id)),
            };
            best.map(|(.., id)| id)
        };

        // A command that ends its node must not go on to the next one.
        let is_back = |id: &WorkerId| {
            self.get(*id).is_some_and(|it| it.suits(demand) && !it.is_closed && !it.is_silent)
        };
        let crashed = need.crashed.filter(|_| self.has_shared_fate()).filter(is_back);
        let target = match (need.target, crashed) {
            (Target::Any, Some(id)) => Target::Only(id),
            (target, _) => target,
        };

        match (target, self.with_rarest_label(demand)) {
            (Target::Every, _) => return None,
            (Target::Only(id), _) => return best_of(&mut [id].into_iter()),
            (Target::Any, Some(ids)) if ids.len() <= FEW_WORKERS => {
                return best_of(&mut ids.iter().copied());
            }
            (Target::Any, _) => {}
        }
        let mut rankings = self.rankings.borrow_mut();
        let open = &rankings.get(demand, &self.workers).open;
        let is_preferred = |(_, id): &&(_, WorkerId)| is_free(id) && recency(id).is_none();
        let preferred = match need.strategy {
            Strategy::Spread => open.iter().find(is_preferred),
            // Of the fullest workers, the one with the lowest number.
            Strategy::Fit => open
                .iter()
                .rfind(is_preferred)
                .and_then(|(load, _)| open.range((*load, WorkerId(0))..).find(is_preferred)),
        };
        preferred.map(|(_, id)| *id).or_else(|| best_of(&mut need.avoided.iter().copied()))
    }

    /// Whether a job with `held` running attempts may take one of the spare slots that suit `need`.
    pub(super) fn has_spare_share(&self, need: &RunRequirements, held: usize) -> bool {
        let demand = self.effective(need);
        let mut rankings = self.rankings.borrow_mut();
        let open = rankings.get(&demand, &self.workers).open.iter();

        // The first few workers suffice for a job that holds little.
        let mut free = 0;
        open.filter_map(|(_, id)| self.get(*id)).any(|worker| {
            free += worker.free_spare_slots(&demand);
            crate::shares::may_grow(held, free)
        })
    }

    /// The workers that have the rarest of the labels that `demand` requires; `None` if it requires
    /// none.
    fn with_rarest_label(&self, demand: &Demand) -> Option<&BTreeSet<WorkerId>> {
        static NONE: BTreeSet<WorkerId> = BTreeSet::new();
        let sets = demand.labels.iter().map(|label| self.by_label.get(label).unwrap_or(&NONE));
        sets.min_by_key(|ids| ids.len())
    }

    /// The workers that could take an attempt with these requirements if they were idle, ordered by
    /// ID.
    pub(super) fn suitable(&self, demand: &Demand, target: Target) -> Vec<(WorkerId, &Worker)> {
        let mut ids: Vec<WorkerId> = match (target, self.with_rarest_label(demand)) {
            (Target::Only(id), _) => vec![id],
            (_, Some(ids)) => ids.iter().copied().collect(),
            (_, None) => self.ids().collect(),
        };
        ids.sort_unstable();
        let workers = ids.into_iter().filter_map(|id| Some((id, self.get(id)?)));
        workers.filter(|(_, worker)| worker.suits(demand)).collect()
    }

    /// The resource requirements to use for placing an attempt. CPU and memory are capped at those
    /// of the largest suitable worker, so that an oversized attempt still runs, alone on that
    /// worker.
    fn effective(&self, need: &RunRequirements) -> Demand {
        let mut demand = need.demand.clone();
        // Jobs of all other namespaces can share their rankings.
        demand.namespace.take_if(|it| self.namespaces.get(it).is_none_or(|count| *count == 0));
        if !demand.has_limits() {
            return demand;
        }
        let key = Demand { cpu: 0, memory: 0, ..demand.clone() };
        let find = || {
            let offers = self.suitable(&demand, need.target).into_iter().map(|(_, it)| &it.offer);
            offers.fold((0, 0), |(cpu, memory), it| (it.cpu.max(cpu), it.memory.max(memory)))
        };
        let (cpu, memory) = match need.target {
            Target::Only(_) => find(),
            _ => *self.largest.borrow_mut().entry(key).or_insert_with(find),
        };
        Demand { cpu: demand.cpu.min(cpu), memory: demand.memory.min(memory), ..demand }
    }

    fn blocking(&self, id: WorkerId, demand: &Demand, priority: i32) -> Option<&Reservation> {
        self.reservations.get(&id).filter(|reservation| reservation.blocks(demand, priority))
    }

    /// Reserves a worker for a run that currently fits on none, so that smaller runs cannot starve
    /// it. Picks the least loaded worker whose total capacity is large enough.
    pub(super) fn reserve(&mut self, need: &RunRequirements, priority: i32, run: RunId) {
        let demand = self.effective(need);
        if !demand.has_limits() || need.target == Target::Every {
            return;
        }
        let key = |(id, worker): (WorkerId, &Worker)| {
            let fits = worker.offer.cpu >= demand.cpu && worker.offer.memory >= demand.memory;
            (fits && !worker.is_closed && !self.reservations.contains_key(&id))
                .then(|| (worker.load(demand.kind).0, id))
        };
        let emptiest = self.suitable(&demand, need.target).into_iter().filter_map(key).min();
        if let Some((_, id)) = emptiest {
            self.reservations.insert(id, Reservation { demand, priority, run });
        }
    }

    pub(super) fn release_reservations(&mut self) {
        self.reservations.clear();
    }

    /// Explains why no worker takes an attempt now.
    pub(super) fn why_full(&self, need: &RunRequirements, priority: i32) -> Option<String> {
        if self.place(need, priority).is_some() {
            return None;
        }
        if let Some(worker) = self.place(need, i32::MAX) {
            let run = self.blocking(worker, &need.demand, priority)?.run.0;
            return Some(format!(
                "{worker} keeps its capacity for run {run}, which has a higher priority"
            ));
        }
        let explain = || self.explain(&need.demand, need.target);
        Some(match need.target {
            Target::Every if self.is_incomplete => {
                "the new scheduler waits for all workers to connect (everyNode)".into()
            }
            Target::Every if self.suits_draining_node(&need.demand) => {
                "the scheduler's node is shutting down, and gets its part after its restart (everyNode)".into()
            }
            Target::Only(id) if self.get(id).is_none() => format!("{id} is not connected"),
            Target::Only(_) => explain(),
            _ => {
                self.reasons.borrow_mut().entry(need.demand.clone()).or_insert_with(explain).clone()
            }
        })
    }

    pub(super) fn explain(&self, demand: &Demand, target: Target) -> String {
        let suitable = self.suitable(demand, target);
        if suitable.is_empty() {
            return self.why_unsuitable(demand, target);
        }
        let open: Vec<_> = suitable.iter().filter(|(_, worker)| !worker.is_closed).collect();
        if open.is_empty() {
            let names = list(suitable.iter().map(|(id, _)| id.to_string()));
            return format!("{names} takes nothing more: it is cordoned, drained or shutting down");
        }
        if open.iter().all(|(_, it)| it.is_silent || it.has_full_window()) {
            let names = list(open.iter().map(|(id, _)| id.to_string()));
            return format!("{names} is silent, or has not received its earlier runs yet");
        }
        if open.iter().all(|(_, it)| it.taken[demand.kind] >= it.slots(demand.kind)) {
            let others: u64 = open
                .iter()
                .map(|(_, it)| u64::from(it.taken[demand.kind] + it.spare_taken[demand.kind]))
                .sum();
            return format!("{others} others are running, as many as may at a time");
        }
        let free = list(open.iter().map(|(id, worker)| {
            let cpu = worker.offer.cpu.saturating_sub(worker.cpu);
            let memory = worker.offer.memory.saturating_sub(worker.memory) >> 20;
            format!("{id} has {}.{:03} and {memory} MiB", cpu / 1_000, cpu % 1_000)
        }));
        let Demand { cpu, memory, .. } = demand;
        let (whole, thousandths, mebibytes) = (cpu / 1_000, cpu % 1_000, memory >> 20);
        format!(
            "its limits want {whole}.{thousandths:03} processors and {mebibytes} MiB free: {free}"
        )
    }

    fn why_unsuitable(&self, demand: &Demand, target: Target) -> String {
        let is_labelled = |worker: &Worker| {
            worker.slots(demand.kind) > 0
                && demand.labels.iter().all(|(name, it)| worker.offer.labels.get(name) == Some(it))
        };
        let without_pipelines =
            Demand { needs_pipelines: false, host_paths: Vec::new(), ..demand.clone() };
        let without_engine = Demand { needs_engine: false, ..without_pipelines.clone() };
        if !self.suitable(&Demand { needs_tasks: false, ..demand.clone() }, target).is_empty() {
            "no suitable worker has a release with tasks".into()
        } else if !self.suitable(&without_pipelines, target).is_empty() {
            "no suitable worker allows its volumes, or has a release with pipelines".into()
        } else if !self.suitable(&without_engine, target).is_empty() {
            "no suitable worker has Podman or Docker (command.image)".into()
        } else if self.workers.values().any(is_labelled) {
            let namespace = demand.namespace.as_deref().unwrap_or_default();
            format!("no suitable worker has a token for the namespace {namespace}")
        } else {
            let labels = demand.labels.iter().map(|(name, value)| format!("{name}={value}"));
            let labels = labels.collect::<Vec<_>>().join(", ");
            format!("no worker has the labels {labels} (nodeSelector)")
        }
    }
}

fn list(items: impl ExactSizeIterator<Item = String>) -> String {
    let more = items.len().saturating_sub(MAX_NAMED);
    let named = items.take(MAX_NAMED).chain((more > 0).then(|| format!("{more} more")));
    named.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn random_need(random: &mut fastrand::Rng) -> RunRequirements {
        let demand = Demand {
            kind: 0,
            cpu: random.u32(0..4) * 700,
            memory: 0,
            labels: [("zone".into(), random.u8(0..2).to_string())][..random.usize(0..2)].into(),
            namespace: Some(["default", "ops"][random.usize(0..2)].into()),
            needs_engine: random.bool(),
            needs_pipelines: false,
            needs_tasks: false,
            host_paths: Vec::new(),
            is_spare: false,
        };
        let strategy = if random.bool() { Strategy::Fit } else { Strategy::Spread };
        let avoided = (0..random.u8(0..2)).map(|_| WorkerId(random.u64(0..60))).collect();
        RunRequirements {
            demand,
            target: Target::Any,
            strategy,
            avoided,
            crashed: None,
            over_share: None,
        }
    }

    fn random_offer(random: &mut fastrand::Rng) -> Offer {
        Offer {
            commands: random.u32(0..4),
            cpu: random.u32(1..3) * 1_000,
            labels: [("zone".into(), random.u8(0..2).to_string())].into(),
            namespaces: ["ops".to_owned()][..random.usize(0..2)].into(),
            containers: random.bool(),
            ..Offer::default()
        }
    }

    /// A reference implementation of worker placement that scans all workers.
    fn scan(fleet: &Fleet, need: &RunRequirements) -> Option<WorkerId> {
        let suitable = || fleet.workers.iter().filter(|(_, worker)| worker.suits(&need.demand));
        let largest = suitable().map(|(_, worker)| worker.offer.cpu).max()?;
        let demand = Demand { cpu: need.demand.cpu.min(largest), ..need.demand.clone() };
        let sign = if need.strategy == Strategy::Fit { -1 } else { 1 };
        let key = |(id, worker): &(&WorkerId, &Worker)| {
            let (share, count) = worker.load(0);
            (need.avoided.contains(id), sign * share as i64, sign * i64::from(count), **id)
        };
        suitable().filter(|(_, worker)| worker.has_room(&demand)).min_by_key(key).map(|it| *it.0)
    }

    #[test]
    #[ignore = "ci: slow"]
    fn the_indexes_choose_like_a_scan() {
        let (mut random, mut fleet) = (fastrand::Rng::with_seed(1), Fleet::default());
        let (mut running, mut placed) = (Vec::<(WorkerId, Demand)>::new(), 0);
        for _ in 0..10_000 {
            let id = WorkerId(random.u64(0..60));
            match random.u8(0..20) {
                0 => fleet.remove(id),
                1 => fleet.set_closed(id, random.bool()),
                2..5 => {
                    fleet.add(id, 1);
                    fleet.set_offer(id, &random_offer(&mut random));
                }
                5..11 if !running.is_empty() => {
                    let (id, demand) = running.swap_remove(random.usize(..running.len()));
                    fleet.give_back(id, &demand);
                }
                _ => {
                    let need = random_need(&mut random);
                    let chosen = fleet.place(&need, 0);
                    assert_eq!(chosen, scan(&fleet, &need), "{need:?}");
                    if let Some(id) = chosen {
                        fleet.take(id, &need.demand);
                        running.push((id, need.demand));
                        placed += 1;
                    }
                }
            }
        }
        assert!(placed > 1_000, "{placed}");
    }
}
