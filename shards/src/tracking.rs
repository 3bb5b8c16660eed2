//! CLIENT TRACKING: which keys the clients of this shard may have cached.
//!
//! The tracking table is on the client's shard, not on the shard that owns the key, so reads that
//! cross shards need no extra data. Instead every shard reports its changed keys to the shards that
//! have tracking clients.

#![forbid(unsafe_code)]

use std::collections::{BTreeMap, BTreeSet};

use base::room::{self, Need, STEP_BYTES};
use store::heap;
use store::pace;

use crate::effects::Notice;
use crate::ids::ClientId;
use crate::reply::{Protocol, Reply};

/// The approximate memory of a tracked key besides its name.
const KEY_OVERHEAD_BYTES: usize = 200;
/// The approximate memory of each further reader of a tracked key.
const READER_BYTES: usize = 2 * size_of::<u64>();

/// Maximum bytes of key names in one shard's tracking table. Beyond that, keys are invalidated to
/// make room.
const MAX_TABLE_BYTES: usize = 256 << 20;

/// Which reads of a client are tracked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TrackingMode {
    /// All reads are tracked.
    #[default]
    Default,
    /// Only reads after `CLIENT CACHING YES` are tracked.
    OptIn,
    /// All reads are tracked, except those after `CLIENT CACHING NO`.
    OptOut,
    /// No reads are tracked. The client is notified of all keys that match its prefixes (BCAST).
    Broadcast,
}

/// The tracking options of one client.
#[derive(Clone, Debug, Default)]
pub struct Tracker {
    /// Which reads are tracked.
    pub mode: TrackingMode,
    /// The client that receives the invalidations instead of this one (REDIRECT).
    pub redirect: Option<ClientId>,
    /// Whether the REDIRECT target has disconnected.
    pub is_redirect_broken: bool,
    /// Whether the client's own writes cause no invalidation.
    pub noloop: bool,
    /// Whether the previous command was CLIENT CACHING.
    pub has_caching_flag: bool,
    /// The prefixes of the broadcast mode.
    pub prefixes: BTreeSet<Box<[u8]>>,
}

impl Tracker {
    /// Memory of the prefixes, here and in the shard's table of broadcasts, in bytes.
    pub(crate) fn prefix_memory(&self) -> usize {
        let entries = heap::btree_pair::<Box<[u8]>, ()>()
            + heap::btree_pair::<Box<[u8]>, Broadcast>()
            + heap::btree::<u64, ()>(1);

        self.prefixes.iter().map(|prefix| entries + 2 * heap::allocation(prefix.len())).sum()
    }

    /// Whether the keys of the next read are tracked.
    pub(crate) fn tracks_reads(&self) -> bool {
        match self.mode {
            TrackingMode::Default => true,
            TrackingMode::OptIn => self.has_caching_flag,
            TrackingMode::OptOut => !self.has_caching_flag,
            TrackingMode::Broadcast => false,
        }
    }
}

/// Keys that a client has to drop from its cache; `None` is all keys.
#[derive(Clone, Debug)]
pub struct Invalidation(pub Option<Vec<Box<[u8]>>>);

impl Invalidation {
    /// Encodes the invalidation as a push message, or in RESP2 as a message on the channel
    /// `__redis__:invalidate`.
    pub fn encode(&self, protocol: Protocol) -> Reply {
        let mut reply = Reply::new(protocol);
        let head: &[&str] = match protocol {
            Protocol::Resp3 => &["invalidate"],
            _ => &["message", "__redis__:invalidate"],
        };
        reply.push(head.len() + 1);
        head.iter().for_each(|word| reply.bulk(word.as_bytes()));
        match &self.0 {
            None => reply.null(),
            Some(keys) => {
                reply.array(keys.len());
                keys.iter().for_each(|key| reply.bulk(key));
            }
        }
        reply
    }
}

/// The clients that track one key prefix in broadcast mode (BCAST).
#[derive(Debug, Default)]
struct Broadcast {
    connections: BTreeSet<u64>,
    /// Keys changed in this event loop iteration, each with the connection that changed it, if only
    /// one client of this shard did (for NOLOOP).
    changed: BTreeMap<Box<[u8]>, Option<u64>>,
}

/// The CLIENT TRACKING state of one shard. Clients are identified by their connection numbers.
#[derive(Debug, Default)]
pub struct Tracking {
    trackers: BTreeMap<u64, Tracker>,
    readers: BTreeMap<Box<[u8]>, BTreeSet<u64>>,
    key_bytes: usize,
    /// Number of (key, client) pairs in `readers`.
    items: usize,
    /// The estimated growth of `readers` since the table has last asked for room.
    unasked_bytes: usize,
    broadcasts: BTreeMap<Box<[u8]>, Broadcast>,
    /// The connection number of each client of this shard that is the target of a CLIENT TRACKING
    /// REDIRECT.
    pub redirect_targets: BTreeMap<ClientId, u64>,
}

impl Tracking {
    /// The options of a client, if it has tracking on.
    pub fn get(&self, connection: u64) -> Option<&Tracker> {
        self.trackers.get(&connection)
    }

    pub(crate) fn get_mut(&mut self, connection: u64) -> Option<&mut Tracker> {
        self.trackers.get_mut(&connection)
    }

    /// The numbers of tracking clients, tracked keys, (key, client) pairs and broadcast prefixes.
    pub(crate) fn counts(&self) -> [usize; 4] {
        [self.clients(), self.readers.len(), self.items, self.broadcasts.len()]
    }

    /// Memory of the table of tracked keys, in bytes.
    pub(crate) fn memory(&self) -> usize {
        let keys = self.readers.len();
        if keys == 0 {
            return 0;
        }

        let table = heap::btree::<Box<[u8]>, BTreeSet<u64>>(keys);
        let names = self.key_bytes + keys * heap::allocation(1) / 2;
        let readers = keys * heap::btree::<u64, ()>(1)
            + self.items.saturating_sub(keys) * 2 * size_of::<u64>();

        table + names + readers
    }

    fn forget_keys(&mut self) {
        pace::each(std::mem::take(&mut self.readers)).for_each(drop);
        self.key_bytes = 0;
        self.items = 0;
    }

    pub(crate) fn clients(&self) -> usize {
        self.trackers.len()
    }

    pub(crate) fn enable(&mut self, connection: u64, tracker: Tracker) {
        for prefix in &tracker.prefixes {
            self.broadcasts.entry(prefix.clone()).or_default().connections.insert(connection);
        }
        self.trackers.insert(connection, tracker);
    }

    pub(crate) fn disable(&mut self, connection: u64) {
        let Some(tracker) = self.trackers.remove(&connection) else { return };
        for prefix in &tracker.prefixes {
            if let Some(broadcast) = self.broadcasts.get_mut(prefix)
                && broadcast.connections.remove(&connection)
                && broadcast.connections.is_empty()
            {
                self.broadcasts.remove(prefix);
            }
        }
        if self.trackers.is_empty() {
            self.forget_keys();
        }
    }

    /// Records that the client on `connection` has read `key`.
    pub(crate) fn remember(&mut self, connection: u64, key: &[u8]) {
        pace::lookup();

        let Some(readers) = self.readers.get_mut(key) else {
            self.unasked_bytes += key.len() + KEY_OVERHEAD_BYTES;

            // The insertion is a second lookup.
            pace::lookup();
            self.key_bytes += key.len();
            self.items += 1;
            self.readers.insert(key.into(), BTreeSet::from([connection]));
            return;
        };

        self.items -= readers.len();
        if readers.insert(connection) {
            self.unasked_bytes += READER_BYTES;
        }
        // A key that never changes would otherwise collect the readers that have disconnected.
        if readers.len() > 2 * self.trackers.len() {
            readers.retain(|reader| self.trackers.contains_key(reader));
        }
        self.items += readers.len();
    }

    /// Takes back the table's latest growth if the node has no room for it.
    #[cold]
    fn ask_for_room(&mut self, notices: &mut Vec<Notice>) {
        let mut excess = std::mem::take(&mut self.unasked_bytes);
        if room::has(Need::Buffer, STEP_BYTES) {
            return;
        }

        while excess > 0
            && let Some(key) = self.readers.keys().next().cloned()
        {
            excess = excess.saturating_sub(key.len() + KEY_OVERHEAD_BYTES);
            self.invalidate_readers(&key, None, notices);
        }
    }

    /// Invalidates keys until the table has at most `max_keys`, and fits the node; 0 is no limit.
    pub(crate) fn shrink(&mut self, max_keys: u64, notices: &mut Vec<Notice>) {
        if self.unasked_bytes >= STEP_BYTES {
            self.ask_for_room(notices);
        }

        while (max_keys > 0 && self.readers.len() as u64 > max_keys
            || self.key_bytes > MAX_TABLE_BYTES)
            && let Some(key) = self.readers.keys().next().cloned()
        {
            self.invalidate_readers(&key, None, notices);
        }
    }

    /// Invalidates a changed key. `writer` is the connection that changed it, if that is on this
    /// shard.
    pub fn key_changed(&mut self, key: &[u8], writer: Option<u64>, notices: &mut Vec<Notice>) {
        for (_, broadcast) in
            self.broadcasts.iter_mut().filter(|(prefix, _)| key.starts_with(prefix))
        {
            let only_writer = broadcast.changed.entry(key.into()).or_insert(writer);
            *only_writer = only_writer.filter(|earlier| Some(*earlier) == writer);
        }
        self.invalidate_readers(key, writer, notices);
    }

    /// Invalidates a key whose write ran on another shard, in a group or after a wait. If NOLOOP
    /// suppresses the invalidation for the writing client, the key stays tracked for that client,
    /// because its later reads may already have been remembered.
    pub fn key_changed_late(&mut self, key: &[u8], writer: Option<u64>, notices: &mut Vec<Notice>) {
        let kept = writer.filter(|writer| {
            self.get(*writer).is_some_and(|tracker| tracker.noloop)
                && self.readers.get(key).is_some_and(|readers| readers.contains(writer))
        });
        self.key_changed(key, writer, notices);
        if let Some(reader) = kept {
            self.remember(reader, key);
        }
    }

    fn invalidate_readers(&mut self, key: &[u8], writer: Option<u64>, notices: &mut Vec<Notice>) {
        pace::lookup();

        let Some(readers) = self.readers.remove(key) else { return };
        self.key_bytes -= key.len();
        self.items -= readers.len();
        for reader in readers {
            pace::lookup();
            if let Some(tracker) = self.trackers.get(&reader)
                && tracker.mode != TrackingMode::Broadcast
                && !(tracker.noloop && writer == Some(reader))
            {
                notices.push(Notice::Invalidate(reader, Invalidation(Some(vec![key.into()]))));
            }
        }
    }

    /// Invalidates all keys of all clients, after a database was flushed.
    pub fn flushed(&mut self, notices: &mut Vec<Notice>) {
        self.forget_keys();
        let all = self.trackers.keys();
        notices.extend(all.map(|connection| Notice::Invalidate(*connection, Invalidation(None))));
    }

    /// Produces the BCAST invalidations at the end of an event loop iteration: one for each prefix
    /// and subscribed client, with all matching keys that changed.
    pub fn end_turn(&mut self, notices: &mut Vec<Notice>) {
        for broadcast in self.broadcasts.values_mut().filter(|it| !it.changed.is_empty()) {
            let changed = std::mem::take(&mut broadcast.changed);
            for connection in &broadcast.connections {
                let noloop = self.trackers.get(connection).is_some_and(|tracker| tracker.noloop);
                let keys = pace::each(&changed)
                    .filter(|(_, writer)| !noloop || **writer != Some(*connection));
                let keys: Vec<_> = keys.map(|(key, _)| key.clone()).collect();
                if !keys.is_empty() {
                    notices.push(Notice::Invalidate(*connection, Invalidation(Some(keys))));
                }
            }
        }
    }

    /// Marks the redirects to `target` as broken, after that client has disconnected.
    pub fn break_redirects(&mut self, target: ClientId) {
        for tracker in self.trackers.values_mut().filter(|it| it.redirect == Some(target)) {
            tracker.is_redirect_broken = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_invalidates_keys_to_stay_within_its_limit() {
        let (mut tracking, mut notices) = (Tracking::default(), Vec::new());
        tracking.enable(1, Tracker::default());
        for n in 0..100 {
            tracking.remember(1, &[n]);
            tracking.shrink(10, &mut notices);
        }
        assert_eq!((tracking.counts(), notices.len()), ([1, 10, 10, 0], 90));
    }

    #[test]
    fn a_noloop_reader_outlasts_the_late_notice_of_its_own_write() {
        let (mut tracking, mut notices) = (Tracking::default(), Vec::new());
        tracking.enable(1, Tracker { noloop: true, ..Tracker::default() });
        tracking.remember(1, b"k");
        tracking.key_changed_late(b"k", Some(1), &mut notices);
        assert!(notices.is_empty());
        tracking.key_changed_late(b"k", None, &mut notices);
        assert_eq!(notices.len(), 1);
    }

    #[test]
    fn disconnected_readers_do_not_accumulate() {
        let mut tracking = Tracking::default();
        tracking.enable(0, Tracker::default());
        for connection in 1..100 {
            tracking.enable(connection, Tracker::default());
            tracking.remember(connection, b"hot");
            tracking.disable(connection);
        }
        assert!(tracking.counts()[2] <= 4, "{:?}", tracking.counts());
    }
}
