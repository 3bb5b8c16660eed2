//! The replication thread's loop.

use std::io;
use std::sync::atomic::{Ordering, fence};
use std::sync::{Arc, Mutex};

use driver::peer::PeerDirectory;
use driver::thread_scheduling::{self, TimeSlice};
use driver::{Owner, Wait};
use replication::standby::Access;
use replication::{
    ClusterView, FailureDomain, GateLease, Health, LocalState, NodeIdentity, Replicator, Role,
    StoreMode, millis,
};
use shards::replica_map::Incarnation;
use shards::settings::Settings;
use shards::time::{Nanos, Now};
use storage::port::JournalPort;
use store::persistence::Durability;
use store::snapshot::{expire_write_pause, pauses_writes};

use super::disk::{Disk, read_checkpoint};
use super::frames::Hello;
use super::handle::{ClusterUpdate, Mailbox, ReplicationSetup, lock};
use super::lease_clock;
use super::links::{LinkEvent, Links};
use super::memory_guard::MemoryGuard;
use super::placement::{PlacementPolicy, PlacementStep, ReplicaPlacement};
use super::port::{Mode, Route};
use super::proxied_settings::ProxiedSettings;
use super::replica_set::KnownEndpoints;
use super::report;
use super::session::{GATHER_TIME, Resources, Session};
use super::slots::SlotControl;
use super::spreading::KeySpreading;
use super::standby::{Standby, StandbyLink};
use super::stores::Stores;
use crate::publish::{Publisher, Subscriber};
use crate::shard::{CacheHandle, RunState};

/// Maximum sleep of the replication thread while the cache is replicated, and its housekeeping
/// interval.
const TICK: Nanos = millis(20);
/// Polling interval of the replication thread while a replica changes its key shards.
const PAUSE_POLL: Nanos = Nanos(100_000);
/// How long a primary that shuts down lets its clients finish before it hands over.
const DRAIN_TIME: Nanos = millis(100);
/// How long a node that shuts down waits for another node to take over as primary, or for its own
/// removal from the in-sync replicas.
const LEAVE_TIMEOUT: Nanos = Nanos(3 * Nanos::SECOND.0);

/// How long a node of a sharded cache lets new clients wait until it knows the addresses of all primaries.
const DISCOVERY_TIME: Nanos = millis(2_000);

pub(super) struct Service {
    node: Resources,
    session: Option<Session>,
    standby_link: Arc<StandbyLink>,
    mailbox: Arc<Mutex<Mailbox>>,
    shards: Arc<[Arc<CacheHandle>]>,
    settings: Subscriber<Settings>,
    settings_publisher: Publisher<Settings>,
    directory: Subscriber<PeerDirectory>,
    /// The hash seed of the shards' key-value stores.
    seed: u64,
    /// The random ID of this run of the process, with which each replication session begins.
    incarnation: Incarnation,
    /// The host that is announced to clients; empty for the host of the peer address.
    announced_host: String,
    hello: Hello,
    endpoints: KnownEndpoints,
    proxied_settings: ProxiedSettings,
    domain: FailureDomain,
    next_housekeeping: Nanos,
    /// Whether the control plane has sent its first update.
    has_cluster_state: bool,
    leaving_since: Option<Nanos>,
    /// When the current replication session began.
    session_start: Nanos,
    system_memory: u64,
    memory_guard: MemoryGuard,
}

/// The machine's memory in bytes; 0 if it is unknown.
fn system_memory() -> u64 {
    let text = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    text.split_whitespace().nth(1).and_then(|kib| kib.parse::<u64>().ok()).unwrap_or(0) << 10
}

fn now() -> Now {
    let wall = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    Now { mono: lease_clock(), wall_us: wall.as_micros() as u64 }
}

impl Service {
    pub(super) fn new(
        setup: ReplicationSetup,
        journal: Option<JournalPort>,
        mailbox: Arc<Mutex<Mailbox>>,
        standby_link: Arc<StandbyLink>,
    ) -> io::Result<Self> {
        let (ports, (shards, wakers)) = (setup.ports, setup.shards);
        let links = Links::new()?;
        let _ = ports.shared.thread.set(links.waker()); // only this thread sets it
        let disk = Disk::start(setup.data_dir.clone(), journal, ports.shared.clone())?;
        let key_shards = setup.settings.subscribe().get().initial_key_shards();
        let rebalance = shards[0].rebalance.clone();
        let stores = Stores::new(
            ports.shared,
            ports.rings,
            wakers,
            &shards,
            (key_shards, rebalance.clone()),
            ports.starts_as_replica,
            lease_clock(),
        );

        Ok(Self {
            node: Resources {
                stores,
                disk,
                links,
                slots: SlotControl::default(),
                spreading: KeySpreading::new(rebalance.clone(), shards.len() as u16),
                placement: ReplicaPlacement::new(rebalance, shards.len() as u16),
                data_dir: setup.data_dir,
            },
            session: None,
            standby_link,
            mailbox,
            shards,
            settings: setup.settings.subscribe(),
            settings_publisher: setup.settings,
            directory: setup.directory.subscribe(),
            seed: setup.seed,
            incarnation: setup.incarnation,
            announced_host: setup.announced.host.clone(),
            hello: Hello { endpoint: setup.announced, ..Hello::default() },
            endpoints: KnownEndpoints::default(),
            proxied_settings: ProxiedSettings::default(),
            domain: FailureDomain::default(),
            next_housekeeping: Nanos(0),
            has_cluster_state: false,
            leaving_since: None,
            session_start: Nanos(0),
            system_memory: system_memory(),
            memory_guard: MemoryGuard::default(),
        })
    }

    pub(super) fn run(mut self) -> io::Result<()> {
        thread_scheduling::set(TimeSlice::Shortest);
        loop {
            let is_closing = self.read_mailbox();
            let wait = self.turn();
            if is_closing && self.may_end() {
                self.node.links.flush();
                self.node.disk.close();
                return Ok(());
            }
            let shared = self.node.stores.shared.clone();
            let gathers_for = self.session.as_ref().and_then(|it| it.gathers_for(lease_clock()));
            shared.thread_gathers.store(gathers_for.is_some(), Ordering::Relaxed);
            shared.thread_sleeps.store(gathers_for.is_none(), Ordering::Relaxed);
            fence(Ordering::SeqCst);
            let wait = match gathers_for {
                Some(left) => wait.at_most(left.0),
                None if self.node.stores.has_buffers() => Wait::Poll,
                None => wait,
            };
            self.node.links.turn(wait, self.directory.get())?;
            shared.thread_sleeps.store(false, Ordering::Relaxed);
        }
    }

    fn may_end(&mut self) -> bool {
        let now = lease_clock();
        let is_late = self.leaving_since.is_none_or(|since| now.since(since) > LEAVE_TIMEOUT);
        let is_forced = self.shards[0].run_state() == RunState::Stop;
        is_forced
            || self.session.as_mut().is_none_or(|Session { replicator, standby, .. }| {
                standby.may_stop(replicator, now) && (is_late || replicator.can_leave())
            })
    }

    /// Processes the replication thread's mailbox. Returns whether the node is shutting down.
    fn read_mailbox(&mut self) -> bool {
        self.directory.refresh();
        self.settings.refresh();
        let databases = self.shards.iter().map(|shard| shard.shard_stats.databases.get()).max();
        if let Some((session, databases)) = self.session.as_mut().zip(databases) {
            session.replicator.set_databases(databases as u8);
        }
        let (update, links, is_closing) = {
            let mut mailbox = lock(&self.mailbox);
            (mailbox.update.take(), std::mem::take(&mut mailbox.links), mailbox.is_closing)
        };
        if let Some(update) = update {
            self.follow(update);
        }
        for link in links {
            self.node.links.accept(self.directory.get(), link, lease_clock());
        }
        is_closing
    }

    /// Starts, updates or ends this node's replication to match the control plane's current
    /// placement of primaries and replicas.
    fn follow(&mut self, update: ClusterUpdate) {
        let map_id = update.map.as_ref().map(|map| map.id);
        let is_first = !std::mem::replace(&mut self.has_cluster_state, true);
        let ended = self.session.take_if(|session| Some(session.checkpoint.map_id) != map_id);
        if let Some(mut session) = ended {
            tracing::info!(
                "the cache is no longer replicated; this node keeps its copy of the keys"
            );
            session.flush(&mut self.node);
            self.shards[0].memory_pressure.set_replica_ceiling(None);
            self.node.stores.shared.confirmed_by_replicas.room.set(None);
            self.node.stores.reads.publish(GateLease::default(), false);
            self.node.stores.walk(None);
            self.node.stores.dump(false);
            self.node.stores.next_batch = None;
            self.node.spreading.cancel();
            self.node.placement.cancel();
            self.node.links.set_hello(None);
            self.proxied_settings = ProxiedSettings::default();
            self.node.disk.save(None);
        } else if is_first && map_id.is_none() {
            self.node.disk.save(None);
        }
        self.next_housekeeping = Nanos(0);
        let Some(map) = update.map.clone() else { return };
        self.update_host();
        self.node.slots.update_topology(&map, (update.me, &self.hello.endpoint), &self.node.links);
        let view =
            ClusterView::new(map.clone(), update.me, update.nodes.clone(), update.has_leader);
        if let Some(session) = &mut self.session {
            session.replicator.set_view(view, lease_clock());
            return session.set_cluster(update);
        }
        self.session_start = lease_clock();
        let mut stored = read_checkpoint(&self.node.data_dir).filter(|it| it.map_id == map.id);
        if let Some(stored) = &mut stored {
            stored.recover(self.node.disk.end());
            stored.copy.take_if(|_| !self.node.disk.has_journal());
        }
        let history = stored.as_ref().and_then(|stored| Some(stored.copy.clone()?.1));
        let settings = self.settings.get();
        let identity = NodeIdentity {
            id: update.me,
            incarnation: self.incarnation,
            seed: self.seed,
            databases: settings.databases,
        };
        let replicator = Replicator::new(identity, history, view, lease_clock());
        (self.hello.map_id, self.hello.first_password) = (map.id, settings.requirepass.clone());
        let (map_id, is_known) = (map.id, stored.is_some());
        let session = self.session.insert(Session::new(
            (replicator, Standby::new(self.standby_link.clone(), self.incarnation ^ map_id)),
            update,
            &self.node.data_dir,
            map_id,
            stored,
        ));
        if is_known {
            // The old file may name epochs whose batches the journal has lost.
            session.save_checkpoint(&mut self.node);
        }
    }

    /// Runs one iteration of the loop. Returns how long the thread may sleep.
    fn turn(&mut self) -> Wait {
        let now = now();
        if self.shards[0].is_leaving() {
            self.leaving_since.get_or_insert(now.mono);
        }
        let wait = match self.session.take() {
            Some(mut session) => {
                let wait = self.replicate(&mut session, now);
                self.session = Some(session);
                wait
            }
            None => self.stand_alone(now.mono),
        };
        self.node.stores.send_commands(now.mono);
        if now.mono >= self.next_housekeeping {
            self.next_housekeeping = now.mono.after(TICK);
            self.do_housekeeping(now.mono);
        }
        self.node.links.flush();
        match wait {
            wait if self.node.placement.is_paused() => wait.at_most(PAUSE_POLL.0),
            _ if !self.node.links.events.is_empty() => Wait::Poll,
            wait if self.node.stores.is_congested() => wait.at_most(Nanos::MILLISECOND.0),
            wait => wait,
        }
    }

    /// Returns the shards to standalone mode while the cache is not replicated.
    fn stand_alone(&mut self, now: Nanos) -> Wait {
        let stores = &mut self.node.stores;
        self.node.links.events.clear();
        stores.collect();
        stores.drain_clients(false);
        stores.set_planned(true);
        let is_ready = stores.mode() == Mode::Standalone && stores.is_settled();
        let route =
            if is_ready || stores.route() == Route::Local { Route::Local } else { Route::Wait };
        let slots = self.node.slots.directive(None, route, stores);
        if self.has_cluster_state && stores.needs_directive(Mode::Standalone, route, &slots, now) {
            stores.direct(Mode::Standalone, route, (None, None), slots, self.node.disk.end(), now);
        }
        if route == Route::Local { Wait::Forever } else { Wait::AtMost(TICK.0) }
    }

    fn replicate(&mut self, session: &mut Session, now: Now) -> Wait {
        // The shards of a replica may sleep through the deadline, which is on their clock.
        if pauses_writes() {
            expire_write_pause(driver::clock::monotonic());
        }

        let is_stalled = self.node.stores.is_stalled(now.mono);
        let gathers = self.node.stores.shared.thread_gathers.load(Ordering::Relaxed);
        if !gathers {
            session.collect(&mut self.node, now.mono);
        }
        self.place_keys(session, now.mono);
        if !self.node.placement.is_paused() {
            self.memory_guard.check(session, &mut self.node, &self.shards, now.mono);
            self.receive(session, now);
        }
        if gathers && session.gathers_for(now.mono).is_none() {
            session.collect(&mut self.node, now.mono);
        }
        session.act(&mut self.node, is_stalled, now);
        let always = self.settings.get().durability == Durability::Always;
        let written = self.node.disk.written();
        let lacks_memory = self.memory_guard.holds_primary_back();
        let local = session.local_state(&mut self.node, always, lacks_memory, now.mono);
        let local = LocalState {
            health: self.health(session, now.mono),
            disk: self.node.disk.latency(),
            domain: self.domain,
            capacity: self.node.stores.capacity(self.key_capacity()),
            room: super::memory_guard::own_room(session, &self.shards),
            backlog_size: self.settings.get().backlog_size,
            ..local
        };
        // The successor of a handover must hear of the last CONFIG SET before it is named.
        if session.replicator.role() == Role::Primary && local.mode != Some(StoreMode::Primary) {
            self.announce();
        }
        session.replicator.tick(local, now);
        session.act(&mut self.node, is_stalled, now);
        self.node.links.flush();
        session.tick_standby(&mut self.node, self.settings.get(), now);
        if session
            .gathered_since
            .is_some_and(|since| always || now.mono.since(since) >= GATHER_TIME)
        {
            session.flush(&mut self.node);
        } else if local.has_waiting_reads {
            self.node.stores.flush_batches(); // reads do not wait for the journal
        }
        self.proxied_settings.follow_role(
            &session.replicator,
            &self.node.links,
            &self.settings_publisher,
        );
        self.direct_shards(session, now.mono);
        self.node.stores.drain_clients(session.drains_clients());

        let awaits_disk = always && local.mode == Some(StoreMode::Replica);
        let awaits_slots = session.replicator.wanted_slots() != local.slots;
        match session.gathered_since {
            _ if awaits_disk && !self.node.disk.may_sleep_after(written) => Wait::Poll,
            _ if awaits_slots => Wait::AtMost(Nanos::MILLISECOND.0),
            Some(_) => Wait::AtMost(GATHER_TIME.0),
            None if local.is_congested || local.mode.is_none() || self.leaving_since.is_some() => {
                Wait::AtMost(2 * Nanos::MILLISECOND.0)
            }
            None => Wait::AtMost(TICK.0),
        }
    }

    fn receive(&mut self, session: &mut Session, now: Now) {
        for event in std::mem::take(&mut self.node.links.events) {
            match event {
                LinkEvent::Message(from, message) => session.replicator.receive(from, message, now),
                LinkEvent::Reset(peer) => session.replicator.link_reset(peer),
            }
        }
    }

    /// Whether the number of the node's key shards may change.
    fn has_dynamic_key_shards(&self) -> bool {
        self.settings.get().has_dynamic_key_shards && self.leaving_since.is_none()
    }

    /// Adapts the key shards of a replica to its reads and writes.
    fn place_keys(&mut self, session: &mut Session, now: Nanos) {
        // Nothing may be sent on a new link before the end of the old one is known.
        let is_reset = |event: &LinkEvent| matches!(event, LinkEvent::Reset(_));
        if !session.has_replica_copy(&self.node)
            || !self.has_dynamic_key_shards()
            || self.node.links.events.iter().any(is_reset)
        {
            self.node.placement.cancel();
            return;
        }

        let policy = if self.settings.get().key_shards > 0 {
            PlacementPolicy::Configured
        } else if session.standby.pair.access(now) == Access::ReadWrite {
            PlacementPolicy::Adaptive
        } else {
            PlacementPolicy::Spread
        };
        let stats = self.shards.iter().map(|shard| &shard.shard_stats);
        let total_reads = || stats.map(|it| it.replica_reads.get() + it.relayed_reads.get()).sum();

        match self.node.placement.step(policy, total_reads, now) {
            PlacementStep::Run => {}
            PlacementStep::Pause => self.node.stores.flush_batches(),
            PlacementStep::WakeShards => self.node.stores.wake_all_shards(),
        }
    }

    /// Tells the other nodes of any change in this node's handshake message.
    fn announce(&mut self) {
        self.settings.refresh();
        let settings = self.settings.get();
        self.hello.settings = self.proxied_settings.announced(&self.node.links, settings);
        self.hello.password.clone_from(&settings.requirepass);
        self.node.links.set_hello(Some(self.hello.clone()));
    }

    fn memory_limit(&self) -> u64 {
        Some(self.settings.get().maxmemory).filter(|limit| *limit > 0).unwrap_or(self.system_memory)
    }

    /// The memory of keys that this node can take from others.
    fn key_capacity(&self) -> u64 {
        let limit = self.memory_limit();
        self.shards[0].memory_pressure.key_capacity().map_or(limit, |capacity| capacity.min(limit))
    }

    fn health(&self, session: &Session, now: Nanos) -> Health {
        let has_clients = self.node.stores.route() == Route::Local
            && !self.shards[0].clients.of(Owner::Resp).is_empty();
        match self.leaving_since {
            Some(since) if !has_clients || now.since(since) >= DRAIN_TIME => Health::Leaving,
            _ if session.fault.is_some() || self.node.disk.fault().is_some() => Health::Faulted,
            _ => Health::Good,
        }
    }

    fn direct_shards(&mut self, session: &mut Session, now: Nanos) {
        let settings = self.settings.get();
        let may_spread = self.has_dynamic_key_shards()
            && settings.key_shards == 0
            && !settings.cycles_key_shards;
        let mode = session.next_mode(&mut self.node, may_spread, now);
        self.node.stores.set_planned(session.replicator.is_primary_change_planned());

        let is_sharded = session.cluster.map.as_ref().is_some_and(|map| map.is_sharded());
        let route = match session.replicator.serving_primary() {
            _ if is_sharded && session.replicator.role() != Role::Primary => {
                let knows_all = self.node.slots.knows_all_primaries()
                    || now.since(self.session_start) > DISCOVERY_TIME;
                if mode == Mode::Replica && knows_all { Route::Redirect } else { Route::Wait }
            }
            Some((node, epoch)) if node != session.cluster.me => Route::Remote(node, epoch),
            Some(_) if session.admits_clients(&self.node, mode, now) => Route::Local,
            _ => Route::Wait,
        };
        let slots =
            self.node.slots.directive(session.replicator.wanted_slots(), route, &self.node.stores);
        let has_clients = is_sharded
            || self.hello.endpoint.direct_port.or(self.hello.endpoint.sentinel_port).is_some()
            || self.node.stores.shared.has_readonly_clients.load(Ordering::Relaxed);
        let is_replica = mode == Mode::Replica && has_clients;
        let upstream = is_replica.then(|| report::upstream(session, &self.endpoints)).flatten();
        if self.node.stores.needs_directive(mode, route, &slots, now)
            || !self.node.stores.has_upstream(upstream.as_ref())
            || session.replicator.has_failover() && self.node.stores.may_probe(now)
        {
            let topology = report::topology(session, &self.node.links, &self.hello.endpoint, now);
            let topology = topology.filter(|_| mode.is_primary()).map(Arc::new);
            self.node.stores.direct(
                mode,
                route,
                (topology, upstream),
                slots,
                self.node.disk.end(),
                now,
            );
        }
    }

    fn update_host(&mut self) {
        let directory = self.directory.get();
        let host = directory.members.get(&directory.me).map_or("", |member| &member.host);
        self.domain = FailureDomain::new(&self.settings.get().availability_zone, host);
        self.hello.endpoint.host =
            if self.announced_host.is_empty() { host } else { &self.announced_host }.to_owned();
    }

    /// Applies changed settings and cluster members, and reports the replication status.
    fn do_housekeeping(&mut self, now: Nanos) {
        self.update_host();
        let (directory, memory_limit) = (self.directory.get(), self.memory_limit());
        self.node.links.maintain(directory, now);
        if let Some(ClusterUpdate { map: Some(map), me, .. }) =
            self.session.as_ref().map(|it| &it.cluster)
        {
            self.node.slots.update_topology(map, (*me, &self.hello.endpoint), &self.node.links);
        }
        let status = self
            .session
            .as_ref()
            .map(|session| report::status(session, &mut self.node, memory_limit, now));
        let replica_set = self.session.as_ref().and_then(|session| {
            self.endpoints.update(session, &self.hello.endpoint, &self.node.links, now);
            self.endpoints.replica_set(session, &self.node.links).map(Arc::new)
        });
        let before = {
            let mut mailbox = lock(&self.mailbox);
            mailbox.replica_set = replica_set;
            for node in std::mem::take(&mut mailbox.loading_nodes) {
                self.session.iter_mut().for_each(|it| it.replicator.keep_member(node, now));
            }
            std::mem::replace(&mut mailbox.status, status.clone())
        };
        let Some(status) = status else { return };
        report::log_changes(before.as_ref(), &status);

        self.announce();
        let settings = self.settings.get();
        let primary = self.node.links.peers().find(|(node, _)| Some(*node) == status.primary);
        if let Some((_, hello)) =
            primary.filter(|(_, hello)| hello.password != settings.requirepass)
        {
            let adopt = |old: &Settings| {
                Ok::<_, ()>(Settings { requirepass: hello.password.clone(), ..old.clone() })
            };
            let _ = self.settings_publisher.update(adopt); // tried again at the next tick
        }
    }
}
