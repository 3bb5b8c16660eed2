//! The Redis server's part in the planned end of connections: it stops a client's commands, waits
//! until the started ones are committed, and then gives up the socket. `shard::drain` does the rest.
//!
//! A command that is blocked, or that CLIENT PAUSE holds, ends without a reply. The link of a proxy port
//! ends with [`LINK_DRAINED`], so that the proxy sends its remaining commands to the next primary.

#![forbid(unsafe_code)]

use driver::{ConnKey, Driver, Payload, Wait};
use replication::millis;
use shards::session::SharedLink;
use shards::time::Nanos;
use store::journal::Position;

use super::RespServer;
use super::blocking::blocked::WaitEnd;
use super::conn::{Conn, Gate, Reason};
use super::cross_shard::queued::QueuedRequest;
use super::execute::batch::Fault;
use crate::relay::LINK_DRAINED;
use crate::shard::{Context, DrainScope, LastOutput, ReceivedInput};

/// Interval at which a shard checks its draining clients. No event reports each of their steps.
const POLL_INTERVAL: Nanos = Nanos::MILLISECOND;
/// How long WAIT, SAVE or an export may go on once no further command starts.
const WAIT_GRACE: Nanos = millis(20);
/// How long a link of the node's own proxies must be idle to end at a stop. Their clients may have
/// sent requests that have not reached the link yet.
const OWN_LINK_IDLE_TIME: Nanos = millis(10);

/// The drain of one shard's clients.
#[derive(Debug, Default)]
pub(super) struct ServerDrain {
    /// Set once the node stops serving keys, because of a stop or an upgrade.
    stop: Option<DrainScope>,
    /// Whether a client is being drained, or a handover waits for this shard.
    is_pending: bool,
}

impl ServerDrain {
    #[inline]
    pub(super) fn is_active(&self) -> bool {
        self.is_pending || self.stop.is_some()
    }

    #[inline]
    pub(super) fn limit_wait(&self, wait: Wait) -> Wait {
        if self.is_pending { wait.at_most(POLL_INTERVAL.0) } else { wait }
    }
}

/// The drain of one client.
#[derive(Debug)]
pub(super) struct ClientDrain {
    pub(super) reason: Reason,
    stage: Stage,
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    /// The requests that have reached the node still run.
    Receiving { input: ReceivedInput, checked_at: Nanos },
    /// No command has started since this time.
    Finishing { since: Nanos },
    /// All commands have ended. Their replies reflect the changes up to this position.
    Committing(Position),
}

impl Conn {
    /// Whether the connection is the link of a proxy that understands [`LINK_DRAINED`].
    fn is_drainable_link(&self) -> bool {
        self.session.link == Some(SharedLink::Proxy { can_drain: true })
    }

    /// Whether the connection carries the commands of this node's proxy port or Lua filters.
    fn is_own_link(&self) -> bool {
        self.is_drainable_link() && !self.session.is_relayed
    }

    /// Whether closing the connection now could leave an executed command without its reply.
    pub(super) fn is_in_doubt(&self) -> bool {
        let is_running = self.gate.is_busy() || !self.order.is_empty();

        self.has_held_reply || !self.reply.is_empty() || is_running && !self.is_blocked_on_key()
    }

    /// Whether a drain lets no further command start.
    pub(super) fn has_stopped_commands(&self) -> bool {
        self.drain.as_ref().is_some_and(|drain| !matches!(drain.stage, Stage::Receiving { .. }))
    }

    fn has_only_messages(&self) -> bool {
        self.messages.covers(&self.session, self.pending_output())
    }

    /// Advances the drain up to [`Stage::Finishing`], as far as `scope` allows.
    fn stop_commands<D: Driver>(&mut self, cx: &Context<'_, D>, scope: DrainScope, reason: Reason) {
        let now = cx.now.mono;
        let stage = self.drain.as_ref().map(|drain| drain.stage);
        let mut input = match stage {
            None => ReceivedInput::default(),
            // With Lua filters, the server works several times in one turn.
            Some(Stage::Receiving { input, checked_at })
                if checked_at != now || scope == DrainScope::Started =>
            {
                input
            }
            Some(_) => return,
        };

        // Neither a pause nor a subscriber that does not read may end before the node does.
        let is_held = self.postponed && cx.shard.pause.at(cx.now).is_some()
            || self.over_output_limit && self.has_only_messages();

        let is_due = if scope == DrainScope::Started || self.closing.is_some() || is_held {
            true
        } else if self.is_own_link() {
            self.is_idle() && now.since(self.session.last_seen.mono) >= OWN_LINK_IDLE_TIME
        } else {
            let end = input.end(self.received, cx.driver.recv_pending(self.key));
            self.started_bytes().is_some_and(|started| started >= end)
        };

        let stage = match is_due {
            true => Stage::Finishing { since: now },
            false => Stage::Receiving { input, checked_at: now },
        };
        self.drain = Some(Box::new(ClientDrain { reason, stage }));

        if is_due && self.closing.is_none() {
            // Queued requests have not begun, and nothing is parsed while the queue has an entry.
            self.queued.clear();
            self.queued.push_back(QueuedRequest::Fault(Fault::Drained(reason)));
            self.postponed = false;
            if self.gate.is_open() {
                self.gate = Gate::AfterRemote;
            }
        }
    }

    /// The number of received bytes whose requests have started; `None` while a request has been
    /// taken out of the input and has not started, or waits for other clients or the disk.
    fn started_bytes(&self) -> Option<u64> {
        let has_large_request = self.input.large.is_some() || !self.input.blobs.is_empty();
        let is_between_requests = self.queued.is_empty() && !has_large_request;

        (is_between_requests && !self.only_waits())
            .then(|| self.received.saturating_sub(self.input.buffered() as u64))
    }

    /// Whether the running command changes nothing and may take any time, as WAIT or an export.
    fn only_waits(&self) -> bool {
        self.export.is_some() || matches!(&self.gate, Gate::Long(op) if op.only_waits())
    }

    /// Advances the drain beyond [`Stage::Finishing`]. Returns whether all replies may be sent.
    fn has_drained<D: Driver>(&mut self, cx: &Context<'_, D>) -> bool {
        let is_running = self.closing.is_none() && self.gate.is_busy();
        let only_waits = self.only_waits();
        let Some(drain) = &mut self.drain else { return false };

        if let Stage::Finishing { since } = drain.stage {
            let is_abandoned = only_waits && cx.now.mono.since(since) >= WAIT_GRACE;
            if is_running && !is_abandoned || !self.order.is_empty() {
                return false;
            }

            self.closing.get_or_insert(drain.reason);
            drain.stage = Stage::Committing(cx.last_change());
        }

        let Stage::Committing(end) = drain.stage else { return false };
        !self.has_held_reply && (self.reply.is_empty() || cx.is_committed(end))
    }
}

impl RespServer {
    /// Drains all clients from now on, because the node stops serving keys.
    pub(crate) fn drain_all(&mut self, scope: DrainScope) {
        self.drain.stop = self.drain.stop.max(Some(scope));
        self.drain.is_pending |= self.clients > 0;
    }

    /// Drains one client, of which no request may be in the batch.
    pub(super) fn drain_client<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        reason: Reason,
    ) {
        let Some(conn) = self.conns.get(key) else { return };

        conn.stop_commands(cx, DrainScope::Started, reason);
        self.drain.is_pending = true;
        self.end_wait_for_drain(cx, key);
    }

    /// Keeps the clients that must end from starting commands. The batch must be empty.
    #[cold]
    pub(super) fn stop_draining_clients<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let ends_clients = cx.hands_over_clients();
        let ends_links = cx.drains_proxy_links();
        let mut waiting = Vec::new();

        // The next shard drains a connection that is about to move.
        for conn in self.conns.iter_mut().filter(|conn| !matches!(conn.gate, Gate::Moving)) {
            if ends_clients || ends_links && conn.is_drainable_link() {
                conn.stop_commands(cx, DrainScope::Started, Reason::Failover);
            } else if let Some(scope) = self.drain.stop {
                conn.stop_commands(cx, scope, Reason::Drained);
            }

            if conn.drain.is_some() && conn.gate.is_busy() {
                waiting.push(conn.key);
            }
        }

        // This repeats in each turn, since the command may have moved to another shard.
        for key in waiting {
            self.end_wait_for_drain(cx, key);
        }
    }

    /// Ends a client's blocked command, unless it gets an element first.
    fn end_wait_for_drain<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let Some(conn) = self.conns.peek(key) else { return };

        if conn.is_blocked_on_key() || matches!(conn.gate, Gate::MultiShard) {
            let end = if conn.is_drainable_link() { WaitEnd::Handover } else { WaitEnd::Drained };
            let place = conn.waits_at();
            self.blocking().unblock(cx, key, place, end);
        }
    }

    /// Releases the clients whose replies are committed, and reports to a handover when none is
    /// left. Must follow the flush, which ends the journal's batch.
    #[cold]
    pub(super) fn release_drained_clients<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let mut drained = Vec::new();
        for conn in self.conns.iter_mut() {
            if conn.has_drained(cx) {
                drained.push(conn.key);
            }
        }
        for key in drained {
            self.release_drained(cx, key);
        }

        let ends_clients = cx.hands_over_clients();
        let ends_links = cx.drains_proxy_links();
        let must_end = |conn: &Conn| {
            conn.drain.is_some() || ends_clients || ends_links && conn.is_drainable_link()
        };
        self.drain.is_pending =
            self.conns.iter().any(must_end) || ends_links && cx.node[0].placement.has_moves();

        // A script may outlive its client, and keeps the shard from stepping down.
        if !self.drain.is_pending && cx.is_handing_over() && !self.runs_script() {
            cx.report_clients_drained();
        }
    }

    fn release_drained<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let Some(conn) = self.conns.get(key) else { return };
        let reason = conn.closing.unwrap_or(Reason::Drained);

        if conn.is_drainable_link() && matches!(reason, Reason::Drained | Reason::Failover) {
            conn.reply.bytes.extend_from_slice(LINK_DRAINED);
        }

        let replies = (!conn.reply.is_empty()).then(|| {
            let bytes = std::mem::take(&mut conn.reply.bytes);
            Payload::new(bytes, std::mem::take(&mut conn.reply.blobs))
        });
        if let Some(replies) = &replies {
            self.stats.sends.add(1);
            self.stats.sent_bytes.add(replies.left() as u64);
        }

        self.release_socket(cx, key, reason, replies);
    }

    /// Ends a client at once. It still gets the replies that are on their way, and then `replies`.
    pub(super) fn release_socket<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        reason: Reason,
        replies: Option<Payload>,
    ) {
        let Some(conn) = self.conns.get(key) else { return };

        if key.is_socketless() {
            replies.into_iter().for_each(|replies| self.socketless.send(key, replies));
            return self.close(cx, key, reason);
        }
        if conn.has_failed {
            return self.close(cx, key, reason);
        }

        conn.wait_guard = None;
        let unsent_bytes = replies.as_ref().map_or(0, Payload::left) + conn.pending_output();
        let has_only_messages = conn.messages.covers(&conn.session, unsent_bytes);
        let output = LastOutput {
            unsent: replies,
            is_sending: conn.send.in_flight() > 0 && !conn.has_held_reply,
            is_shut_down: conn.send.is_lingering(),
            has_peer_ended: conn.ended,
            has_only_messages,
        };
        cx.drain_socket(key, output);
        self.remove_client(cx, key, reason);
    }
}
