//! Delivers Pub/Sub messages to subscribed connections.
//!
//! The shard that owns a channel sends a message once to each shard with subscribers. That shard
//! encodes it once per protocol version, however many subscribers it has.

#![forbid(unsafe_code)]

use driver::conn::{Pool, SendList};
use driver::{ConnKey, Driver};
use shards::command::Flags;
use shards::pubsub::{Publication, SHARED_PAYLOAD_BYTES, Subscriber};
use shards::reply::{Protocol, Reply};
use shards::session::{KEY_EVENT_LINK_NAME, ServerMode, Session};
use store::pace;
use store::{Blob, BlobSource};

use crate::resp_server::client_table::ClientTable;
use crate::resp_server::slow_subscribers::record_bypass;
use crate::resp_server::{ClientBudget, Message, RespServer};
use crate::shard::{Context, message};

/// Like [`SHARED_PAYLOAD_BYTES`], near `maxmemory-clients`. Messages from other shards arrive although their publisher is
/// held, so their size matters more than the speed of sending them.
const SHARED_NEAR_BUDGET_FROM: usize = 128;
/// A delivery may allocate a reply buffer, which takes as long as copying this many bytes.
const DELIVERY_BYTES: usize = 2 << 10;

/// Packs a connection key into the number stored in `Session::connection`.
pub(in crate::resp_server) fn number_of(key: ConnKey) -> u64 {
    u64::from(key.index) << 32 | u64::from(key.generation)
}

pub(in crate::resp_server) fn key_of(number: u64) -> ConnKey {
    ConnKey { index: (number >> 32) as u32, generation: number as u32 }
}

/// The messages that a client has got since its last reply. A stop does not wait for those.
#[derive(Debug, Default)]
pub(in crate::resp_server) struct TrailingMessages {
    bytes: usize,
    /// The client's count of commands at the last message.
    commands: u64,
}

impl TrailingMessages {
    #[inline]
    pub(super) fn add(&mut self, session: &Session, bytes: usize) {
        if self.has_later_reply(session) {
            self.bytes = 0;
        }

        self.bytes += bytes;
        self.commands = session.commands;
    }

    /// Whether a client's last `unsent_bytes` are all messages, such as the invalidations of its cache.
    pub(in crate::resp_server) fn covers(&self, session: &Session, unsent_bytes: usize) -> bool {
        // Messages overtake the reply to a blocked command.
        let may_be_overtaken = session.last_command.is_some_and(|it| it.flags.has(Flags::BLOCKING));
        let ends_with_messages = self.bytes > 0 && !self.has_later_reply(session);

        ends_with_messages && !may_be_overtaken && unsent_bytes <= self.bytes
    }

    /// With RESP2, a subscriber's PING only checks the connection, and its reply is like a message.
    #[inline]
    fn has_later_reply(&self, session: &Session) -> bool {
        let is_check = || {
            session.protocol == Protocol::Resp2
                && session.last_command.is_some_and(|spec| spec.name == "ping")
        };

        session.commands != self.commands && !is_check()
    }
}

/// The connections that get messages without a request: subscribers, monitors and tracking clients.
pub(in crate::resp_server) struct Pushes<'a> {
    pub(super) conns: &'a mut ClientTable,
    pub(super) dirty: &'a mut SendList,
    pub(super) budget: &'a mut ClientBudget,
    pool: &'a mut Pool,
    blobs: &'a BlobSource,
}

impl RespServer {
    #[inline]
    pub(in crate::resp_server) fn pushes(&mut self) -> Pushes<'_> {
        let Self { conns, dirty, client_budget: budget, pool, blobs, .. } = self;
        Pushes { conns, dirty, budget, pool, blobs }
    }
}

impl Pushes<'_> {
    /// Sends the last command's publications to the shards that have subscribers.
    pub(in crate::resp_server) fn send_publications<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        for (publication, shards) in std::mem::take(&mut cx.shard.effects.publish) {
            if !publication.is_direct && !cx.node[0].budget_holds.is_empty() {
                record_bypass(cx.node, publication.topic, &publication.channel);
            }

            for shard in shards {
                if shard == cx.shard.id {
                    self.deliver(cx, &publication);
                } else if let Some(mesh) = &mut cx.mesh {
                    let message = Message::Publish(publication.clone());
                    mesh.post(shard, message::Message::Resp(message));
                }
            }
        }
    }

    /// Delivers a publication to this shard's subscribers.
    pub(in crate::resp_server) fn deliver<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        publication: &Publication,
    ) {
        let me = cx.shard.id;
        let is_foreign_key = publication.key_owner.is_some_and(|owner| owner != me);
        let payload = self.shared_payload(publication);
        let Self { conns, pool, dirty, budget, .. } = self;
        cx.shard.subscriptions.for_each_receiver(publication, |pattern, subscribers| {
            let own = |connection| Subscriber { shard: me, connection };
            let mut encoded: [Option<Reply>; 2] = [None, None];
            for subscriber in subscribers.range(own(0)..=own(u64::MAX)) {
                pace::bytes(DELIVERY_BYTES);

                let conn = conns.get(key_of(subscriber.connection));
                let Some(conn) = conn.filter(|conn| conn.closing.is_none()) else { continue };
                let is_unwanted =
                    !publication.is_key_event && conn.session.labels().name == KEY_EVENT_LINK_NAME;
                if is_unwanted || (is_foreign_key && conn.session.mode == ServerMode::Cluster) {
                    continue;
                }
                let protocol = conn.session.protocol;
                let form = &mut encoded[usize::from(protocol == Protocol::Resp3)];
                let form = form
                    .get_or_insert_with(|| publication.encode(pattern, payload.as_ref(), protocol));
                if conn.reply.bytes.capacity() == 0 {
                    conn.reply.bytes = pool.take();
                }
                // This never splits a reply: replies are encoded whole, and the subscription's
                // confirmation precedes it.
                conn.reply.append_copy(form);
                conn.messages.add(&conn.session, form.len());
                budget.charge_push(conn, form);
                conn.send.enlist(conn.key, dirty);
            }
        });
    }

    /// Copies a large payload into a shared blob. `None` if it is small or the allocation fails.
    fn shared_payload(&self, publication: &Publication) -> Option<Blob> {
        let min_len =
            if self.budget.is_tight() { SHARED_NEAR_BUDGET_FROM } else { SHARED_PAYLOAD_BYTES };
        if publication.payload.len() < min_len {
            return None;
        }
        let mut blob = self.blobs.builder(publication.payload.len()).ok()?;
        blob.extend(&publication.payload);
        Some(blob.freeze())
    }
}
