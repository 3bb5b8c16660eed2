//! Connection timers: lingering close, stalled output, idle clients and blocking timeouts.

#![forbid(unsafe_code)]

use driver::{ConnKey, Driver};
use shards::time::Nanos;

use super::RespServer;
use super::blocking::blocked::WaitEnd;
use super::conn::Reason;
use super::cross_shard::lock_queue::RemoteConn;
use super::output::STALL_TIME;
use crate::shard::Context;

/// Maximum number of timers fired in one event loop iteration.
const PER_TURN: usize = 256;
/// Interval of the scan for idle clients, while `timeout` is set.
const SWEEP: Nanos = Nanos(1_000_000_000);

/// The action of a timer.
#[derive(Clone, Copy, Debug)]
pub(super) enum Timer {
    /// Closes a lingering connection.
    Linger(ConnKey),
    /// Rechecks a client that is above its output limit.
    Output(ConnKey),
    /// Scans for idle clients.
    Idle,
    /// Wakes an idle shard to free surplus Lua states.
    LuaStates,
    /// Ends a CLIENT PAUSE.
    Pause,
    /// Times out a command that is blocked on this shard.
    Blocked(RemoteConn),
    /// Times out a local client's multi-shard blocking command.
    BlockedAcross(ConnKey),
}

impl RespServer {
    /// Fires the expired timers.
    pub(super) fn fire_timers<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        self.watch_for_idle(cx);
        if let Some(at) = cx.shard.scripts.expire_idle_states(cx.now.mono) {
            self.wheel.insert(at.0, Timer::LuaStates);
        }
        if self.wheel.next_deadline().is_some_and(|next| next <= cx.now.mono.0) {
            self.fire_due_timers(cx);
        }
    }

    #[inline(never)]
    fn fire_due_timers<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let mut due = Vec::new();
        self.wheel.expire(cx.now.mono.0, PER_TURN, |timer| due.push(timer));
        for timer in due {
            match timer {
                Timer::Linger(key) => {
                    if let Some(conn) = self.conns.get(key) {
                        conn.timer = None;
                        let reason = conn.closing.unwrap_or(Reason::Peer);
                        self.close(cx, key, reason);
                    }
                }
                Timer::Output(key) => self.check_output(cx, key),
                Timer::Idle => self.close_idle(cx),
                Timer::LuaStates => {}
                Timer::Pause => self.follow_pause(cx),
                Timer::Blocked(client) => {
                    self.blocking().end_wait(cx, client, WaitEnd::TimedOut);
                }
                Timer::BlockedAcross(key) => {
                    self.blocking().unblock_across(cx, key, WaitEnd::TimedOut)
                }
            }
        }
    }

    /// Schedules the next scan for idle clients if `timeout` is set.
    fn watch_for_idle<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        if cx.shard.settings.timeout > 0 && !self.sweeping {
            self.sweeping = true;
            self.wheel.insert(cx.now.mono.after(SWEEP).0, Timer::Idle);
        }
    }

    fn check_output<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let seconds = self.output_limit(cx, key).soft_seconds;
        let may_time_out = seconds > 0 && !self.waits_only_to_pop(cx, key);
        let span = Nanos(u64::from(seconds) * Nanos::SECOND.0);
        let Some(conn) = self.conns.get(key) else { return };
        conn.timer = None;
        if !conn.over_output_limit {
            return;
        }
        // The shortage may have ended, for example because a larger client was closed.
        if conn.pops.waits_for_reader
            && !self.client_budget.must_read_first(conn, cx.shard, cx.node)
        {
            return self.caught_up(cx, key);
        }
        // A subscriber's output grows whether or not it reads, so progress does not excuse it.
        let moved = conn.send.look(cx.driver, key, cx.now.mono);
        let is_overdue = moved.max(conn.stall.last_progress).after(span) <= cx.now.mono;
        if may_time_out && (conn.session.is_listening() || is_overdue) {
            return self.close_for_limit(cx, key, Reason::Output);
        }
        conn.stall.is_stalled = moved.after(STALL_TIME) <= cx.now.mono;
        self.watch_output(cx, key);
        self.limit_input(cx, key);
    }

    fn close_idle<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        self.sweeping = false;
        let timeout = u64::from(cx.shard.settings.timeout) * 1_000_000_000;
        if timeout == 0 {
            return;
        }
        let now = cx.now;
        let mut idle: Vec<ConnKey> = Vec::new();
        for conn in self.conns.iter_mut() {
            store::pace::item();

            // A client that is reading a long reply is active, even though no send has completed.
            if conn.send.look(cx.driver, conn.key, now.mono) > conn.session.last_seen.mono {
                conn.session.last_seen = now;
            }
            let silent = now.mono.since(conn.session.last_seen.mono).0 >= timeout;
            let waits = conn.waits_at().is_some() || conn.postponed;
            let listens = waits || conn.session.is_listening();
            if conn.closing.is_none() && silent && !listens {
                idle.push(conn.key);
            }
        }
        for key in idle {
            self.close(cx, key, Reason::Idle);
        }
        self.watch_for_idle(cx);
    }
}
