//! Writes a key in pieces, if the target has no room for it in one transaction.
//!
//! A transaction needs several times the memory of its key: for its queue, the value, the journal
//! and the replicas. Clients can see a key between its pieces, but a failed one is deleted.

use std::time::{Duration, Instant};

use super::destination::Attempt;
use super::server::MEMORY_RETRY_DELAY;
use crate::restore::encode::PIECE_BYTES;
use crate::restore::words::{Words, is, words};

/// Maximum size of the last piece. A node finishes a transaction that it has admitted, so the key also
/// fits if its source has had a little more room.
const LAST_PIECE_BYTES: usize = 1 << 20;

/// Writes the pieces of one key.
pub(super) struct PieceWriter<F> {
    /// Runs commands as one transaction.
    pub(super) run: F,
    /// How long the target may refuse a piece, while it frees the buffers of earlier ones.
    pub(super) memory_timeout: Duration,
}

impl<F: FnMut(Vec<Words>) -> Result<Attempt, String>> PieceWriter<F> {
    /// Runs the `commands` that replace `key`. Deletes the key if one of them fails.
    pub(super) fn write(&mut self, key: &[u8], commands: Vec<Words>) -> Result<(), String> {
        let Err(error) = pieces(commands).iter().try_for_each(|it| self.write_piece(it)) else {
            return Ok(());
        };

        let state = match (self.run)(vec![words(&[b"DEL", key])]) {
            Ok(Attempt::Done) => "is missing",
            _ => "is incomplete",
        };
        Err(format!("{error}\n{:.100} {state}", String::from_utf8_lossy(key)))
    }

    fn write_piece(&mut self, piece: &[Words]) -> Result<(), String> {
        let deadline = Instant::now() + self.memory_timeout;

        loop {
            match (self.run)(piece.to_vec())? {
                Attempt::Done => return Ok(()),
                Attempt::Refused(_) if Instant::now() < deadline => {
                    std::thread::sleep(MEMORY_RETRY_DELAY)
                }
                Attempt::Refused(reason) | Attempt::PartlyRefused(reason) => return Err(reason),
            }
        }
    }
}

/// Divides a key's commands. The first piece sets the expiry too, in case the import is killed.
fn pieces(commands: Vec<Words>) -> Vec<Vec<Words>> {
    let expiry = commands.iter().rfind(|command| is(command, "PEXPIREAT")).cloned();
    let mut pieces = Vec::new();
    let mut piece = Vec::new();
    let mut bytes = 0;
    let mut remaining: usize = commands.iter().map(queued_bytes).sum();

    for command in commands {
        bytes += queued_bytes(&command);
        piece.push(command);

        if bytes >= PIECE_BYTES && remaining > LAST_PIECE_BYTES {
            remaining -= bytes;
            pieces.push(std::mem::take(&mut piece));
            bytes = 0;
        }
    }
    pieces.extend((!piece.is_empty()).then_some(piece));

    if let [first, _, ..] = &mut pieces[..] {
        first.extend(expiry);
    }
    pieces
}

/// An estimate of the memory that a server needs to queue `command` in a transaction.
pub(super) fn queued_bytes(command: &Words) -> usize {
    256 + command.iter().map(|word| word.len() + 16).sum::<usize>()
}

#[cfg(test)]
mod tests {
    use shards::time::UnixMs;
    use store::rdb::{Entry, Value};

    use super::*;
    use crate::restore::encode::piece_commands;

    /// Writes `value` to a target that gives `attempt` for its nth request. Returns the result, and
    /// the transactions that have run, with the length of each command's last argument.
    fn write(
        value: Value,
        memory_timeout: Duration,
        attempt: fn(usize) -> Attempt,
    ) -> (Result<(), String>, Vec<String>) {
        let expires = Some(UnixMs(7));
        let entry = Entry { db: 0, key: b"k".to_vec(), expires, usage: None, value };
        let summary = |command: &Words| {
            format!("{} {}", command[0].escape_ascii(), command.last().unwrap().len())
        };

        let mut requests = 0;
        let mut executed = Vec::new();
        let run = |commands: Vec<Words>| {
            requests += 1;
            let attempt = attempt(requests);
            if matches!(attempt, Attempt::Done) {
                executed.push(commands.iter().map(summary).collect::<Vec<_>>().join(", "));
            }
            Ok(attempt)
        };

        let result = PieceWriter { run, memory_timeout }.write(b"k", piece_commands(&entry));
        (result, executed)
    }

    fn list() -> Value {
        Value::List(vec![vec![0; PIECE_BYTES], vec![0; LAST_PIECE_BYTES]])
    }

    #[test]
    fn a_refused_piece_is_repeated_and_the_first_one_has_the_expiry() {
        let attempt = |n| if n == 2 { Attempt::Refused("OOM".into()) } else { Attempt::Done };
        let (result, executed) = write(list(), Duration::from_secs(3_600), attempt);

        assert_eq!(result, Ok(()));
        assert_eq!(executed, ["DEL 1, RPUSH 65536, PEXPIREAT 1", "RPUSH 1048576", "PEXPIREAT 1"]);
    }

    #[test]
    fn a_long_string_is_appended_and_its_end_is_one_piece() {
        let value = Value::String(vec![0; 16 * PIECE_BYTES + 5]);
        let (result, executed) = write(value, Duration::ZERO, |_| Attempt::Done);
        let last = "APPEND 65536, ".repeat(15) + "APPEND 5, PEXPIREAT 1";

        assert_eq!(result, Ok(()));
        assert_eq!(executed, ["SET 65536, PEXPIREAT 1", &last]);
    }

    #[test]
    fn a_key_that_does_not_fit_is_deleted() {
        let refused = |n| if n == 2 { Attempt::Refused("OOM".into()) } else { Attempt::Done };
        let torn = |n| if n == 2 { Attempt::PartlyRefused("OOM".into()) } else { Attempt::Done };

        for (result, executed) in [
            write(list(), Duration::ZERO, refused),
            write(list(), Duration::from_secs(3_600), torn),
        ] {
            assert_eq!(result, Err("OOM\nk is missing".into()));
            assert_eq!(executed[1..], ["DEL 1"]);
        }
    }
}
