//! A simulated node with one shard that a test drives step by step.

use dataplane::publish::{Publisher, publication};
use driver::sim::{FaultRates, Read};
use proxy::{ActiveConfig, EndpointRegistry};
use shards::settings::Settings;
use shards::time::Nanos;

use super::super::node::{HTTP, Node};
use super::plan::Map;
use super::world::serve;

/// Bytes that a simulated connection buffers before the peer must read.
pub(super) const WINDOW: usize = 1 << 10;

pub(super) struct Scene(pub(super) Node);

impl Scene {
    pub(super) fn new() -> Self {
        Self::serving(serve(&mut EndpointRegistry::new(1), &Map::first(), 1), WINDOW, 1)
    }

    /// Creates a node that serves the manifests in `yaml`.
    pub(super) fn configured(yaml: &str, window: usize, seed: u64) -> Self {
        let loaded = documents::load_text("scene", yaml, 1).unwrap_or_else(|errors| {
            panic!("{:?}\n{yaml}", errors.iter().map(ToString::to_string).collect::<Vec<_>>())
        });
        let served = EndpointRegistry::new(1).activate(loaded.config, &[None]);
        Self::serving(served.expect("a valid configuration"), window, seed)
    }

    pub(super) fn serving(served: ActiveConfig, window: usize, seed: u64) -> Self {
        Self::following(publication(served), window, seed)
    }

    /// Creates a node whose configuration the caller can replace.
    pub(super) fn following(served: Publisher<ActiveConfig>, window: usize, seed: u64) -> Self {
        let rates = FaultRates {
            window,
            buffers: 256,
            cut_reads: 0,
            cut_sends: 0,
            late_reads: 0,
            sends_at_once: true,
        };
        Self(Node::new(1, 1, Settings::default(), rates, seed, Some(served)))
    }

    /// Runs the node and the network until both are idle, without advancing time.
    pub(super) fn settle(&mut self) {
        loop {
            let moving: Vec<_> = self.0.net.borrow().moving().collect();
            for (link, way) in &moving {
                self.0.net.borrow_mut().deliver(*link, *way, usize::MAX);
            }
            if self.0.is_runnable(0) {
                self.0.step(0);
            } else if moving.is_empty() {
                return;
            }
        }
    }

    pub(super) fn now(&self) -> Nanos {
        self.0.net.borrow().now().mono
    }

    /// Advances time by `seconds`, handling all events on the way.
    pub(super) fn pass(&mut self, seconds: u64) {
        let end = self.now().after(Nanos(seconds * Nanos::SECOND.0));
        loop {
            self.settle();
            let now = self.now();
            if now >= end {
                return;
            }
            let next = self.0.next_deadline().map_or(end, |next| next.min(end));
            self.0.net.borrow_mut().advance(Nanos(next.since(now).0.max(1)));
        }
    }

    /// Opens a client connection.
    pub(super) fn connect(&mut self) -> usize {
        let link = self.0.net.borrow_mut().connect_to(HTTP).expect("there is a listener");
        self.settle();
        link
    }

    pub(super) fn write(&mut self, link: usize, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let took = self.0.net.borrow_mut().write(link, bytes);
            assert!(took > 0, "the node takes no more: {} bytes are left", bytes.len());
            bytes = &bytes[took..];
            self.settle();
        }
    }

    /// Reads all available bytes.
    pub(super) fn read(&mut self, link: usize) -> (Vec<u8>, Read) {
        let mut all = Vec::new();
        loop {
            let before = all.len();
            let state = self.0.net.borrow_mut().read(link, usize::MAX, &mut all);
            self.settle();
            if state != Read::Open || all.len() == before {
                return (all, state);
            }
        }
    }
}
