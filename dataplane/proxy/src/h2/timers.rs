//! The timeouts of HTTP/2 connections. Request timeouts belong to the exchanges.

use base::time::Nanos;
use driver::conn::LINGER;
use driver::{ConnKey, Driver};
use http_codec::h2::{ConnectionError, ErrorCode};
use routing::config::ProxySettings;

use super::{Closing, Conn, Side};
use crate::Context;
use crate::HttpProxy;
use crate::error::ProxyError;
use crate::exchange::FOREVER;
use crate::profile::{Profile, Profiles, connect_timeout};
use crate::state::Io;
use crate::timers::OUTPUT_CHECK_INTERVAL;

/// Time without streams after which a connection frees its stream memory.
const SHRINK_AFTER: Nanos = Nanos::SECOND;

impl Conn {
    pub(super) fn profile<'a>(&self, profiles: &'a Profiles) -> &'a Profile {
        match &self.side {
            Side::Client { peer, .. } => profiles.of(peer),
            Side::Backend(_) => &profiles.members,
        }
    }

    /// When the preface or a header block must be complete.
    fn head_deadline(&self, settings: &ProxySettings, profile: &Profile) -> Option<Nanos> {
        let timeout = match self.side {
            Side::Client { .. } => profile.head_timeout,
            Side::Backend(_) if self.codec.is_ready() => settings.response_timeout,
            Side::Backend(ref backend) => connect_timeout(settings, &backend.target),
        };
        Some(self.head_since?.after(timeout))
    }

    /// When to send the final GOAWAY, because the connection is idle or the client has not
    /// acknowledged the shutdown PING.
    fn goaway_deadline(&self, settings: &ProxySettings, profile: &Profile) -> Option<Nanos> {
        let (timeout, announced) = match self.side {
            Side::Client { goaway_deadline, .. } => (profile.idle_timeout, goaway_deadline),
            Side::Backend(_) => (settings.server_idle_timeout, None),
        };
        let idle = self.idle_since.map(|since| since.after(timeout));
        idle.into_iter().chain(announced).min().filter(|_| !self.codec.is_exhausted())
    }

    /// When a backend connection that is still in the pool must leave it.
    fn reuse_deadline(&self) -> Option<Nanos> {
        let Side::Backend(backend) = &self.side else { return None };
        backend.reuse_deadline.filter(|_| !backend.is_retired)
    }

    /// Arms the connection's timer, or makes it fire earlier. Never postpones it, so that constant
    /// activity cannot delay the check for stalled streams.
    pub(super) fn arm(
        &mut self,
        io: &mut Io,
        settings: &ProxySettings,
        profiles: &Profiles,
        now: Nanos,
    ) {
        let profile = self.profile(profiles);
        let needs_polling = self.closing.is_some()
            || self.codec.queued() > 0
            || self.out.pending() > 0
            || self.codec.is_discarding();
        let deadlines = [
            needs_polling.then(|| now.after(OUTPUT_CHECK_INTERVAL)),
            self.head_deadline(settings, profile).filter(|_| self.closing.is_none()),
            self.goaway_deadline(settings, profile),
            self.reuse_deadline(),
            self.idle_since.map(|since| since.after(SHRINK_AFTER)).filter(|at| *at > now),
            Some(self.timer.at()).filter(|at| *at > now),
        ];
        let at = deadlines.into_iter().flatten().min().unwrap_or(now.after(FOREVER));
        self.timer.set(&mut io.wheel, self.key, at);
    }
}

impl HttpProxy {
    pub(crate) fn h2_timer_fired<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let now = self.now.mono;
        let Some(conn) = self.h2.table.get(key) else { return };
        if !conn.timer.has_expired(&mut self.io.wheel, key, now) {
            return;
        }
        let is_client = matches!(conn.side, Side::Client { .. });
        if conn.codec.is_discarding() {
            let (codec, out) = conn.writer(&mut self.io, 0);
            codec.expire_discarded(out, now);
        }
        let profile = conn.profile(&self.profiles);
        let last_read = conn.out.send.look(cx.driver, key, now);
        let reads_nothing = last_read.after(profile.send_timeout) <= now;
        if let Some(Closing { since, is_error }) = conn.closing {
            // Closing while the peer still sends WINDOW_UPDATE would discard the last responses.
            let is_delivered = conn.out.pending() == 0 && cx.driver.unacknowledged(key) == 0;
            if since.after(LINGER) <= now && (is_error || is_delivered || reads_nothing) {
                return self.close_h2(cx, key, ProxyError::ClientGone);
            }
        } else if conn.out.send.in_flight() > 0 && reads_nothing {
            return self.close_h2(
                cx,
                key,
                if is_client { ProxyError::SlowReader } else { ProxyError::ResponseTimeout },
            );
        } else if conn
            .head_deadline(&self.settings, profile)
            .is_some_and(|deadline| deadline <= now)
        {
            if !conn.codec.is_ready() && !is_client {
                return self.close_h2(cx, key, ProxyError::ConnectTimeout);
            }
            return self.fail_h2(cx, key, ConnectionError::Limit("headTimeout"));
        } else if conn
            .goaway_deadline(&self.settings, profile)
            .is_some_and(|deadline| deadline <= now)
        {
            let (codec, out) = conn.writer(&mut self.io, 0);
            codec.shut_down(out);
            self.retire_h2_backend(key);
        } else if conn.reuse_deadline().is_some_and(|deadline| deadline <= now) {
            self.retire_h2_backend(key);
        } else if conn.idle_since.is_some_and(|since| since.after(SHRINK_AFTER) <= now) {
            conn.codec.shrink();
        } else if is_client {
            self.reset_stalled_streams(cx, key);
        }
        if let Some(conn) = self.h2.table.get(key) {
            conn.arm(&mut self.io, &self.settings, &self.profiles, now);
        }
    }

    /// Resets the streams whose client has given them no window for `sendTimeout`. If no other
    /// stream is left, the connection closes, too.
    fn reset_stalled_streams<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        while let Some(conn) = self.h2.table.get(key)
            && let timeout = conn.profile(&self.profiles).send_timeout
            && let Some((stream, exchange)) = conn.codec.stalled_stream(self.now.mono, timeout)
        {
            let (codec, out) = conn.writer(&mut self.io, 0);
            codec.reset(out, stream, ErrorCode::CANCEL);
            let was_last = codec.open_streams() == 0;
            match exchange {
                Some(id) => self.cancel_exchange(cx, id, ProxyError::SlowReader),
                None => self.observers.errors.add(ProxyError::SlowReader),
            }
            if was_last {
                self.fail_h2(cx, key, ConnectionError::Limit("sendTimeout"));
            }
        }
    }
}
