//! The replication thread of a primary without the thread, for simulations that run all shards in one.
//!
//! The simulation decides when the replicas confirm, and when a handover takes its steps.

use std::sync::atomic::Ordering;

use driver::Waker;
use store::journal::Position;

use super::port::{Command, Directive, Mode, PinnedCommand, Route, ThreadPorts};

/// Directs simulated shards as a primary whose lease never ends.
pub struct InlinePrimary {
    ports: ThreadPorts,
    wakers: Vec<Waker>,
    generation: u64,
}

impl InlinePrimary {
    /// Makes the shards behind `ports` those of a primary.
    pub fn new(ports: ThreadPorts, wakers: Vec<Waker>) -> Self {
        let mut primary = Self { ports, wakers, generation: 0 };

        primary.ports.shared.lease_until.store(u64::MAX, Ordering::Release);
        primary.direct(Mode::Primary, Route::Local);
        primary.confirm();
        primary
    }

    /// Takes the shards' changes, and confirms them for the replicas.
    pub fn confirm(&mut self) {
        for rings in &mut self.ports.rings {
            while rings.buffers.pop().is_some() {}
        }

        let shared = &self.ports.shared;
        let first_unconfirmed = shared.last_batch.load(Ordering::Acquire) + 1;
        if shared.first_unconfirmed.swap(first_unconfirmed, Ordering::AcqRel) != first_unconfirmed {
            self.wake_shards();
        }
    }

    /// Begins a handover: the shards drain their clients.
    pub fn drain_clients(&self) {
        self.ports.shared.drains_clients.store(true, Ordering::Release);
        self.wake_shards();
    }

    /// Whether the handover may go on.
    pub fn has_drained_clients(&self) -> bool {
        let mut shards = self.ports.shared.shards.iter();

        shards.all(|flags| flags.has_drained_clients.load(Ordering::Acquire))
    }

    /// Ends the primary's role. Held replies are dropped, and remaining clients are closed.
    pub fn step_down(&mut self) {
        self.ports.shared.lease_until.store(0, Ordering::Release);
        self.direct(Mode::Fencing, Route::Wait);
    }

    fn direct(&mut self, mode: Mode, route: Route) {
        self.generation += 1;
        let directive = Directive {
            generation: self.generation,
            mode,
            route,
            is_planned: true,
            end: Position(self.ports.shared.last_batch.load(Ordering::Acquire)),
            topology: None,
            slots: None,
            upstream: None,
        };

        for rings in &mut self.ports.rings {
            let command = Command::Direct(Box::new(directive.clone()));
            let pushed = rings.commands.push(Box::new(PinnedCommand { command, _pin: None }));
            assert!(pushed.is_ok(), "a simulation sends few commands");
        }
        self.wake_shards();
    }

    fn wake_shards(&self) {
        self.wakers.iter().for_each(Waker::wake);
    }
}
