//! A shard without an event loop or clients, which executes the keys and commands of Redis' files.

use shards::command::{
    CommandError, ConnStats, Flow, Group, NodeApi, NodeInfo, OwnedArgs, Shard, builtin, dispatch,
    lookup, resolve,
};
use shards::ids::{ClientId, DbId};
use shards::reply::Reply;
use shards::session::Session;
use shards::settings::Settings;
use shards::time::{Nanos, Now};
use store::UsageExport;
use store::rdb::{Entry, Value};
use transfer::restore::encode::key_commands;
use transfer::restore::rewrite::client_commands;
use transfer::restore::words::Words;

use crate::node::startup::storage::now;

/// A clock reading before all expiry times, used while replaying an append-only file, so that no
/// key expires before a later command in the file can extend its TTL.
const EPOCH: Now = Now { mono: Nanos(0), wall_us: 0 };

pub(super) struct OfflineShard {
    pub(super) shard: Shard,
    session: Session,
    node: NoNode,
    reply: Reply,
}

impl OfflineShard {
    /// Creates an empty shard whose keys are hashed with `seed`.
    pub(super) fn new(seed: u64) -> Self {
        let settings =
            Settings { databases: u8::MAX, slowlog_slower_than: -1, ..Settings::default() };
        let info = NodeInfo {
            version: String::new(),
            driver: "",
            port: 0,
            pid: 0,
            run_id: String::new(),
            started: 0,
            executable: String::new(),
            os: String::new(),
            shards: 1,
            cluster: Vec::new().into(),
        };
        let (shard, session) = (
            Shard::new(settings, seed, Default::default()),
            Session::new(ClientId(1), true, EPOCH),
        );
        Self { shard, session, node: NoNode(info), reply: Reply::default() }
    }

    pub(super) fn select(&mut self, db: u8) {
        self.session.db = DbId(db);
    }

    /// Stores a key of an RDB file.
    pub(super) fn restore(&mut self, entry: &Entry) -> Result<(), String> {
        let failed =
            |reason| format!("the key {:.100}: {reason}", String::from_utf8_lossy(&entry.key));
        if let Value::Foreign(kind) = entry.value {
            return Err(failed(format!(
                "its type is not supported ({kind}); delete such keys in Redis first"
            )));
        }
        let db = u8::try_from(entry.db).ok().filter(|db| *db < u8::MAX);
        self.select(
            db.ok_or_else(|| failed(format!("database {} is beyond the limit of 255", entry.db)))?,
        );
        key_commands(entry, false, usize::MAX)
            .iter()
            .try_for_each(|it| self.execute(it))
            .map_err(failed)?;

        if let Some(usage) = entry.usage {
            let key = self.shard.hasher().key(&entry.key);
            self.shard.store.set_usage(self.session.db, key, usage, EPOCH);
        }
        Ok(())
    }

    /// Encodes the idle times and LFU counters that the files had.
    pub(super) fn eviction_state(&self) -> Vec<u8> {
        UsageExport::whole(&self.shard.store, EPOCH)
    }

    /// Executes a command of an append-only file.
    pub(super) fn replay(&mut self, mut command: Words) -> Result<(), String> {
        // Redis writes the names that `rename-command` gives.
        if let Some(spec) = lookup(&command[0]) {
            command[0] = spec.name.into();
        }
        client_commands(command).iter().try_for_each(|command| self.execute(command))
    }

    /// Executes a command, and fails if its reply is an error.
    pub(super) fn execute(&mut self, command: &[Vec<u8>]) -> Result<(), String> {
        let owned = OwnedArgs::of(&Vec::from_iter(command.iter().map(Vec::as_slice)));
        let (args, spec) = (owned.as_args(), builtin(&command[0]));
        // Consumer groups store the current time.
        let of_stream =
            spec.map(|spec| resolve(spec, &args)).filter(|it| it.group == Group::Stream);
        let key = of_stream.and_then(|spec| args.get(spec.keys.first as usize));
        let time = match key.map(|key| self.shard.hasher().key(key)) {
            Some(key) => {
                let (entry, now) = (self.shard.store.entry(self.session.db, key, EPOCH), now());
                let is_alive = entry.and_then(|it| it.expiry).is_none_or(|at| at > now);
                Now { wall_us: if is_alive { now.0 * 1_000 } else { 0 }, ..EPOCH }
            }
            None => EPOCH,
        };
        self.reply.clear();
        let Self { shard, session, node, reply } = self;
        let flow = dispatch(shard, session, node, spec, &args, time, reply);
        let name = || String::from_utf8_lossy(&command[0]);
        match (flow, reply.bytes.strip_prefix(b"-")) {
            (_, Some(error)) => {
                Err(format!("{:.32}: {}", name(), String::from_utf8_lossy(error.trim_ascii_end())))
            }
            (Flow::Done, None) => Ok(()),
            _ => Err(format!("{:.32} cannot be replayed", name())),
        }
    }
}

/// A stand-in for the node of an [`OfflineShard`], which has no clients and no settings to change.
struct NoNode(NodeInfo);

impl NodeApi for NoNode {
    fn info(&self) -> &NodeInfo {
        &self.0
    }

    fn each_client(&self, _: &mut dyn FnMut(&Session, ConnStats)) {}

    fn own_stats(&self) -> ConnStats {
        ConnStats::default()
    }

    fn change_settings(
        &mut self,
        _: &mut dyn FnMut(&Settings) -> Result<Settings, CommandError>,
    ) -> Result<Settings, CommandError> {
        Err(CommandError::Text("ERR a data file cannot change settings"))
    }

    fn connections_accepted(&self) -> u64 {
        0
    }

    fn connections_refused(&self) -> u64 {
        0
    }

    fn resident_bytes(&self) -> u64 {
        0
    }

    fn monotonic(&self) -> Nanos {
        Nanos(0)
    }

    fn wall_clock_us(&self) -> u64 {
        EPOCH.wall_us
    }
}
