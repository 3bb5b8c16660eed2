//! The counters of a run.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

/// Maximum number of distinct error kinds. Error replies may contain arbitrary text.
pub(super) const MAX_KINDS: usize = 30;
/// Maximum length of a stored error message.
const MAX_MESSAGE_BYTES: usize = 200;

/// Request counters. They cover the whole run unless noted otherwise.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Counts {
    /// Requests handed to the kernel.
    pub(crate) sent: u64,
    /// Replies received within the measurement window.
    pub(crate) answered: u64,
    /// Replies received more than a second after the end of the measurement window.
    pub(crate) behind: u64,
    /// Bytes received within the measurement window.
    pub(crate) received: u64,
    /// Requests that had to wait for a free connection.
    pub(crate) queued: u64,
    /// Replies within the measurement window that reported a missing key.
    pub(crate) missing: u64,
    /// Error or unexpected replies within the measurement window, by kind.
    pub(crate) wrong: BTreeMap<String, u64>,
    /// The text of the first error reply of each kind.
    pub(crate) error_messages: BTreeMap<String, String>,
    /// Protocol violations of the server by kind, including bytes on idle connections.
    pub(crate) protocol_errors: BTreeMap<String, u64>,
    /// Error or unexpected replies after the measurement window.
    pub(crate) wrong_later: u64,
    /// Correct replies that arrived after the measurement window.
    pub(crate) right_later: u64,
    /// Requests that never got a reply.
    pub(crate) unanswered: u64,
    /// Scheduled requests that no connection could send.
    pub(crate) unsent: u64,
    /// Lost connections that were reopened.
    pub(crate) reopened: u64,
    /// Correct replies that came after the timeout, on a connection that was kept open.
    pub(crate) overdue: u64,
    /// MOVED and ASK replies that were followed.
    pub(crate) redirected: u64,
    /// Nanoseconds spent in the Lua script's `request` and `response` callbacks.
    pub(crate) script_ns: u64,
    /// Nanoseconds in which the load threads polled, and found nothing to do.
    pub(crate) spin_ns: u64,
    pub(crate) sockets: SocketErrors,
    /// Missing in the results of older agents.
    #[serde(default)]
    pub(crate) downtime: Downtime,
}

/// The time in which requests or connections failed and no reply came, summed over the load threads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Downtime {
    pub(crate) unavailable_ns: u64,
    pub(crate) measured_ns: u64,
    /// Whether the server was still unavailable at the end of the run.
    pub(crate) is_ongoing: bool,
    /// Whether the server is known to have served some load thread until the end of the run.
    pub(crate) is_served: bool,
}

impl Downtime {
    /// The percentage of the measurement in which the server was unavailable.
    pub(crate) fn percent(self) -> f64 {
        100.0 * self.unavailable_ns as f64 / self.measured_ns.max(1) as f64
    }

    /// Adds the downtime of another load thread. A server that still responds to one thread is only
    /// overloaded, so its outage is not ongoing.
    fn add(&mut self, other: Self) {
        self.is_served |= other.is_served;
        self.is_ongoing = (self.is_ongoing || other.is_ongoing) && !self.is_served;

        self.unavailable_ns += other.unavailable_ns;
        self.measured_ns += other.measured_ns;
    }
}

/// Socket errors, in wrk's categories.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SocketErrors {
    pub(crate) connect: u64,
    pub(crate) read: u64,
    pub(crate) write: u64,
    pub(crate) timeout: u64,
}

impl fmt::Display for SocketErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { connect, read, write, timeout } = self;
        write!(f, "connect {connect}, read {read}, write {write}, timeout {timeout}")
    }
}

impl Counts {
    /// Counts an error reply or unexpected reply of the given kind.
    pub(crate) fn note_wrong(&mut self, kind: String) {
        let full = self.wrong.len() >= MAX_KINDS && !self.wrong.contains_key(&kind);
        *self.wrong.entry(if full { "others".into() } else { kind }).or_default() += 1;
    }

    /// Keeps the text of an error reply, if it is the first of its kind.
    pub(crate) fn note_error_message(&mut self, kind: &str, message: &[u8]) {
        let messages = &mut self.error_messages;
        if !message.is_empty() && messages.len() < MAX_KINDS && !messages.contains_key(kind) {
            let start = &message[..message.len().min(MAX_MESSAGE_BYTES)];
            messages.insert(kind.into(), String::from_utf8_lossy(start).into_owned());
        }
    }

    /// Counts a protocol violation.
    pub(crate) fn note_protocol_error(&mut self, kind: &'static str) {
        *self.protocol_errors.entry(kind.into()).or_default() += 1;
    }

    /// Returns the total number of error replies and unexpected replies.
    pub(crate) fn all_wrong(&self) -> u64 {
        self.wrong.values().sum()
    }

    /// Returns the number of HTTP responses with an unexpected status.
    pub(crate) fn wrong_statuses(&self) -> u64 {
        self.wrong.iter().filter(|(kind, _)| kind.starts_with("status ")).map(|(_, n)| n).sum()
    }

    /// The fraction of requests that got an unexpected reply, a reply after the timeout, or no
    /// reply.
    pub(crate) fn error_rate(&self) -> f64 {
        let not_in_time = self.wrong_later + self.unanswered + self.unsent;
        let failed = self.all_wrong() + self.overdue + not_in_time;
        failed as f64 / (self.answered + self.right_later + not_in_time).max(failed).max(1) as f64
    }

    pub(super) fn add(&mut self, other: Self) {
        self.sent += other.sent;
        self.answered += other.answered;
        self.behind += other.behind;
        self.received += other.received;
        self.queued += other.queued;
        self.missing += other.missing;
        self.wrong_later += other.wrong_later;
        self.right_later += other.right_later;
        self.unanswered += other.unanswered;
        self.unsent += other.unsent;
        self.reopened += other.reopened;
        self.overdue += other.overdue;
        self.redirected += other.redirected;
        self.script_ns += other.script_ns;
        self.spin_ns += other.spin_ns;
        self.sockets.connect += other.sockets.connect;
        self.sockets.read += other.sockets.read;
        self.sockets.write += other.sockets.write;
        self.sockets.timeout += other.sockets.timeout;
        self.downtime.add(other.downtime);
        self.error_messages.extend(other.error_messages);
        for (kind, count) in other.protocol_errors {
            *self.protocol_errors.entry(kind).or_default() += count;
        }
        for (kind, count) in other.wrong {
            *self.wrong.entry(kind).or_default() += count;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outage_is_ongoing_only_if_no_thread_gets_replies() {
        let ended_early = Downtime { measured_ns: 100, ..Downtime::default() };
        let served = Downtime { is_served: true, ..ended_early };
        let starved = Downtime { is_ongoing: true, ..ended_early };
        let is_ongoing = |threads: [Downtime; 2]| {
            let mut total = Downtime::default();
            for thread in threads {
                total.add(thread);
            }
            total.is_ongoing
        };

        assert!(is_ongoing([starved, starved]));
        assert!(is_ongoing([ended_early, starved]));
        assert!(!is_ongoing([starved, served]));
        assert!(!is_ongoing([served, starved]));
    }
}
