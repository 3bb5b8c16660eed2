//! Between two turns: whether a shard may sleep, for how long, and waking up.
//!
//! Owns the order of the steps that keep a wake-up from getting lost (`mesh::doorbell`): say that
//! this shard sleeps, look once more, sleep, say that it is awake.
//!
//! ```text
//! prepare_wait: look a while (spin) -> parked -> second look -> how long
//! poll:         the driver's turn   -> unpark -> orders -> our turn -> who may go (draining)
//! ```

#![forbid(unsafe_code)]

use std::io;

use shards::time::Nanos;

use super::EventLoop;
use crate::driver::{Driver, Wait};

impl<D: Driver> EventLoop<D> {
    /// Serves until told to end.
    ///
    /// # Errors
    /// When the driver fails as a whole.
    pub fn run(&mut self) -> io::Result<()> {
        self.follow_upgrade()?;
        loop {
            self.prepare_wait()?;
            if self.poll()? {
                self.protocols.record_unfinished(self.now);
                return self.end_commit();
            }
        }
    }

    /// Gets ready to sleep and says for how long it may, `None` for not at all, since what has
    /// happened is known already. Other shards know from here on that this one sleeps;
    /// [`poll`](Self::poll) follows.
    ///
    /// # Errors
    /// When the driver fails as a whole.
    pub fn prepare_wait(&mut self) -> io::Result<Option<Wait>> {
        self.pending_wait = if self.wait == Wait::Poll {
            Some(Wait::Poll)
        } else if self.spin()? {
            None
        } else if self.must_not_park() {
            Some(Wait::Poll)
        } else {
            if let Some(delay) = self.protocols.batching_delay(self.now.mono) {
                self.driver.gather_events(delay);
            }
            Some(self.rest_of_wait())
        };
        Ok(self.pending_wait)
    }

    /// What is left of the wait. It counts from the beginning of the last turn: a turn that took long
    /// must not delay the timers by as much again.
    fn rest_of_wait(&self) -> Wait {
        match self.wait {
            Wait::AtMost(ns) => {
                let past = self.driver.monotonic().since(self.now.mono);
                Wait::AtMost(ns.saturating_sub(past.0))
            }
            wait => wait,
        }
    }

    /// Sleeps as [`prepare_wait`](Self::prepare_wait) has said, and handles what has happened; `true` when the
    /// server has ended.
    ///
    /// # Errors
    /// When the driver fails as a whole.
    pub fn poll(&mut self) -> io::Result<bool> {
        let pending_wait = self.pending_wait.take();
        if let Some(wait) = pending_wait {
            self.driver.turn(wait, &mut self.events)?;
        }
        if let Some(mesh) = &mut self.mesh {
            mesh.unpark();
        }
        self.commit.awake();
        self.now = self.driver.now();
        if pending_wait.is_some_and(|wait| wait != Wait::Poll) {
            self.spin.note(self.now.mono.since(self.idle_since));
        }
        self.stats.wait_ns.add(self.now.mono.since(self.idle_since).0);
        let drains = self.draining.is_some();
        if self.apply_run_state() {
            return Ok(true);
        }
        self.wait = self.turn()?;
        self.follow_upgrade()?;
        // Last, since until now the driver had taken bytes in that nobody had looked at.
        Ok(drains && self.drain())
    }

    /// Looks for work for a while, where that pays; `true` when some has come.
    fn spin(&mut self) -> io::Result<bool> {
        let Some(span) = self.spin.worth() else { return Ok(false) };
        let until: Nanos = self.idle_since.after(span);
        loop {
            self.driver.turn(Wait::Poll, &mut self.events)?;
            let now = self.driver.monotonic();
            if !self.events.is_empty() || self.has_batches() {
                self.spin.note(now.since(self.idle_since));
                return Ok(true);
            }
            if now >= until {
                return Ok(false);
            }
            std::hint::spin_loop();
        }
    }

    fn has_batches(&self) -> bool {
        self.mesh.as_ref().is_some_and(|mesh| !mesh.is_quiet())
    }

    /// Says that this shard is about to sleep; `true` when something has come meanwhile.
    fn must_not_park(&mut self) -> bool {
        self.commit.must_not_park() || self.mesh.as_mut().is_some_and(|mesh| !mesh.park())
    }
}
