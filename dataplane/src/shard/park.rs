//! Sleeping and waking between event loop iterations.
//!
//! The order of the steps prevents lost wake-ups (see `doorbell`): announce the sleep, check for
//! work again, sleep, announce the wake-up.
//!
//! ```text
//! prepare_wait: spin -> park -> recheck -> timeout
//! poll:         the driver's turn -> unpark -> run state -> the shard's turn -> drain
//! ```

#![forbid(unsafe_code)]

use std::io;

use driver::{Driver, Wait};
use shards::quota::{self, Quota};
use shards::time::Nanos;

use super::EventLoop;
use super::stalls::Polled;

impl<D: Driver> EventLoop<D> {
    /// Serves until the shard is stopped or has drained.
    ///
    /// # Errors
    /// When the driver fails as a whole.
    pub fn run(&mut self) -> io::Result<()> {
        self.under_quota(Self::serve)
    }

    /// Runs `work` under the shard's time quota. Without one, a turn does all its work in one piece.
    #[inline]
    pub fn under_quota<R>(&mut self, work: impl FnOnce(&mut Self) -> R) -> R {
        quota::with_quota(self.quota, || work(self))
    }

    /// Changes the time after which commands are paused, for tests. They are then paused even if the
    /// node has no listener.
    pub fn set_quota_time(&mut self, time: Nanos) {
        self.quota = Quota { time, ..self.quota };
        self.front.enter(self.now, |front, cx| {
            front.is_in_use = true;
            cx.proxy.driver.set_quota(self.quota);
        });
    }

    fn serve(&mut self) -> io::Result<()> {
        self.follow_upgrade()?;
        loop {
            self.prepare_wait()?;
            if self.poll()? {
                self.front.enter_proxies(self.now, |proxies, cx| proxies.abort_unfinished(cx));
                // The limit service takes the buckets over now, not after the keys have been freed.
                self.front.borrow().limit_port = None;
                self.cache.end_commit(&mut self.driver)?;
                self.cache.export_eviction_state();
                return Ok(());
            }
        }
    }

    /// Prepares to sleep, and returns the timeout, or `None` if spinning has already found work.
    /// Other shards then consider this shard asleep, so [`poll`](Self::poll) must follow.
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
            let gather = self.front.borrow().batching(self.now.mono, self.cache.last_command());
            if let Some(gather) = gather {
                self.driver.gather_events(gather);
            }
            Some(self.rest_of_wait())
        };
        Ok(self.pending_wait)
    }

    /// The time that the shard may still sleep. The timeout counts from the start of the last event
    /// loop iteration, so that the iteration's own duration does not delay timers further.
    fn rest_of_wait(&self) -> Wait {
        match self.wait {
            Wait::AtMost(ns) => {
                let past = self.driver.monotonic().since(self.now.mono);
                Wait::AtMost(ns.saturating_sub(past.0))
            }
            wait => wait,
        }
    }

    /// Sleeps as [`prepare_wait`](Self::prepare_wait) decided, and runs one event loop iteration.
    /// Returns `true` when the shard has stopped.
    ///
    /// # Errors
    /// When the driver fails as a whole.
    pub fn poll(&mut self) -> io::Result<bool> {
        let pending_wait = self.pending_wait.take();
        if let Some(wait) = pending_wait {
            self.driver.turn(wait, &mut self.events)?;
        }
        self.now = self.cache.awake(&self.driver);
        let may_have_slept = pending_wait.is_some_and(|wait| wait != Wait::Poll);
        if may_have_slept {
            self.spin.note(self.now.mono.since(self.idle_since));
        }
        self.stats.wait_ns.add(self.now.mono.since(self.idle_since).0);
        let drains = self.draining.is_some();
        if self.apply_run_state() {
            return Ok(true);
        }
        let tls_began = self.front.tls_began();
        self.front.stalls.borrow_mut().begin_turn(Polled {
            may_have_slept,
            tls_began,
            ended: self.now.mono,
        });
        self.wait = self.turn()?;
        self.follow_upgrade()?;
        // Drain last: before the turn, the driver held received bytes that no protocol had seen.
        Ok(drains && self.drain())
    }

    /// Busy-polls if recent idle gaps were short. Returns `true` if work has arrived.
    fn spin(&mut self) -> io::Result<bool> {
        let Some(span) = self.spin.worth() else { return Ok(false) };
        let until: Nanos = self.idle_since.after(span);
        loop {
            self.driver.turn(Wait::Poll, &mut self.events)?;
            let now = self.driver.monotonic();
            let has_events = !self.events.is_empty() || !self.driver.other_events.is_empty();
            if has_events || self.has_batches() {
                self.spin.note(now.since(self.idle_since));
                return Ok(true);
            }
            if now >= until {
                return Ok(false);
            }
            self.front.stalls.borrow_mut().spun_until(now);
            std::hint::spin_loop();
        }
    }

    fn has_batches(&self) -> bool {
        self.cache.has_batches() || self.front_has_batches()
    }

    fn front_has_batches(&self) -> bool {
        self.front.read_links(|links| links.is_quiet()) == Some(false)
    }

    /// Announces that this shard is about to sleep. Returns `true` if work has arrived meanwhile.
    fn must_not_park(&mut self) -> bool {
        self.cache.must_not_park() || self.front_has_batches()
    }
}
