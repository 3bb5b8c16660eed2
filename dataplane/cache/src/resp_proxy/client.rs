//! One client of the Redis proxy (`--resp-proxy`): runs its pipelined commands in batches, picks
//! its connections to the primaries, and limits its buffers.

use driver::conn::Keyed;
use driver::{ConnKey, Driver};
use replication::millis;
use shards::ids::ClientId;
use shards::room;
use shards::time::Nanos;

use super::drain::ClientDrain;
use super::input::RequestBuffer;
use super::link::{LinkRole, Requester};
use super::links::Links;
use super::lost_writes::WriteFence;
use super::merge::Merge;
use super::plan::Planner;
use super::round::{LinkKind, RETRY_INTERVAL, Round, RoundError};
use super::routes::{Node, Routes};
use super::session::Session;
use crate::relay::send_buffer::SendBuffer;
use crate::resp_server::{ClientBudget, ProxiedMemory};
use crate::shard::Context;

/// Size of a client's unsent replies above which the Redis proxy stops running its commands.
const MAX_OUTPUT_BYTES: usize = 8 << 20;
/// Like [`MAX_OUTPUT_BYTES`], for a client that awaits a pop while memory is short. Closing it would lose
/// the popped data.
const MAX_POPPED_OUTPUT_BYTES: usize = 64 << 10;
/// Interval at which a client that must read first is tried again. No event reports the end of a shortage.
const SHORTAGE_CHECK_INTERVAL: Nanos = millis(200);
/// Size of a client's buffered requests above which the Redis proxy pauses reading from it.
const MAX_INPUT_BYTES: usize = 256 << 10;
/// The input buffer limit, instead of `MAX_INPUT_BYTES`, for a client that is in a blocking command
/// or is not reading its replies. Such a client may be sending its whole pipeline before it reads
/// the first reply.
const MAX_STALLED_INPUT_BYTES: usize = 32 << 20;
/// How long a client with more than `MAX_OUTPUT_BYTES` of unsent replies may make no progress
/// before it is closed.
const STALL_TIMEOUT: Nanos = millis(10_000);
/// Maximum size of an unfinished request, so that the parser's 32-bit offsets suffice.
const MAX_QUERY_BYTES: u64 = 1 << 30;

/// Why the proxy closes a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum CloseReason {
    #[error("the connection has ended")]
    Ended,
    #[error("its last command has a reply")]
    Finished,
    #[error("the node is shutting down")]
    Drained,
    #[error("its request exceeds client-query-buffer-limit")]
    QueryTooLarge,
    #[error("the clients exceed maxmemory-clients")]
    Evicted,
    #[error("a primary has discarded its messages at a memory limit")]
    LostMessages,
    #[error("it does not read its replies")]
    NotReading,
    #[error(transparent)]
    Round(#[from] RoundError),
}

/// When the Redis proxy must next run a client: only after an event, in the next event loop
/// iteration, or at a given time.
pub(super) enum NextWake {
    Event,
    Turn,
    At(Nanos),
}

/// The connections to primaries that a client has used, by node and kind of connection. Some may
/// have closed since.
#[derive(Default)]
struct UsedLinks(Vec<(Node, LinkKind, ConnKey)>);

pub(super) struct Client {
    key: ConnKey,
    pub(super) session: Session,
    pub(super) input: RequestBuffer,
    pub(super) output: SendBuffer,
    pub(super) round: Round,
    links: UsedLinks,
    retry_at: Option<Nanos>,
    /// While the client is above its output limit: when to check next that it is making progress,
    /// and its count of buffered bytes at the previous check.
    stall: Option<(Nanos, usize)>,
    pub(super) drain: ClientDrain,
    is_paused: bool,
    /// Whether the peer has closed its sending side.
    pub(super) has_ended: bool,
    /// Whether the client is already in the Redis proxy's list of clients to run in this event loop
    /// iteration.
    pub(super) is_runnable: bool,
    /// The time of the client's pending timer.
    pub(super) timer: Option<Nanos>,
}

impl Keyed for Client {
    fn key(&self) -> ConnKey {
        self.key
    }
}

impl Client {
    pub(super) fn new(key: ConnKey, id: ClientId) -> Self {
        Self {
            key,
            session: Session::new(id),
            input: RequestBuffer::default(),
            output: SendBuffer::default(),
            round: Round::default(),
            links: UsedLinks::default(),
            retry_at: None,
            stall: None,
            drain: ClientDrain::default(),
            is_paused: false,
            has_ended: false,
            is_runnable: false,
            timer: None,
        }
    }

    /// Schedules the client to run by adding it to `list`, unless it is already listed.
    #[inline]
    pub(super) fn wake(&mut self, list: &mut Vec<ConnKey>) {
        if !std::mem::replace(&mut self.is_runnable, true) {
            list.push(self.key);
        }
    }

    /// Reports the bytes that count against `maxmemory-clients`.
    pub(super) fn report_memory(&self, budget: &mut ClientBudget) {
        let output = self.output.len();
        let bytes = self.input.len() + self.round.memory() + output + self.session.memory();
        let has_popped_data =
            self.round.awaits_pop && output + self.round.reply_bytes() >= bytes / 2;

        let topics = &self.session.subscriptions.topics;
        budget.update_proxied(self.key, ProxiedMemory { bytes, output, has_popped_data }, topics);
    }

    /// Whether the client's commands wait until it has read some replies.
    #[inline]
    fn must_read_first<D: Driver>(&self, cx: &Context<'_, D>, budget: &ClientBudget) -> bool {
        // A client with more input may be sending its whole pipeline before it reads.
        let waits_early = || {
            self.round.awaits_pop
                && self.input.len() <= MAX_INPUT_BYTES
                && (room::is_short()
                    || budget.is_tight() && budget.is_at_setting(self.key, cx.shard, cx.node))
        };

        let output = self.output.len();
        output > MAX_POPPED_OUTPUT_BYTES && (output > MAX_OUTPUT_BYTES || waits_early())
    }

    /// Runs a client of the Redis proxy: replies to its completed commands, forwards further ones
    /// to the primaries, and flushes its output. Returns when to run it next.
    pub(super) fn advance<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        links: &mut Links,
        routes: &Routes,
        budget: &ClientBudget,
    ) -> Result<NextWake, CloseReason> {
        if self.session.subscriptions.has_lost_messages {
            return Err(CloseReason::LostMessages);
        }

        if self.round.is_empty() && self.output.len() == 0 {
            self.round.awaits_pop = false;
        }

        let has_more = self.run_rounds(cx, links, routes, budget)?;
        self.output.flush(cx.driver, self.key);
        self.limit_input(cx)?;
        self.limit_output(cx)?;
        // No element must be popped for a client that may be gone.
        if self.has_ended && self.session.is_blocking && self.output.len() == 0 {
            return Err(CloseReason::Ended);
        }
        let is_done = self.session.is_closing || self.has_ended && self.input.needs_more;
        if is_done && self.round.is_empty() && self.output.len() == 0 {
            let is_drained = self.drain.has_stopped_commands();
            return Err(if is_drained { CloseReason::Drained } else { CloseReason::Finished });
        }
        if has_more && !self.must_read_first(cx, budget) {
            return Ok(NextWake::Turn);
        }

        let shortage_check = has_more.then(|| cx.now.mono.after(SHORTAGE_CHECK_INTERVAL));
        let deadlines = [self.retry_at, self.stall.map(|(at, _)| at), shortage_check];
        Ok(deadlines.into_iter().flatten().min().map_or(NextWake::Event, NextWake::At))
    }

    /// Replies to the client's completed commands and forwards the next ones, until it has to wait.
    /// Returns whether work remains that does not depend on a primary's reply.
    fn run_rounds<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        links: &mut Links,
        routes: &Routes,
        budget: &ClientBudget,
    ) -> Result<bool, RoundError> {
        let (now, mut has_planned) = (cx.now.mono, false);
        while !self.round.is_waiting() {
            match self.round.check_lost_writes(|node| routes.has_replaced(node), now) {
                WriteFence::Open => {}
                WriteFence::Closed => {
                    self.retry_at = Some(now.after(RETRY_INTERVAL));
                    return Ok(false);
                }
                WriteFence::TimedOut => self.session.is_closing = true,
            }
            self.retry_at = self
                .round
                .end_wave(routes.is_sharded(), now)?
                .or(self.retry_at)
                .filter(|at| *at > now);
            self.finish_commands(routes);
            if std::mem::take(&mut self.session.has_outdated_links) {
                self.close_links(cx.driver, links);
                self.session.subscriptions.needs_renewal = true;
            }
            if self.retry_at.is_some() || self.round.is_empty() && self.session.is_closing {
                return Ok(false);
            }
            if self.must_read_first(cx, budget) {
                return Ok(true);
            }
            if !self.round.is_empty() {
                self.send_wave(cx, links, routes);
            } else if std::mem::replace(&mut has_planned, true) {
                return Ok(!self.input.needs_more);
            } else {
                self.plan_round(cx, routes);
            }
        }
        Ok(false)
    }

    fn plan_round<D: Driver>(&mut self, cx: &Context<'_, D>, routes: &Routes) {
        let mut planner = Planner {
            session: &mut self.session,
            round: &mut self.round,
            routes,
            max_queued_bytes: max_query_bytes(cx),
            concurrency: None,
        };
        planner.prepare();
        self.input.fill_round(&mut planner, &cx.shard.settings);
    }

    fn finish_commands(&mut self, routes: &Routes) {
        let (session, out) = (&mut self.session, &mut self.output.queued);
        out.protocol = session.identity.protocol();
        let queued_before = out.bytes.len();
        self.round.finish_commands(|merge, replies| match merge {
            Merge::Session(effect) => session.apply(*effect, replies, out),
            merge => merge.write(replies, routes, out),
        });

        if out.bytes.len() != queued_before {
            session.subscriptions.trailing_bytes = 0;
        }
        session.is_blocking &= !self.round.is_empty();
    }

    fn send_wave<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        links: &mut Links,
        routes: &Routes,
    ) {
        let Self { key: client, session, round, links: used, .. } = self;
        if session.subscriptions.may_get_key_events() && !session.subscriptions.needs_all_sets {
            round.skip_key_events(|set| !routes.can_serve(set));
        }
        round.send_wave(|index, dispatch, commands| {
            let link = match dispatch.lane {
                LinkKind::Watched(link) => Some(link),
                lane => links
                    .resolve(routes, dispatch.target, cx.now.mono)
                    .and_then(|node| used.get(cx, links, (node, lane), (*client, session))),
            };
            if dispatch.lane == LinkKind::Private {
                session.last_private_link = link;
            }
            let requester = Requester::Client(*client, index);
            link.is_some_and(|link| links.send(link, commands, dispatch.replies, requester))
        });
    }

    /// Closes the client's dedicated connections to the primaries, and drops its references to the
    /// shared ones.
    pub(super) fn close_links(&mut self, driver: &mut impl Driver, links: &mut Links) {
        for (_, lane, key) in self.links.0.drain(..) {
            if matches!(lane, LinkKind::Private | LinkKind::Subscriptions | LinkKind::KeyEvents) {
                links.close(driver, key);
            }
        }
    }

    fn limit_input<D: Driver>(&mut self, cx: &mut Context<'_, D>) -> Result<(), CloseReason> {
        let is_stalled = self.session.is_blocking || self.output.len() > MAX_OUTPUT_BYTES;
        let limit = if is_stalled { MAX_STALLED_INPUT_BYTES } else { MAX_INPUT_BYTES };
        let is_parsing = self.input.needs_more && self.round.is_empty() && !is_stalled;
        if is_parsing && self.input.len() > max_query_bytes(cx) {
            return Err(CloseReason::QueryTooLarge);
        }
        let must_pause = !is_parsing && self.input.len() > limit;
        match (std::mem::replace(&mut self.is_paused, must_pause), must_pause) {
            (false, true) => cx.driver.pause(self.key),
            (true, false) if !self.has_ended => cx.driver.resume(self.key),
            _ => {}
        }
        Ok(())
    }

    fn limit_output<D: Driver>(&mut self, cx: &Context<'_, D>) -> Result<(), CloseReason> {
        let subscriptions = &self.session.subscriptions;
        let (buffered, limit) =
            (self.output.len() + subscriptions.held_bytes(), cx.shard.settings.pubsub_limit.hard);
        if !subscriptions.is_empty() && limit > 0 && buffered as u64 > limit {
            return Err(CloseReason::NotReading);
        }
        if buffered <= MAX_OUTPUT_BYTES {
            self.stall = None;
        } else if self.stall.is_none_or(|(at, _)| at <= cx.now.mono) {
            // A client that is still sending its pipeline makes progress too.
            let progress = cx.driver.send_pending(self.key) + self.input.len();
            if self.stall.is_some_and(|(_, before)| before == progress) {
                return Err(CloseReason::NotReading);
            }
            self.stall = Some((cx.now.mono.after(STALL_TIMEOUT), progress));
        }
        Ok(())
    }
}

fn max_query_bytes<D: Driver>(cx: &Context<'_, D>) -> usize {
    cx.shard.settings.client_query_buffer_limit.min(MAX_QUERY_BYTES) as usize
}

impl UsedLinks {
    /// Returns the client's connection of the kind `lane` to the primary `node`, opening one if
    /// necessary.
    #[inline]
    fn get<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        links: &mut Links,
        (node, lane): (Node, LinkKind),
        (client, session): (ConnKey, &Session),
    ) -> Option<ConnKey> {
        let known = self.0.iter().find(|it| (it.0, it.1) == (node, lane)).map(|it| it.2);
        if let Some(key) = known.filter(|key| links.table.has(*key)) {
            return Some(key);
        }
        self.0.retain(|(_, _, key)| links.table.has(*key));
        let identity = session.identity.clone();
        let key = match lane {
            LinkKind::Shared => links.shared(cx, node, LinkRole::Commands(identity)),
            LinkKind::Logins => links.shared(cx, node, LinkRole::Logins),
            LinkKind::Private | LinkKind::Watched(_) => {
                links.open(cx, node, LinkRole::Commands(identity), Some(client))
            }
            LinkKind::Subscriptions | LinkKind::KeyEvents => {
                let only_key_events = lane == LinkKind::KeyEvents;
                let role = LinkRole::Subscriptions { login: identity.login, only_key_events };
                links.open(cx, node, role, Some(client))
            }
        }?;
        self.0.push((node, lane, key));
        Some(key)
    }
}
