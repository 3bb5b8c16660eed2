//! The HTTP proxy of one shard, and the TCP proxy (`tcp`).
//!
//! Each request is an exchange (`exchange`), which knows no HTTP version. `request` and
//! `rule_phases` choose its backend, `response` passes the response back, and `finish` ends it. They reach the
//! connections in `h1`, `h2` and `h3` through `downstream` and `upstream`. One turn of the event loop:
//!
//! ```text
//! events of backends -> resumed requests -> bytes of clients -> timers -> resumed requests
//!     -> heavy work, for a quota of time -> one send per connection
//! ```
//!
//! Backends come first, so that no request goes to a connection that its backend has closed. Every
//! message is serialized again. A request over warm connections allocates nothing.

mod acme;
mod active_config;
mod admission;
mod append_buffer;
mod append_file;
mod auth;
mod backend;
mod backlogs;
pub mod batching;
mod body_stream;
mod buffering;
mod buffers;
mod cache;
mod client_auth;
mod context;
mod date;
mod dead_peers;
mod decoded_path;
mod departure;
mod downstream;
mod early_response;
pub mod enqueue;
mod error;
mod error_response;
mod exchange;
mod explain;
mod files;
mod filter;
mod filtering;
mod finish;
mod grpc;
mod h1;
mod h2;
mod h3;
mod heavy;
mod holdings;
mod input;
mod matching;
mod mesh;
mod mirrored_requests;
mod observe;
mod output;
pub mod path_policy;
mod path_readings;
mod peer;
mod phases;
mod policy;
mod preserved_path;
mod profile;
mod protocol;
mod relay_end;
mod request;
mod request_head;
mod reroute;
mod responder;
mod response;
mod resuming;
mod revocation;
mod rls;
mod rule_phases;
pub mod script_policy;
mod shared_counters;
mod shortage;
mod spool;
mod state;
mod stream_requests;
mod subrequest;
mod tcp;
mod timers;
mod trust;
mod tunnels;
mod upstream;
mod views;

use std::sync::Arc;

use base::ids::ShardId;
use base::time::{Nanos, Now};
use driver::telemetry::{Latency, ProxyStats};
use driver::{ConnKey, Driver, Event, RecvBuffer};
use http_codec::HeadLimits;
use http_codec::terms::ConnectionTerms;
use limit::Limiter;
use lock_free::publish::{Publisher, Subscriber};
use routing::config::ProxySettings;

pub use acme::AcmeResponses;
pub use active_config::{ActiveConfig, EndpointRegistry, EndpointView};
pub use backend::endpoint_failure::Failure;
pub use backend::members::{ActiveInputs, ResolvedName};
pub use backend::share::ShareMessage;
pub use backlogs::Backlog;
pub use cache::{
    CacheMessage, CacheOutcome, CacheUsage, Purge, PurgeError, PurgeOrder, ResponseCache,
    ShardCache,
};
pub use context::{Capacity, Context, ShardLinks};
pub use departure::Departure;
pub use error::{ErrorCounts, ProxyError};
pub use explain::{ExplainError, ExplainedRequest, Explanation};
pub use files::static_file_share;
pub use grpc::GRPC_CODES;
pub use limit::LimitResult;
pub use mesh::{Direction, DispatchTable, EndpointGroup, FailingBackend, ListenerRole, MeshInputs};
pub use observe::access_writer::{LogHandle, LogSender, LogSink, Writer, access_log};
pub use observe::request_counts::{BOUNDS_MS, CLASSES, RequestMetrics};
pub use observe::traces::TraceSetup;
pub use policy::session::SessionKey;
pub use profile::sidecar_settings;
pub use scripting;
pub use spool::{BodyStorage, BodyStorageSettings};
pub use tcp::{Setup as TcpSetup, TcpProxy};
pub use trust::TrustDomains;
pub use tunnels::{TunnelListener, TunnelPeer, Tunnels, pod_server_name};

use admission::Admission;
use batching::Batching;
use date::Date;
use exchange::{Exchanges, ResumeQueue};
use observe::access_log::{AccessLog, MAX_LINE_AGE};
use observe::access_writer::LineBatch;
use observe::request_id::Random;
use observe::traces::Traces;
use policy::limits::PendingLimitChecks;
use policy::pending_requests::PendingRequests;
use profile::Profiles;
use state::{Backends, Io, Observers, Scratch};

/// Maximum bytes buffered between the two sides of an exchange. Above it, the sender is paused
/// until half of them have been sent.
const SEND_CREDIT_BYTES: usize = 256 << 10;
/// The reduced per-exchange buffer limit, used while the shard has more than
/// [`MAX_IN_FLIGHT_BYTES`] unsent.
const SMALL_SEND_CREDIT_BYTES: usize = 32 << 10;
const MAX_IN_FLIGHT_BYTES: usize = 64 << 20;
/// Maximum number of clients across all proxies of a node.
const MAX_CLIENTS: u64 = 100_000;

/// The inputs for creating an [`HttpProxy`].
pub struct Setup {
    /// The publisher of the active configuration.
    pub served: Publisher<ActiveConfig>,
    /// The shard's metrics.
    pub stats: Arc<ProxyStats>,
    /// The counters of the proxy's own errors.
    pub causes: Arc<ErrorCounts>,
    /// The channel to the access log writer, if logging is on.
    pub log: Option<LogSender>,
    /// The channel to the trace exporter, if tracing is on.
    pub traces: Option<TraceSetup>,
    /// The rings to the node's job scheduler, if it has one.
    pub tasks: Option<enqueue::TaskPort>,
    /// Number of file descriptors that the node may use for connections of all kinds.
    pub descriptors: u64,
    /// The node's memory and disk space for buffered and spooled bodies.
    pub body_storage: Arc<BodyStorage>,
    /// Seed of the random number generator for request IDs and load balancing.
    pub seed: u64,
}

/// The HTTP proxy of one shard.
pub struct HttpProxy {
    exchanges: Exchanges,
    resumable: ResumeQueue,
    heavy: heavy::HeavyQueue,
    h1: h1::Connections,
    h2: h2::Connections,
    h3: h3::Connections,
    io: Io,
    backends: Backends,
    admission: Admission,
    cached_room: shortage::CachedRoom,
    /// Decides whether the event loop waits for more events.
    pub batching: Batching,
    limit_checks: PendingLimitChecks,
    pending_requests: PendingRequests,
    filters: filtering::FilterRuntime,
    streams: body_stream::BodyStreams,
    /// This shard's part of the response cache.
    pub cache: ShardCache,
    mirrors: mirrored_requests::Mirrors,
    reroutes: reroute::Reroutes,
    bodies: buffering::BodyBuffers,
    rls_memory: rls::CallMemory,
    auth: auth::AuthRuntime,
    subrequests: subrequest::Subrequests,
    tasks: Option<enqueue::TaskPort>,
    scratch: Scratch,
    served: Subscriber<ActiveConfig>,
    settings: ProxySettings,
    profiles: Profiles,
    /// The head limits of clients that are no members of a mesh.
    limits: HeadLimits,
    terms: &'static ConnectionTerms,
    /// Whether the active configuration (`served`) has changed since the last event loop iteration.
    is_config_new: bool,
    enforced: revocation::Enforced,
    inbound_sweep: departure::Sweep,
    stats: Arc<ProxyStats>,
    observers: Observers,
    random: Random,
    date: Date,
    now: Now,
    draining: bool,
    /// This shard's ID, set in the first event loop iteration.
    shard: ShardId,
}

impl HttpProxy {
    /// A proxy without connections. It must stay on the thread that creates it.
    pub fn new(setup: Setup, cache: ShardCache, now: Now) -> Self {
        let limits = HeadLimits::default();
        let log = AccessLog::new(setup.log, MAX_LINE_AGE);
        let auth = auth::AuthRuntime::new(setup.seed, cache.shard_count());
        let resumable = ResumeQueue::default();
        let file_memory = setup.body_storage.settings().static_file_memory;
        let file_memory = static_file_share(file_memory, cache.shard_count().into());
        let bodies = buffering::BodyBuffers::new(
            resumable.clone(),
            setup.body_storage,
            setup.stats.clone(),
            cache.shard_count(),
        );
        Self {
            exchanges: Exchanges::new(now.mono),
            h1: h1::Connections::default(),
            h2: h2::Connections::default(),
            h3: h3::Connections::default(),
            io: Io::new(now.mono),
            backends: Backends::new(now.mono),
            admission: Admission { descriptors: setup.descriptors, ..Admission::default() },
            cached_room: shortage::CachedRoom::default(),
            batching: Batching::default(),
            limit_checks: PendingLimitChecks::default(),
            pending_requests: PendingRequests::default(),
            filters: filtering::FilterRuntime::new(files::Files::new(
                setup.descriptors,
                file_memory,
            )),
            streams: body_stream::BodyStreams::default(),
            cache,
            mirrors: mirrored_requests::Mirrors::default(),
            reroutes: reroute::Reroutes::new(resumable.clone()),
            bodies,
            rls_memory: rls::CallMemory::default(),
            auth,
            subrequests: subrequest::Subrequests::new(resumable.clone()),
            resumable,
            heavy: heavy::HeavyQueue::default(),
            tasks: setup.tasks,
            scratch: Scratch::new(&limits),
            served: setup.served.subscribe(),
            settings: ProxySettings::default(),
            profiles: Profiles::new(&ProxySettings::default(), false),
            limits,
            terms: &ConnectionTerms::GATEWAY,
            is_config_new: true,
            enforced: revocation::Enforced::default(),
            inbound_sweep: departure::Sweep::default(),
            stats: setup.stats,
            observers: Observers::new(setup.causes, log, Traces::new(setup.traces)),
            random: Random::new(setup.seed),
            date: Date::default(),
            now,
            draining: false,
            shard: ShardId(0),
        }
    }

    /// Starts an event loop iteration. Returns whether the configuration has changed.
    #[inline]
    pub fn begin_turn(&mut self, limiter: &mut Limiter, now: Now) -> bool {
        self.now = now;

        let is_config_new = self.served.refresh() || self.is_config_new;
        if is_config_new {
            self.adopt_config(limiter);
        }
        is_config_new
    }

    #[cold]
    fn adopt_config(&mut self, limiter: &mut Limiter) {
        self.is_config_new = true;
        self.backends.turns.clear();
        self.settings = self.served.get().settings;
        self.profiles = self.served.get().profiles;
        self.limits = self.profiles.strangers.head;
        self.io.read_ahead = self.profiles.read_ahead;
        limiter.set_policies(self.served.get().policies.clone());
    }

    /// The active configuration.
    pub fn served(&self) -> &ActiveConfig {
        self.served.get()
    }

    /// Adds the TCP proxy's lines to the access log.
    pub fn log(&mut self, lines: &mut LineBatch) {
        if lines.count > 0 {
            self.stats.logged.add(lines.count);
            self.observers.log.add_all(lines, self.now.mono);
        }
    }

    /// Handles an event of one of the proxy's connections, which may be closed by now.
    #[inline]
    pub fn handle<D: Driver>(&mut self, cx: &mut Context<'_, D>, event: Event) {
        let Some(key) = event.conn() else { return };
        if self.h1.clients.has(key) {
            self.h1_client_event(cx, event);
        } else if self.h2.has(key) {
            self.h2_event(cx, event);
        } else {
            self.h1_backend_event(cx, event);
        }
    }

    /// Runs the deferred work of one event loop iteration, after its I/O events have been handled.
    fn turn<D: Driver>(&mut self, cx: &mut Context<'_, D>, capacity: Capacity<'_>) {
        if std::mem::take(&mut self.is_config_new) {
            let served = self.served.get();
            self.backends.removed = self.backends.pool.others(|slot| served.has(slot));
            self.retire_removed_h2_backends();
            let position = (usize::from(cx.shard.0), cx.shard_count());
            self.backends.checks.follow(self.served.get(), position, &self.stats, self.now.mono);
            self.filters.config_changed();
            self.cache.config_changed();
            self.shard = cx.shard;
            revocation::follow_config(self, cx);
        }
        self.close_removed_backends(cx);
        self.conclude_checks(cx);
        resuming::collect_thread_results(self, cx);
        if self.filters.can_admit_script() {
            self.schedule_scripts(cx);
        }
        self.resume_requests(cx);

        let mut arrivals = std::mem::take(&mut self.io.arrivals);
        for (key, recv_buffer) in arrivals.drain(..) {
            self.handle_arrival(cx, key, recv_buffer);
        }
        self.io.arrivals = arrivals;
        h3::Clients::of(self).serve(cx);
        if self.has_pending() {
            let is_alone = cx.shard_count() == 1;
            self.pending_requests.admit(
                self.served.get(),
                &self.resumable,
                self.now.mono,
                is_alone,
            );
            self.stats.pending_requests.set(self.pending_requests.len() as u64);
        }
        self.fire_timers(cx);
        if self.bodies.spools.has_work() {
            self.advance_spools(cx);
        }
        self.resume_h1_clients(cx);
        if self.cache.has_work() {
            self.advance_cache(cx);
        }
        self.resume_requests(cx);

        self.resume_request_bodies(cx);
        self.run_heavy_work(cx, capacity);
        self.send_mirrors(cx);
        self.send_subrequests(cx);
        self.auth.submit_verifications(cx.driver, &mut self.exchanges, self.now.mono);
        self.tasks.iter_mut().for_each(enqueue::TaskPort::flush);
        self.begin_checks(cx);
        self.drain_inbound_clients(cx);
        self.flush(cx);
        self.filters.maintain(cx.driver, &self.stats, self.now.mono);
        self.stats.lost_lines.add(self.observers.log.send_batch(self.now.mono));
        self.stats.lost_spans.add(self.observers.traces.spans.send_batch(self.now.mono));
        self.io.track_burst(&self.stats);
        self.follow_shortage(capacity);

        self.resumable.end_turn();
        if cfg!(debug_assertions) {
            resuming::assert_no_wait_is_lost(self);
        }
    }

    /// Handles bytes that a client has sent, or its EOF if there are none.
    #[inline]
    fn handle_arrival<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        recv_buffer: Option<RecvBuffer>,
    ) {
        match recv_buffer {
            Some(recv_buffer) if self.h2.has(key) => self.h2_received(cx, key, recv_buffer),
            Some(recv_buffer) => self.h1_client_received(cx, key, recv_buffer),
            None if self.h2.has(key) => self.h2_peer_closed(cx, key),
            None => self.h1_client_ended(cx, key),
        }
    }

    #[inline]
    fn credit(&self) -> usize {
        self.io.credit()
    }

    /// Whether the proxy has work that can proceed without an I/O event.
    fn is_busy(&self) -> bool {
        !self.io.dirty.is_empty()
            || !self.resumable.is_empty()
            || self.has_thread_results()
            || self.has_heavy_work()
            || !self.h1.resumed.is_empty()
            || !self.h2.resumed.is_empty()
            || self.h3.is_busy()
            || self.cache.is_busy()
            || self.subrequests.has_work()
            || self.backends.has_work()
            || self.filters.can_admit_script()
    }

    /// Copies counts maintained by other threads into the proxy's metrics.
    pub fn report(&self) {
        self.stats.failed_lines.set(self.observers.log.failed());
        self.stats.failed_spans.set(self.observers.traces.spans.failed());
    }

    /// Histogram of request durations.
    pub fn latency(&self) -> &Latency {
        &self.observers.latency
    }

    /// The time by which the event loop must run the proxy again.
    fn next_deadline(&self) -> Option<Nanos> {
        [
            self.io.wheel.next_deadline(),
            self.exchanges.next_deadline(),
            self.backends.checks.next_deadline(),
        ]
        .into_iter()
        .flatten()
        .map(Nanos)
        .chain(self.pending_requests.next_poll())
        .chain(self.filters.next_sweep)
        .chain(self.inbound_sweep.next)
        .chain(self.cache.next_poll())
        .chain(self.observers.log.due())
        .chain(self.observers.traces.spans.due())
        .min()
    }
}
