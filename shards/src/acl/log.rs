//! ACL LOG: recent denials, kept by the first shard.

use std::collections::VecDeque;

use super::Reason;
use crate::reply::Reply;
use crate::slow_log::trim_log;
use crate::time::UnixMs;

/// Time window in which equal denials share one ACL LOG entry.
const GROUPING_MS: u64 = 60_000;
/// Number of recent ACL LOG entries that are searched for an equal denial, with which a new one is
/// merged.
const GROUPING_ENTRIES: usize = 10;
/// Maximum length of a logged key, channel or user name. Longer ones are truncated.
const MAX_NAME_BYTES: usize = 1_024;

/// An ACL LOG entry for a denied request.
#[derive(Debug)]
pub struct LogEntry {
    pub(crate) reason: Reason,
    /// The context of the denial: `toplevel`, `multi` or `lua`.
    context: &'static str,
    object: Box<[u8]>,
    username: Box<[u8]>,
    /// The client's line of CLIENT LIST.
    pub(crate) client_info: Vec<u8>,
    pub(crate) at: UnixMs,
}

impl LogEntry {
    /// Creates an ACL LOG entry whose client and time are not set yet.
    pub(crate) fn new(reason: Reason, context: &'static str, object: &[u8], user: &[u8]) -> Self {
        let [object, username] =
            [object, user].map(|name| name[..name.len().min(MAX_NAME_BYTES)].into());
        Self { reason, context, object, username, client_info: Vec::new(), at: UnixMs(0) }
    }

    fn repeats(&self, earlier: &Self) -> bool {
        (self.reason, self.context) == (earlier.reason, earlier.context)
            && (&self.object, &self.username) == (&earlier.object, &earlier.username)
            && self.at.0.abs_diff(earlier.at.0) <= GROUPING_MS
    }
}

#[derive(Debug)]
struct Group {
    id: u64,
    count: u64,
    created: UnixMs,
    latest: LogEntry,
}

/// The ACL LOG entries, newest first.
#[derive(Debug, Default)]
pub(crate) struct AclLog {
    groups: VecDeque<Group>,
    next_id: u64,
}

impl AclLog {
    pub(crate) fn add(&mut self, entry: LogEntry, max_len: usize) {
        let mut recent = self.groups.iter().take(GROUPING_ENTRIES);
        let position = recent.position(|group| entry.repeats(&group.latest));
        let group = match position.and_then(|position| self.groups.remove(position)) {
            Some(group) => Group { count: group.count + 1, latest: entry, ..group },
            None => {
                self.next_id += 1;
                Group { id: self.next_id - 1, count: 1, created: entry.at, latest: entry }
            }
        };
        self.groups.push_front(group);
        trim_log(&mut self.groups, max_len);
    }

    pub(crate) fn clear(&mut self) {
        self.groups = VecDeque::new();
    }

    /// Encodes the newest `count` entries.
    pub(crate) fn encode(&self, count: usize, now: UnixMs, reply: &mut Reply) {
        reply.array(count.min(self.groups.len()));
        for Group { id, count, created, latest } in self.groups.iter().take(count) {
            let reason = match latest.reason {
                Reason::Database => "database",
                Reason::Command => "command",
                Reason::Key | Reason::SortPattern => "key",
                Reason::Auth => "auth",
                Reason::Channel => "channel",
            };
            reply.map(10);
            reply.bulk(b"count");
            reply.integer(*count as i64);
            for (name, value) in [
                ("reason", reason.as_bytes()),
                ("context", latest.context.as_bytes()),
                ("object", &latest.object),
                ("username", &latest.username),
            ] {
                reply.bulk(name.as_bytes());
                reply.bulk(value);
            }
            reply.bulk(b"age-seconds");
            reply.double(now.0.saturating_sub(latest.at.0) as f64 / 1e3);
            reply.bulk(b"client-info");
            reply.bulk(latest.client_info.trim_ascii_end());
            for (name, value) in [
                ("entry-id", *id),
                ("timestamp-created", created.0),
                ("timestamp-last-updated", latest.at.0),
            ] {
                reply.bulk(name.as_bytes());
                reply.integer(value as i64);
            }
        }
    }
}
