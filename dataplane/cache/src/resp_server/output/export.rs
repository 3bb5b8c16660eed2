//! Sends a point-in-time RDB file to a client, for SYNC and CL.EXPORT.
//!
//! One operation locks all shards for a moment and begins a dump on each. The client's shard then reads
//! their chunks in turn, only as fast as the client takes them.

#![forbid(unsafe_code)]

use std::collections::VecDeque;

use driver::{ConnKey, Driver};
use shards::acl::BACKUP_USER;
use shards::command::{CommandSpec, ExportFraming};
use shards::ids::{ClientId, ShardId};
use shards::multi_shard::{MultiShardOp, OpStart};
use shards::reply::Reply;
use shards::session::Session;
use shards::settings::Settings;
use store::rdb::{Dialect, Envelope};
use store::{DumpChunk, DumpError};

use crate::resp_server::Message;
use crate::resp_server::client_table::ClientTable;
use crate::resp_server::conn::{Conn, Gate, Reason};
use crate::resp_server::cross_shard::in_flight::{CrossShard, StartedOperation};
use crate::resp_server::output::replies::Replies;
use crate::resp_server::{RespServer, Rng};
use crate::shard::{Context, message};

/// The log target of this module, which log filters and JSON logs depend on.
const LOG_TARGET: &str = "dataplane::resp_server::export";

/// Bytes of RDB data that an export collects before sending them.
const REPLY_BYTES: usize = 128 << 10;
/// Pending client output above which an export stops reading chunks.
const MAX_PENDING_BYTES: usize = 1 << 20;

/// The state of one connection's RDB export (SYNC or CL.EXPORT).
pub(in crate::resp_server) struct Export {
    framing: ExportFraming,
    dialect: Dialect,
    /// The shards that have more keys to contribute to the RDB export. The first one is read next.
    shards: VecDeque<ShardId>,
    /// The writer of the RDB file's header and trailer; `None` before the shards begin to dump
    /// their keys, and after their last chunk.
    envelope: Option<Envelope>,
    unsent: Vec<u8>,
    /// The random EOF mark of a SYNC transfer: 40 characters.
    eof_mark: String,
}

/// Whether `spec` is a command that starts an RDB export.
pub(in crate::resp_server) fn is_export(spec: &CommandSpec) -> bool {
    matches!(spec.name, "sync" | "cl.export")
}

/// The dialect of `dbfilename` for the node's internal user, and otherwise the default.
fn dialect_for(session: &Session, settings: &Settings) -> Dialect {
    let server = settings.redis_server.as_ref().filter(|_| session.username() == BACKUP_USER);

    server.and_then(|it| it.dump_file.dialect.get().copied()).unwrap_or_default()
}

/// Stops dumping keys for the RDB export of `client`, on all shards.
pub(in crate::resp_server) fn end_dumps<D: Driver>(cx: &mut Context<'_, D>, client: ClientId) {
    cx.shard.store.end_dump(client);
    let me = cx.shard.id;
    for shard in (0..cx.shard.partition.shards()).map(ShardId).filter(|shard| *shard != me) {
        post(cx, shard, Message::EndDump(client));
    }
}

fn post<D: Driver>(cx: &mut Context<'_, D>, to: ShardId, message: Message) {
    if let Some(mesh) = &mut cx.mesh {
        mesh.post(to, message::Message::Resp(message));
    }
}

/// Reads the next chunk of this shard's keys for a client of the shard `to`.
pub(in crate::resp_server) fn send_dump_chunk<D: Driver>(
    cx: &mut Context<'_, D>,
    to: ShardId,
    key: ConnKey,
    client: ClientId,
) {
    let chunk = cx.shard.store.read_dump(client);
    post(cx, to, Message::DumpChunk(key, chunk));
}

/// The connections whose export needs its next chunk.
#[derive(Default)]
pub(in crate::resp_server) struct ExportQueue(Vec<ConnKey>);

impl ExportQueue {
    #[inline]
    pub(in crate::resp_server) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether some export can read its next chunk without waiting for its client.
    pub(in crate::resp_server) fn has_work(&self, conns: &ClientTable) -> bool {
        let mut conns = self.0.iter().filter_map(|key| conns.peek(*key));
        conns.any(|conn| conn.pending_output() <= MAX_PENDING_BYTES)
    }
}

/// The running exports, with their connections.
pub(in crate::resp_server) struct Exports<'a> {
    queue: &'a mut ExportQueue,
    rng: &'a mut Rng,
    replies: Replies<'a>,
}

impl RespServer {
    #[inline]
    pub(in crate::resp_server) fn exports(&mut self) -> Exports<'_> {
        let Self { export_queue: queue, rng, conns, pool, dirty, waiting, cross, slots, .. } = self;
        Exports { queue, rng, replies: Replies { conns, pool, dirty, waiting, cross, slots } }
    }
}

impl Exports<'_> {
    /// Handles SYNC or CL.EXPORT: begins an RDB export, or schedules the next part of the one that
    /// is running on this connection.
    pub(in crate::resp_server) fn export<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        conn: &mut Conn,
        spec: Option<&'static CommandSpec>,
        framing: ExportFraming,
    ) {
        match (&conn.export, spec) {
            (None, Some(spec)) => return self.begin_dumps(cx, conn, spec, framing),
            (Some(export), _) if export.framing == framing && export.envelope.is_some() => {
                conn.gate = Gate::MultiShard;
                return self.queue.0.push(conn.key);
            }
            (Some(export), _) if export.framing == framing => {
                conn.export = None;
                conn.reply.null();
            }
            _ => conn.reply.error(b"ERR this connection has an export running"),
        }
        self.replies.reopen(conn);
    }

    fn begin_dumps<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        conn: &mut Conn,
        spec: &'static CommandSpec,
        framing: ExportFraming,
    ) {
        let (me, partition, now) = (cx.shard.id, cx.shard.partition, cx.now);
        // Cluster tools send SYNC to each node and expect its own keys.
        let port =
            cx.shard.cluster_port(&conn.session).filter(|_| framing == ExportFraming::Stream);
        let shards = (0..partition.key_shards()).map(ShardId);
        let shards = shards.filter(|shard| port.is_none_or(|port| port.home == *shard)).collect();
        let eof_mark = (0..5).map(|_| format!("{:08x}", self.rng.next() as u32)).collect();
        let dialect = dialect_for(&conn.session, &cx.shard.settings);
        conn.export = Some(Box::new(Export {
            framing,
            dialect,
            shards,
            envelope: None,
            unsent: Vec::new(),
            eof_mark,
        }));
        conn.gate = Gate::MultiShard;

        let cross = self.replies.cross.get_or_insert_with(|| CrossShard::new(me, now));
        let (id, databases) = (cross.next_op(), cx.shard.store.databases());
        let start = OpStart {
            id,
            partition,
            databases,
            random: 0,
            port,
            journaled: false,
            scripts: None,
            reservation: None,
        };
        let (operation, step) = MultiShardOp::from_dump(start, &conn.session, spec, dialect);
        let started = StartedOperation {
            operation,
            client: conn.session.id,
            conn: conn.key,
            silent: false,
            specs: Vec::new(), // the command has been counted
            watch: Vec::new(),
            timer: None,
            tap: None,
        };
        cross.operations.insert(id.number, Box::new(started));
        cross.steps.push_back((id.number, step));
    }

    /// Continues an RDB export once all shards have begun to dump their keys. `conn` is `None` if
    /// the client has disconnected.
    pub(in crate::resp_server) fn dump_started<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        client: ClientId,
        conn: Option<Box<Conn>>,
        reply: Reply,
    ) {
        let Some(mut conn) = conn else { return end_dumps(cx, client) };
        match &mut conn.export {
            Some(export) if reply.bytes.starts_with(b":") => {
                if export.framing == ExportFraming::Stream {
                    export.unsent = format!("$EOF:{}\r\n", export.eof_mark).into_bytes();
                }
                let fields_expire = reply.bytes != b":0\r\n";
                export.envelope =
                    Some(Envelope::begin_in(export.dialect, fields_expire, &mut export.unsent));
                self.queue.0.push(conn.key);
            }
            _ => {
                end_dumps(cx, client);
                conn.export = None;
                conn.reply.append(reply);
                conn.send.enlist(conn.key, self.replies.dirty);
                self.replies.reopen(&mut conn);
            }
        }
        self.replies.conns.put(conn);
    }

    /// Reads or requests one chunk of keys for each RDB export in progress.
    #[inline(never)]
    pub(in crate::resp_server) fn step_exports<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        for key in std::mem::take(&mut self.queue.0) {
            let Some(conn) = self.replies.conns.peek(key) else { continue };
            let client = conn.session.id;
            match conn.export.as_ref().and_then(|export| export.shards.front().copied()) {
                None => {}
                Some(_) if conn.pending_output() > MAX_PENDING_BYTES => self.queue.0.push(key),
                Some(shard) if shard != cx.shard.id => {
                    post(cx, shard, Message::ReadDump(key, client))
                }
                Some(_) => {
                    let chunk = cx.shard.store.read_dump(client);
                    self.dump_chunk_arrived(cx, key, chunk);
                }
            }
        }
    }

    pub(in crate::resp_server) fn dump_chunk_arrived<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        chunk: Result<DumpChunk, DumpError>,
    ) {
        let Some(mut conn) = self.replies.conns.take(key) else { return };
        match (conn.export.take(), chunk) {
            (None, _) => {}
            (Some(mut export), Ok(chunk)) => {
                export.add(&chunk);
                self.send_collected(&mut conn, &mut export);
                conn.export = Some(export);
            }
            (Some(export), Err(error)) => {
                tracing::warn!(target: LOG_TARGET, client = conn.session.id.0, "{error}");
                end_dumps(cx, conn.session.id);
                if export.framing == ExportFraming::Stream {
                    conn.closing = Some(Reason::Memory);
                } else {
                    conn.reply.error(format!("ERR {error}").as_bytes());
                    self.replies.reopen(&mut conn);
                }
            }
        }
        conn.send.enlist(key, self.replies.dirty);
        self.replies.conns.put(conn);
    }

    fn send_collected(&mut self, conn: &mut Conn, export: &mut Export) {
        let is_complete = export.envelope.is_none();
        if !is_complete && export.unsent.len() < REPLY_BYTES {
            return self.queue.0.push(conn.key);
        }
        let bytes = std::mem::take(&mut export.unsent);
        match export.framing {
            ExportFraming::Chunks => {
                conn.reply.bulk(&bytes);
                self.replies.reopen(conn);
            }
            ExportFraming::Stream if is_complete => {
                conn.reply.bytes.extend_from_slice(&bytes);
                conn.reply.bytes.extend_from_slice(export.eof_mark.as_bytes());
                conn.closing = Some(Reason::Quit);
            }
            ExportFraming::Stream => {
                conn.reply.bytes.extend_from_slice(&bytes);
                self.queue.0.push(conn.key);
            }
        }
    }
}

impl Export {
    /// Appends a dump chunk from the shard that is currently being read.
    fn add(&mut self, chunk: &DumpChunk) {
        // No other shard gets a turn within an entry.
        if !chunk.is_partial {
            let shard = self.shards.pop_front();
            self.shards.extend(shard.filter(|_| !chunk.is_last));
        }
        if let Some(envelope) = &mut self.envelope {
            envelope.append(&chunk.bytes, &mut self.unsent);
        }
        if let Some(envelope) = self.envelope.take_if(|_| self.shards.is_empty()) {
            envelope.finish(&mut self.unsent);
        }
    }
}
