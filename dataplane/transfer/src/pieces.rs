//! Writes a key in pieces, if the target has no room for it in one transaction.
//!
//! A transaction needs several times the memory of its key: for its queue, the value, the journal
//! and the replicas. Clients can see a key between its pieces, but a failed one is deleted. An
//! existing key is therefore replaced only by a transaction, if any server could queue that.

use std::time::{Duration, Instant};

use redis::Value;

use super::destination::Attempt;
use super::server::MEMORY_RETRY_DELAY;
use crate::restore::encode::PIECE_BYTES;
use crate::restore::words::{Words, is, words};

/// Maximum size of the last piece. A node finishes a transaction that it has admitted, so the key also
/// fits if its source has had a little more room.
const LAST_PIECE_BYTES: usize = 1 << 20;
/// The most that a server queues in a transaction.
const MAX_TRANSACTION_BYTES: usize = 1 << 30;

/// Why a large key has not been written.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum WriteError {
    /// The target has expired, evicted or deleted the key between two pieces, and the rest is deleted.
    Vanished,
    Failed(String),
}

impl From<String> for WriteError {
    fn from(reason: String) -> Self {
        Self::Failed(reason)
    }
}

/// Writes one large key.
pub(super) struct LargeKeyWriter<'a, F> {
    pub(super) key: &'a [u8],
    /// Runs commands as one transaction.
    pub(super) run: F,
    /// The size of a transaction above which the target closes the connection.
    pub(super) max_transaction_bytes: usize,
    /// How long the target may refuse a piece, while it frees the buffers of earlier ones.
    pub(super) memory_timeout: Duration,
}

impl<F: FnMut(Vec<Words>) -> Result<Attempt, String>> LargeKeyWriter<'_, F> {
    /// Runs `commands` as one transaction. Returns `false` if the key must be written in pieces.
    pub(super) fn write_whole(&mut self, commands: Vec<Words>) -> Result<bool, String> {
        let bytes: usize = commands.iter().map(queued_bytes).sum();
        // Such a collection can replace another only in pieces.
        if bytes > MAX_TRANSACTION_BYTES && is(&commands[0], "DEL") {
            return Ok(false);
        }

        let exists = self.exists()?;
        let is_oversized = bytes > self.max_transaction_bytes.min(MAX_TRANSACTION_BYTES);
        if !exists && is_oversized {
            return Ok(false);
        }

        let attempt = match (self.run)(commands) {
            Err(reason) if is_oversized => {
                let state =
                    "may be too large to replace: delete it so that it can be written in pieces";
                return Err(self.failure(&reason, state));
            }
            attempt => attempt?,
        };

        match attempt {
            Attempt::Done(_) => Ok(true),
            _ if !exists => Ok(false),
            Attempt::Refused(reason) => Err(self.failure(
                &reason,
                "keeps its old value: add memory, or delete it so that it can be written in pieces",
            )),
            Attempt::PartlyRefused(reason) => Err(self.failure(&reason, "is incomplete")),
        }
    }

    /// Runs `commands` as several transactions. Deletes the key if one of them fails.
    pub(super) fn write_pieces(&mut self, commands: Vec<Words>) -> Result<(), WriteError> {
        let Err(error) = pieces(self.key, commands).iter().try_for_each(|it| self.write_piece(it))
        else {
            return Ok(());
        };

        let deletion = (self.run)(vec![words(&[b"DEL", self.key])]);
        let is_deleted = matches!(deletion, Ok(Attempt::Done(_)));
        let state = if is_deleted { "is missing" } else { "is incomplete" };

        let reason = match &error {
            WriteError::Vanished if is_deleted => return Err(error),
            WriteError::Vanished => "the target has removed a key between its pieces",
            WriteError::Failed(reason) => reason,
        };
        Err(self.failure(reason, state).into())
    }

    fn write_piece(&mut self, piece: &[Words]) -> Result<(), WriteError> {
        let deadline = Instant::now() + self.memory_timeout;

        loop {
            match (self.run)(piece.to_vec())? {
                Attempt::Done(Value::Array(replies))
                    if is(&piece[0], "EXISTS") && replies.first() == Some(&Value::Int(0)) =>
                {
                    return Err(WriteError::Vanished);
                }
                Attempt::Done(_) => return Ok(()),
                Attempt::Refused(_) if Instant::now() < deadline => {
                    std::thread::sleep(MEMORY_RETRY_DELAY);
                }
                Attempt::Refused(reason) | Attempt::PartlyRefused(reason) => {
                    return Err(reason.into());
                }
            }
        }
    }

    /// Whether the key may exist on the target.
    fn exists(&mut self) -> Result<bool, String> {
        match (self.run)(vec![words(&[b"EXISTS", self.key])]) {
            Ok(attempt) => Ok(!matches!(attempt, Attempt::Done(Value::Int(0)))),
            // A user that only replaces keys needs no right to read.
            Err(reason) if reason.contains("NOPERM") => Ok(true),
            Err(reason) => Err(reason),
        }
    }

    fn failure(&self, reason: &str, state: &str) -> String {
        format!("{reason}\n{:.100} {state}", String::from_utf8_lossy(self.key))
    }
}

/// Divides a key's commands. Each piece sets the expiry, in case the import is killed. Each but the first
/// begins with EXISTS, since it would recreate a removed key from its tail.
fn pieces(key: &[u8], commands: Vec<Words>) -> Vec<Vec<Words>> {
    let expiry = commands.iter().rfind(|command| is(command, "PEXPIREAT")).cloned();
    let mut pieces = Vec::new();
    let mut piece = Vec::new();
    let mut bytes = 0;
    let mut remaining: usize = commands.iter().map(queued_bytes).sum();

    for command in commands {
        let is_full = bytes >= PIECE_BYTES && remaining > LAST_PIECE_BYTES;
        if is_full && piece.last().is_some_and(|last| !is(last, "DEL")) {
            piece.extend(expiry.clone());
            pieces.push(std::mem::replace(&mut piece, vec![words(&[b"EXISTS", key])]));
            remaining -= std::mem::take(&mut bytes);
        }

        bytes += queued_bytes(&command);
        piece.push(command);
    }

    pieces.push(piece);
    pieces
}

/// The memory that a node counts for `command` in a transaction, to within a few dozen bytes. It has no
/// margin, so that a key whose transaction fits appears at once.
pub(super) fn queued_bytes(command: &Words) -> usize {
    112 + command.iter().map(|word| word.len() + 8).sum::<usize>()
}

#[cfg(test)]
mod tests {
    use shards::time::UnixMs;
    use store::rdb::{self, Entry};

    use super::*;
    use crate::restore::encode::{key_commands, piece_commands};

    /// What the target does at a request. The first is EXISTS, and the second the whole transaction.
    #[derive(Clone, Copy)]
    enum Event {
        Refuses,
        PartlyRefuses,
        Evicts,
    }

    /// A target with one key.
    #[derive(Default)]
    struct Mock {
        exists: bool,
        /// The events, by the number of their request.
        events: Vec<(usize, Event)>,
        memory_timeout: Duration,
        requests: usize,
        /// The transactions that have run, with the length of each command's last argument.
        executed: Vec<String>,
    }

    impl Mock {
        fn with(events: &[(usize, Event)]) -> Self {
            Self { events: events.to_vec(), ..Self::default() }
        }

        fn run(&mut self, commands: &[Words]) -> Attempt {
            self.requests += 1;
            match self.events.iter().find(|it| it.0 == self.requests).map(|it| it.1) {
                Some(Event::Refuses) => return Attempt::Refused("OOM".into()),
                Some(Event::PartlyRefuses) => return Attempt::PartlyRefused("OOM".into()),
                Some(Event::Evicts) => self.exists = false,
                None => {}
            }

            let first_reply = Value::Int(self.exists.into());
            if let Some(write) = commands.iter().rfind(|it| !is(it, "EXISTS")) {
                let summary =
                    |it: &Words| format!("{} {}", it[0].escape_ascii(), it.last().unwrap().len());

                self.exists = !is(write, "DEL");
                self.executed.push(commands.iter().map(summary).collect::<Vec<_>>().join(", "));
            }

            match commands {
                [_] => Attempt::Done(first_reply),
                _ => Attempt::Done(Value::Array(vec![first_reply])),
            }
        }

        fn write(
            &mut self,
            value: rdb::Value,
            max_transaction_bytes: usize,
        ) -> Result<(), WriteError> {
            let expires = Some(UnixMs(7));
            let entry = Entry { db: 0, key: b"k".to_vec(), expires, usage: None, value };

            let memory_timeout = self.memory_timeout;
            let run = |commands: Vec<Words>| Ok(self.run(&commands));
            let mut writer =
                LargeKeyWriter { key: b"k", run, max_transaction_bytes, memory_timeout };

            if writer.write_whole(key_commands(&entry, true, usize::MAX))? {
                return Ok(());
            }
            writer.write_pieces(piece_commands(&entry))
        }
    }

    fn list() -> rdb::Value {
        rdb::Value::List(vec![vec![0; PIECE_BYTES], vec![0; LAST_PIECE_BYTES]])
    }

    #[test]
    fn a_refused_piece_is_repeated_and_each_one_has_the_expiry() {
        let mut target = Mock::with(&[(2, Event::Refuses), (4, Event::Refuses)]);
        target.memory_timeout = Duration::from_secs(3_600);

        assert_eq!(target.write(list(), usize::MAX), Ok(()));
        assert_eq!(
            target.executed,
            [
                "DEL 1, RPUSH 65536, PEXPIREAT 1",
                "EXISTS 1, RPUSH 1048576, PEXPIREAT 1",
                "EXISTS 1, PEXPIREAT 1"
            ]
        );
    }

    #[test]
    fn a_long_string_is_appended_and_its_end_is_one_piece() {
        let value = rdb::Value::String(vec![0; 16 * PIECE_BYTES + 5]);
        let last = format!("EXISTS 1, {}APPEND 5, PEXPIREAT 1", "APPEND 65536, ".repeat(15));
        let mut target = Mock::default();

        assert_eq!(target.write(value, 0), Ok(()));
        assert_eq!(target.executed, ["SET 65536, PEXPIREAT 1", &last]);
    }

    #[test]
    fn a_new_key_that_does_not_fit_is_deleted() {
        for event in [Event::Refuses, Event::PartlyRefuses] {
            let mut target = Mock::with(&[(2, event), (4, event)]);

            let result = target.write(list(), usize::MAX);
            assert_eq!(result, Err(WriteError::Failed("OOM\nk is missing".into())));
            assert_eq!(target.executed[1..], ["DEL 1"]);
        }
    }

    #[test]
    fn an_existing_key_is_kept_if_its_transaction_is_refused() {
        for max_transaction_bytes in [0, usize::MAX] {
            let mut target = Mock { exists: true, ..Mock::with(&[(2, Event::Refuses)]) };

            let result = target.write(list(), max_transaction_bytes);
            assert!(
                matches!(result, Err(WriteError::Failed(it)) if it.contains("k keeps its old"))
            );
            assert!(target.exists && target.executed.is_empty());
        }
    }

    #[test]
    fn a_key_that_vanishes_between_pieces_is_not_recreated_from_its_tail() {
        for request in [4, 5] {
            let mut target = Mock::with(&[(2, Event::Refuses), (request, Event::Evicts)]);

            assert_eq!(target.write(list(), usize::MAX), Err(WriteError::Vanished));
            assert!(!target.exists);
        }
    }

    #[test]
    fn a_user_without_exists_replaces_a_key_by_its_transaction() {
        let run = |commands: Vec<Words>| match is(&commands[0], "EXISTS") {
            true => Err("NOPERM this user has no permissions".to_owned()),
            false => Ok(Attempt::Done(Value::Okay)),
        };
        let mut writer = LargeKeyWriter {
            key: b"key",
            run,
            max_transaction_bytes: usize::MAX,
            memory_timeout: Duration::ZERO,
        };

        assert_eq!(writer.write_whole(vec![words(&[b"SET", b"key", b"value"])]), Ok(true));
    }
}
