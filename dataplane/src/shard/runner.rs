//! The event loop on a real driver, behind a non-generic type.
//!
//! Generic code is compiled in the crate that instantiates it. This module instantiates the loop
//! once for each driver, so that an edit to the binary or to a test does not compile it again.

use std::io;
use std::os::fd::OwnedFd;

use driver::epoll::Epoll;
use driver::peer::ShardPeers;
use driver::select::OpenDriver;
use driver::tls::TlsConfigs;
use driver::uring::Uring;
use driver::{Driver, Listener, Waker};
use shards::time::Nanos;
use store::Store;

use super::{EventLoop, Setup, ShardStorage};
use crate::limits::LimitPort;
use crate::publish::Publisher;
use crate::replication::ReplicationPort;
use crate::storage::loading::LoadPort;

/// Lets tests set the time quota of all shards, in nanoseconds. With 0, each yield point pauses.
const QUOTA_VARIABLE: &str = "CORELANE_TEST_QUOTA_NS";

enum AnyLoop {
    Uring(Box<EventLoop<Uring>>),
    Epoll(Box<EventLoop<Epoll>>),
}

/// A shard that is ready to run on the thread that opened its driver.
pub struct ShardRunner {
    event_loop: AnyLoop,
    waker: Waker,
}

macro_rules! with_loop {
    ($runner:expr, $name:ident => $body:expr) => {
        match &mut $runner.event_loop {
            AnyLoop::Uring($name) => $body,
            AnyLoop::Epoll($name) => $body,
        }
    };
}

impl ShardRunner {
    /// Creates the shard's event loop.
    ///
    /// # Errors
    /// When the driver rejects a listener.
    pub fn new(driver: OpenDriver, setup: Setup) -> io::Result<Self> {
        Self::with_store(driver, setup, None)
    }

    /// Like [`Self::new`], with a store into which this thread has already loaded keys, if any.
    ///
    /// # Errors
    /// When the driver rejects a listener.
    pub fn with_store(driver: OpenDriver, setup: Setup, store: Option<Store>) -> io::Result<Self> {
        let (waker, event_loop) = match driver {
            OpenDriver::Uring(driver) => (
                driver.waker(),
                AnyLoop::Uring(Box::new(EventLoop::with_store(*driver, setup, store)?)),
            ),
            OpenDriver::Epoll(driver) => (
                driver.waker(),
                AnyLoop::Epoll(Box::new(EventLoop::with_store(*driver, setup, store)?)),
            ),
        };

        let mut runner = Self { event_loop, waker };
        if let Some(time) = std::env::var(QUOTA_VARIABLE).ok().and_then(|ns| ns.parse().ok()) {
            runner.set_quota_time(Nanos(time));
        }
        Ok(runner)
    }

    /// Changes the time after which commands are paused, for tests; see [`EventLoop::set_quota_time`].
    pub fn set_quota_time(&mut self, time: Nanos) {
        with_loop!(self, event_loop => event_loop.set_quota_time(time));
    }

    /// Returns a waker with which other threads wake the shard.
    pub fn waker(&self) -> Waker {
        self.waker.clone()
    }

    /// Enables TLS on the shard; see [`EventLoop::with_tls`].
    ///
    /// # Errors
    /// When the driver rejects a listener.
    pub fn with_tls(
        &mut self,
        configs: &Publisher<TlsConfigs>,
        listeners: Vec<(OwnedFd, Listener)>,
    ) -> io::Result<()> {
        with_loop!(self, event_loop => event_loop.with_tls(configs, listeners))
    }

    /// Connects the shard to the peer port, on which other cluster nodes connect; see
    /// [`EventLoop::with_peers`].
    pub fn with_peers(&mut self, peers: ShardPeers) {
        with_loop!(self, event_loop => event_loop.with_peers(peers));
    }

    /// Connects the shard to the limit service; see [`EventLoop::with_limits`].
    pub fn with_limits(&mut self, port: LimitPort) {
        with_loop!(self, event_loop => event_loop.with_limits(port));
    }

    /// Connects the shard to the replication thread; see [`EventLoop::with_replication`].
    pub fn with_replication(&mut self, port: ReplicationPort) {
        with_loop!(self, event_loop => event_loop.with_replication(port));
    }

    /// Connects the shard to persistent storage; see [`EventLoop::with_storage`].
    pub fn with_storage(&mut self, storage: ShardStorage) {
        with_loop!(self, event_loop => event_loop.with_storage(storage));
    }

    /// Makes the shard load imported keys from `port`; see [`EventLoop::with_imported_keys`].
    pub fn with_imported_keys(&mut self, port: LoadPort) {
        with_loop!(self, event_loop => event_loop.with_imported_keys(port));
    }

    /// Runs the shard until it is stopped.
    ///
    /// # Errors
    /// When the driver fails.
    pub fn run(&mut self) -> io::Result<()> {
        with_loop!(self, event_loop => event_loop.run())
    }
}
