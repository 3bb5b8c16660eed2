//! What happens by the clock: who is too slow, too long idle, or gone in silence.
//!
//! Owns the spans that nobody sets. A connection has one timer, which is left alone while its deadline only moves
//! away, so that a steady stream of requests sets none; it fires early then, and is set anew.

#![forbid(unsafe_code)]

use shards::time::Nanos;
use shards::timer_wheel::TimerWheel;

use super::HttpProxy;
use super::error::ProxyError;
use super::exchange::Exchange;
use super::exchange_slab::Exchanges;
use super::h1::conns::{Client, Stage, Upstream, UpstreamState};
use super::h1::downstream::HALF_CLOSED_TIMEOUT;
use crate::conn::{Deadline, LINGER};
use crate::driver::{ConnKey, Driver};
use crate::shard::Context;

/// How long a client that has half-closed its connection may take nothing: most likely it has gone.
const HALF_SEND: Nanos = Nanos(5 * Nanos::SECOND.0);
/// How often a client that has not taken all is looked at.
const OUTPUT_CHECK_INTERVAL: Nanos = Nanos(Nanos::SECOND.0);
/// How long a client may send more behind its last answer, which most read only when they have sent all:
/// as long as nginx has it (`lingering_time`).
pub(super) const MAX_LINGER: Nanos = Nanos(30 * Nanos::SECOND.0);
/// Between two bytes of a tunnel when one side of it has ended.
pub(super) const HALF_TUNNEL: Nanos = Nanos(60 * Nanos::SECOND.0);
/// The longest time between two looks at what a client has taken of an answer.
const LOOK_INTERVAL: Nanos = Nanos(10 * Nanos::SECOND.0);
/// The least number of bytes of a content within `body_timeout`.
const BODY_FLOOR: u64 = 5_000;
/// After this time without a part of its content a client is the reason that a server gives up.
const TIMER_SLACK: Nanos = Nanos(Nanos::SECOND.0);
/// How often the kernel's send queue is checked while a reset waits for it to drain.
pub(super) const DRAIN_POLL_INTERVAL: Nanos = Nanos(20 * Nanos::MILLISECOND.0);
/// Timers fired in one turn. Each may close a connection, which takes about 10 us.
const PER_TURN: usize = 16;

impl HttpProxy {
    /// Nothing is under way in a tunnel but what its sides say.
    pub(super) fn alarm_tunnel(&mut self, client: &mut Client, half: bool) {
        let span = self.tunnel_timeout(half);
        self.alarm_client(client, span);
    }

    /// How long a tunnel may be silent; less when one side of it has ended.
    pub(super) fn tunnel_timeout(&self, half: bool) -> Nanos {
        let timeout = self.settings.tunnel_timeout;
        if half { timeout.min(HALF_TUNNEL) } else { timeout }
    }

    /// How long a client may take nothing.
    pub(super) fn await_taking(&mut self, client: &mut Client) {
        self.alarm_client(client, if client.ended { HALF_SEND } else { LOOK_INTERVAL });
    }

    /// Between two requests.
    pub(super) fn rest(&mut self, client: &mut Client) {
        client.heading = false;
        client.rests_since = self.now.mono;
        self.alarm_client(client, self.settings.idle_timeout);
    }

    /// A head has begun.
    pub(super) fn await_head(&mut self, client: &mut Client) {
        let at = self.now.mono.after(self.settings.head_timeout);
        // Not moved by further bytes of the same head.
        if !std::mem::replace(&mut client.heading, true) {
            client.alarm.set(&mut self.wheel, client.key, at);
        }
    }

    /// The client is to close.
    pub(super) fn await_end(&mut self, client: &mut Client) {
        self.alarm_client(client, LINGER);
    }

    /// The client is looked at after this span.
    pub(super) fn alarm_client(&mut self, client: &mut Client, span: Nanos) {
        let at = self.now.mono.after(span);
        client.alarm.set(&mut self.wheel, client.key, at);
    }

    /// The server's connection is looked at after this span.
    pub(super) fn alarm_upstream(&mut self, upstream: &mut Upstream, span: Nanos) {
        let at = self.now.mono.after(span);
        upstream.alarm.set(&mut self.wheel, upstream.key, at);
    }

    /// No timer names this connection any more.
    pub(super) fn disarm(&mut self, alarm: &mut Deadline) {
        alarm.disarm(&mut self.wheel);
    }

    /// Fires what is due.
    pub(super) fn fire_timers<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let now = self.now.mono;
        if self.wheel.next_deadline().is_none_or(|next| next > now.0) {
            return;
        }
        let mut due = std::mem::take(&mut self.due);
        self.wheel.expire(now.0, PER_TURN, |key| due.push(key));
        for key in due.drain(..) {
            if let Some(client) = self.clients.get(key) {
                if client.alarm.has_come(&mut self.wheel, key, now) {
                    self.client_due(cx, key);
                }
            } else if let Some(upstream) = self.upstreams.get(key)
                && upstream.alarm.has_come(&mut self.wheel, key, now)
            {
                self.upstream_due(cx, key);
            }
        }
        self.due = due;
    }

    fn client_due<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let Some(mut client) = self.clients.take(key) else { return };
        if client.stage != Stage::Exchange && client.out.send.in_flight() > 0 {
            // What it owes is that it takes its answers.
            let now = self.now.mono;
            let taken = client.out.send.look(cx.driver, key, now);
            let has_gone = client.ended && !client.tunnelled;
            let until = taken.after(if has_gone { HALF_SEND } else { self.settings.send_timeout });
            if until <= now {
                self.causes.add(ProxyError::SlowReader);
                return self.drop_client(cx, client);
            }
            client.alarm.set(&mut self.wheel, key, until.min(now.after(LOOK_INTERVAL)));
            return self.clients.put(client);
        }
        match client.stage {
            Stage::Head if client.input.is_empty() => return self.drop_client(cx, client),
            Stage::Head => self.refuse_client(&mut client, ProxyError::SlowHead),
            Stage::Closing if client.broken && client.out.pending() == 0 => {
                return self.reset_when_drained(cx, client);
            }
            Stage::Closing if std::mem::take(&mut client.sends_on) && self.may_linger(&client) => {
                self.await_end(&mut client);
            }
            Stage::Closing => return self.drop_client(cx, client),
            Stage::Tunnel => {
                let until = self.tunnel_until(cx, &client);
                if until > self.now.mono {
                    client.alarm.set(&mut self.wheel, key, until);
                    return self.clients.put(client);
                }
                self.note_cause(&mut client, ProxyError::Stalled);
                return self.drop_client(cx, client);
            }
            Stage::Exchange => {
                if self.share_timed_out(cx, &mut client) {
                    return self.clients.put(client);
                }
                if let Some(cause) = self.exchange_due(cx, &mut client) {
                    self.blame(&client, cause);
                    if cause == ProxyError::ResponseTimeout && self.try_later(cx, &mut client) {
                        return self.clients.put(client);
                    }
                    if cause.status() == 0 {
                        self.note_cause(&mut client, cause);
                        return self.drop_client(cx, client);
                    }
                    self.abandon(cx, &mut client, cause);
                }
            }
        }
        self.clients.put(client);
    }

    /// Whether a client that has its last answer and still sends is waited for.
    fn may_linger(&self, client: &Client) -> bool {
        let is_late = client.lingers_since.after(MAX_LINGER) <= self.now.mono;
        client.out.send.is_lingering() && !is_late && !self.draining
    }

    /// A server that was too slow has failed; not where its client was.
    fn blame(&mut self, client: &Client, cause: ProxyError) {
        let slow = matches!(
            cause,
            ProxyError::ResponseTimeout | ProxyError::RequestTimeout | ProxyError::Stalled
        );
        let its = slow && client.out.send.in_flight() == 0;
        let exchange = self.exchanges.peek(client.exchange).filter(|_| its);
        if let Some(exchange) = exchange
            && exchange.client_awaited.is_none()
            && exchange.upstream.is_some()
            && let Some(target) = exchange.endpoint
        {
            self.attempt_failed(client.exchange, target, cause);
        }
    }

    /// What is wrong with an exchange whose time has come; nothing, if it goes on.
    fn exchange_due<D: Driver>(
        &mut self,
        cx: &Context<'_, D>,
        client: &mut Client,
    ) -> Option<ProxyError> {
        let now = self.now.mono;
        let taken = client.out.send.look(cx.driver, client.key, now);
        let full = client.out.send.in_flight() > 0;
        let exchange = self.exchanges.get(client.exchange)?;
        let owes = client.owes(exchange);
        if let Some(upstream) = exchange.server().and_then(|key| self.upstreams.get(key))
            && upstream.out.send.in_flight() > 0
        {
            let taken = upstream.out.send.look(cx.driver, upstream.key, now);
            exchange.progress = exchange.progress.max(taken);
        }
        if client.ended && !full && exchange.progress.max(taken).after(HALF_CLOSED_TIMEOUT) <= now {
            return Some(ProxyError::ClientGone);
        }
        if exchange.until <= now {
            return Some(if owes { ProxyError::SlowBody } else { ProxyError::RequestTimeout });
        }
        let late = match exchange.status {
            0 => ProxyError::ResponseTimeout,
            _ => ProxyError::Stalled,
        };
        if !full && exchange.client_awaited.is_none() && exchange.backend_until <= now {
            return Some(late);
        }
        if owes {
            if exchange.request_looked.after(self.settings.body_timeout) <= now {
                if exchange.request_bytes - exchange.request_bytes_then < BODY_FLOOR {
                    return Some(ProxyError::SlowBody);
                }
                exchange.look_at_speed(now);
            }
        } else if full {
            let (span, cause) = match client.ended {
                true => (HALF_SEND, ProxyError::ClientGone),
                false => (self.settings.send_timeout, ProxyError::SlowReader),
            };
            if taken.after(span) <= now {
                return Some(cause);
            }
        } else if exchange.progress.after(exchange.patience) <= now {
            return Some(late);
        }
        self.alarm_exchange(client);
        None
    }

    /// Sets the clock for an exchange.
    pub(super) fn alarm_exchange(&mut self, client: &mut Client) {
        let (now, body_timeout) = (self.now.mono, self.settings.body_timeout);
        arm_exchange(&mut self.wheel, &self.exchanges, client, now, body_timeout);
    }

    fn upstream_due<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let Some(upstream) = self.upstreams.get(key) else { return };
        match upstream.state {
            UpstreamState::Idle => self.close_idle(cx, key),
            UpstreamState::Connecting => self.connect_failed(cx, key, ProxyError::ConnectTimeout),
            // The client's clock counts, if there is one.
            UpstreamState::Busy => _ = self.fail_check(cx, key, ProxyError::ResponseTimeout),
            UpstreamState::Tunnel => {}
        }
    }
}

/// How long a connection may be unused whose server has said so in Keep-Alive (`timeout=5`): a second
/// less, since its clock runs already, and three quarters where that is more.
pub(super) fn idle_timeout(keep_alive: &[u8]) -> Option<Nanos> {
    let parts = keep_alive.split(|byte| *byte == b',').map(<[u8]>::trim_ascii);
    let seconds = parts.filter_map(|part| {
        let (name, value) = part.split_at_checked(b"timeout=".len())?;
        name.eq_ignore_ascii_case(b"timeout=").then(|| std::str::from_utf8(value).ok())?
    });
    let seconds: u64 = seconds.filter_map(|text| text.parse().ok()).next()?;
    let span = seconds.saturating_mul(Nanos::SECOND.0);
    Some(Nanos(span.saturating_sub(Nanos::SECOND.0).max(span / 4 * 3)))
}

impl Client {
    /// Whether it owes bytes, and none have come for longer than a client takes that is well.
    pub(super) fn is_late(&self, exchange: &Exchange, now: Nanos) -> bool {
        self.owes(exchange) && exchange.progress.after(TIMER_SLACK) <= now
    }

    /// Whether it owes bytes of its request, and nobody holds it back.
    pub(super) fn owes(&self, exchange: &Exchange) -> bool {
        !self.paused && exchange.awaits_content()
    }
}

/// All has been taken: a client without a request is idle from here on.
pub(super) fn rest(
    wheel: &mut TimerWheel<ConnKey>,
    client: &mut Client,
    now: Nanos,
    idle_timeout: Nanos,
) {
    if client.stage == Stage::Head && client.input.is_empty() {
        client.rests_since = now;
        client.alarm.set(wheel, client.key, now.after(idle_timeout));
    }
}

/// Sets the clock for an exchange: its own limits, the content's speed, the client's taking, or
/// the next part of the answer, whichever is first.
pub(super) fn arm_exchange(
    wheel: &mut TimerWheel<ConnKey>,
    exchanges: &Exchanges,
    client: &mut Client,
    now: Nanos,
    body_timeout: Nanos,
) {
    let Some(exchange) = exchanges.peek(client.exchange) else { return };
    let full = client.out.send.in_flight() > 0;
    let owes = client.owes(exchange);
    let mut at = if owes {
        exchange.request_looked.after(body_timeout)
    } else if full {
        now.after(OUTPUT_CHECK_INTERVAL)
    } else {
        exchange.progress.after(exchange.patience).min(now.after(LOOK_INTERVAL))
    };
    if !full {
        if exchange.client_awaited.is_none() {
            at = at.min(exchange.backend_until);
        }
        if client.ended {
            at = at.min(exchange.progress.max(client.out.send.since()).after(HALF_CLOSED_TIMEOUT));
        }
    }
    at = at.min(exchange.until);
    client.alarm.set(wheel, client.key, at);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_say_how_long_they_wait() {
        for (field, ms) in [
            ("timeout=5", Some(4_000)),
            ("max=100, Timeout=2", Some(1_500)),
            ("timeout=1", Some(750)),
            ("timeout=0", Some(0)),
            ("timeout=3600, max=7", Some(3_599_000)),
            ("timeout=99999999999999999999", None),
            ("max=5", None),
            ("timeout", None),
            ("", None),
        ] {
            let expect = ms.map(|ms| Nanos(ms * Nanos::MILLISECOND.0));
            assert_eq!(idle_timeout(field.as_bytes()), expect, "{field}");
        }
    }
}
