//! Delivers MONITOR lines and tracking invalidations, within this shard and between shards.

#![forbid(unsafe_code)]

use std::sync::atomic::Ordering;

use driver::Driver;
use shards::command::{Availability, ConnStats};
use shards::effects::Notice;
use shards::ids::{ClientId, ShardId};
use shards::reply::{Protocol, Reply};
use shards::tracking::Invalidation;
use store::pace;
use store::stats::ShardStats;

use super::pubsub::{Pushes, key_of};
use crate::resp_server::conn::{Conn, Gate, Place, Reason};
use crate::resp_server::{Message, RespServer};
use crate::shard::{Context, message};

impl RespServer {
    /// Applies changes made elsewhere, before any command runs: MONITOR and client-tracking
    /// registrations, stored settings and ACL users.
    ///
    /// Closes all clients if newly loaded users change how the default user logs in. A replica also
    /// closes the clients whose access the primary's ACL changes have revoked.
    #[inline(always)]
    pub(in crate::resp_server) fn refresh_hooks<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let version = cx.node[0].observers_version.load(Ordering::Acquire);
        if version != self.observers_version
            || cx.shard.has_settings_to_follow()
            || cx.shard.has_catalog_to_follow()
            || cx.shard.has_unstored_password
        {
            self.update_hooks(cx, version);
        }
    }

    #[inline(never)]
    fn update_hooks<D: Driver>(&mut self, cx: &mut Context<'_, D>, version: u64) {
        if std::mem::replace(&mut self.observers_version, version) != version {
            read_observers(cx);
            self.adopt_backup_sockets(cx);
        }
        // A replica applies the primary's settings, although it serves no keys.
        if cx.shard.has_settings_to_follow()
            && (cx.shard.availability != Availability::Loading || !cx.takes_writes())
        {
            let may_write = cx.takes_writes();
            let is_replica = cx.is_replica();
            let mut node = self.node.view(&self.conns, &*cx.driver, ConnStats::default());
            cx.shard.follow_stored_settings(&mut node, may_write, is_replica);
        }
        let has_new_users = cx.shard.follows_writer() && cx.shard.store.catalog.has_changes();
        let closes_all = cx.shard.follow_catalog();
        if cx.shard.has_unstored_password && cx.takes_writes() {
            cx.shard.store_restored_password();
        }
        if closes_all || has_new_users {
            let doomed =
                self.conns.iter().filter(|it| closes_all || cx.shard.has_revoked(&it.session));
            let keys: Vec<_> = doomed.map(|conn| conn.key).collect();
            keys.into_iter().for_each(|key| self.close(cx, key, Reason::Killed));
        }
    }
}

impl Pushes<'_> {
    /// Delivers the MONITOR lines and invalidations that the last commands produced.
    pub(in crate::resp_server) fn send_notices<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        for notice in std::mem::take(&mut cx.shard.effects.notices) {
            pace::lookup();

            let observers = &cx.shard.observers;
            let receivers = match &notice {
                Notice::Monitor(_) => observers.monitoring_shards.as_slice(),
                Notice::KeyChanged(..) | Notice::Flushed | Notice::RedirectTargetGone(_) => {
                    &observers.tracking_shards
                }
                _ => &[],
            };
            if let Some(mesh) = &mut cx.mesh {
                for shard in receivers {
                    mesh.post(*shard, message::Message::Resp(Message::Notice(notice.clone())));
                }
            }
            // This shard's tracking table has already seen its own changes.
            if !matches!(notice, Notice::KeyChanged(..) | Notice::Flushed) {
                self.handle_notice(cx, notice);
            }
        }
    }

    pub(in crate::resp_server) fn handle_notice<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        notice: Notice,
    ) {
        let (shard, mut caused) = (&mut *cx.shard, Vec::new());
        match notice {
            Notice::ObserversChanged => {
                cx.node[0].observers_version.fetch_add(1, Ordering::AcqRel);
            }
            Notice::Monitor(line) => {
                let line = Reply { bytes: line.to_vec(), ..Reply::default() };
                shard.observers.monitors.iter().for_each(|monitor| self.push(*monitor, &line));
            }
            Notice::KeyChanged(key, writer) => {
                let own = writer.filter(|writer| writer.shard == shard.id);
                let own = own.map(|writer| writer.connection);
                shard.tracking.key_changed_late(&key, own, &mut caused);
            }
            Notice::Flushed => shard.tracking.flushed(&mut caused),
            Notice::RedirectTargetGone(target) => shard.tracking.break_redirects(target),
            Notice::Invalidate(connection, keys) => self.invalidate(cx, connection, keys),
            Notice::Redirected(target, keys) => {
                if let Some(connection) = shard.tracking.redirect_targets.get(&target)
                    && let Some(conn) = self.conns.peek(key_of(*connection))
                    && (conn.session.protocol == Protocol::Resp3 || conn.session.is_subscriber())
                {
                    let message = keys.encode(conn.session.protocol);
                    self.push(*connection, &message);
                }
            }
        }
        caused.into_iter().for_each(|notice| self.handle_notice(cx, notice));
    }

    /// Sends the invalidations of `CLIENT TRACKING BCAST`, once per event loop iteration.
    #[inline(never)]
    pub(in crate::resp_server) fn send_broadcasts<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        cx.shard.tracking.end_turn(&mut cx.shard.effects.notices);
        self.send_notices(cx);
    }

    fn invalidate<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        connection: u64,
        keys: Invalidation,
    ) {
        let Some(tracker) = cx.shard.tracking.get(connection) else { return };
        let conn = self.conns.peek(key_of(connection));
        let takes_pushes = conn.is_some_and(|conn| conn.session.protocol == Protocol::Resp3);
        match tracker.redirect {
            Some(target) if !tracker.is_redirect_broken => self.redirect(cx, target, keys),
            _ if !takes_pushes => {}
            Some(target) => {
                let mut message = Reply::new(Protocol::Resp3);
                message.push(2);
                message.bulk(b"tracking-redir-broken");
                message.integer(target.0 as i64);
                self.push(connection, &message);
            }
            None => self.push(connection, &keys.encode(Protocol::Resp3)),
        }
    }

    fn redirect<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        target: ClientId,
        keys: Invalidation,
    ) {
        let notice = Notice::Redirected(target, keys);
        match &mut cx.mesh {
            Some(mesh) if !cx.shard.tracking.redirect_targets.contains_key(&target) => {
                let all = (0..cx.shard.partition.shards()).map(ShardId);
                for shard in all.filter(|shard| *shard != cx.shard.id) {
                    mesh.post(shard, message::Message::Resp(Message::Notice(notice.clone())));
                }
            }
            _ => self.handle_notice(cx, notice),
        }
    }

    /// Sends a push message to a client after all replies that it is still owed, since an
    /// invalidation must not arrive before the value that it invalidates.
    fn push(&mut self, connection: u64, message: &Reply) {
        let conn = self.conns.get(key_of(connection));
        let Some(conn) = conn.filter(|conn| conn.closing.is_none()) else { return };
        let is_blocked = conn.is_blocked_on_key();
        if is_blocked {
            // The wait may last for hours. A later copy covers the replies that are still to come.
            conn.reply.append_copy(message);
        }
        let may_cache = |conn: &Conn| {
            let spec = conn.session.last_command;
            conn.order.pending() > 1 || spec.is_some_and(|spec| spec.name == "xread")
        };
        if !is_blocked || may_cache(conn) {
            if matches!(conn.gate, Gate::MultiShard | Gate::Long(_) | Gate::Blocked(Place::Across))
            {
                conn.held_pushes.get_or_insert_default().bytes.extend_from_slice(&message.bytes);
            } else {
                conn.order.buffer(&mut conn.reply).append_copy(message);
            }
        }
        conn.messages.add(&conn.session, message.len());
        self.budget.charge_push(conn, message);
        conn.send.enlist(conn.key, self.dirty);
    }
}

#[cold]
fn read_observers<D: Driver>(cx: &mut Context<'_, D>) {
    let (me, node) = (cx.shard.id, cx.node);
    let shards_with = |count: fn(&ShardStats) -> u64| {
        let others = (0..).map(ShardId).zip(node).filter(|(shard, _)| *shard != me);
        others
            .filter(|(_, handle)| count(&handle.shard_stats) > 0)
            .map(|(shard, _)| shard)
            .collect()
    };
    cx.shard.observers.monitoring_shards = shards_with(|stats| stats.monitors.get());
    cx.shard.observers.tracking_shards = shards_with(|stats| stats.tracking_clients.get());

    let monitors_on =
        |shard: &ShardId| node[usize::from(shard.0)].shard_stats.monitors.get() as usize;
    let observers = &mut cx.shard.observers;
    observers.remote_monitors = observers.monitoring_shards.iter().map(monitors_on).sum();

    cx.shard.update_hooks();
}
