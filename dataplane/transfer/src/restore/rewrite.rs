//! Rewrites the commands of a replication stream into forms that an ordinary client may send.
//!
//! A primary replicates only writes that took effect, so their conditional options and work limits
//! can be dropped. That also removes such options that only newer servers know.

use store::rdb::{Entry, Value, import_payload, is_newer_payload};

use super::encode::key_commands;
use super::words::{Words, is, is_any, number};

/// The commands that have the effect of the replicated `command`; none if it changes no data.
pub fn client_commands(mut command: Words) -> Vec<Words> {
    if is_housekeeping(&command) {
        return Vec::new();
    }
    drop_options(&mut command);
    if is_duplicate_xadd(&command) {
        return Vec::new();
    }
    expand_restore(&command).unwrap_or_else(|| vec![command])
}

fn is_housekeeping(command: &Words) -> bool {
    let first = command.get(1).map_or(&[][..], Vec::as_slice);
    is_any(&command[0], &["PING", "REPLCONF", "XCFGSET", "XIDMPRECORD"])
        || is(command, "PUBLISH") && first == b"__sentinel__:hello"
        || is(command, "CLUSTER") && is_any(first, &["SETSLOT"])
}

/// Whether the command is an XADD that Redis's idempotency check has ignored. Redis still
/// replicates it, but leaves its ID as `*`.
fn is_duplicate_xadd(command: &Words) -> bool {
    if !is(command, "XADD") {
        return false;
    }
    let mut at = 2;
    while let Some(word) = command.get(at) {
        let next = command.get(at + 1).map(Vec::as_slice);
        match stream_option(&word.to_ascii_uppercase(), next) {
            Step::Keep(len) | Step::Drop(len) => at += len,
            Step::End => return word.ends_with(b"*"),
        }
    }
    false
}

fn drop_options(command: &mut Words) {
    match &command[0].to_ascii_uppercase()[..] {
        b"RESTORE-ASKING" => command[0] = b"RESTORE".to_vec(),
        b"EXPIRE" | b"PEXPIRE" | b"EXPIREAT" | b"PEXPIREAT" => command.truncate(3),
        b"SET" => filter_options(command, 3, |option, _| match option {
            b"NX" | b"XX" | b"GET" => Step::Drop(1),
            b"IFEQ" | b"IFNE" | b"IFDEQ" | b"IFDNE" => Step::Drop(2),
            _ => Step::Keep(1),
        }),
        b"XADD" | b"XTRIM" => filter_options(command, 2, stream_option),
        _ => {}
    }
}

/// Decides whether to keep or drop an option of a replicated stream command. LIMIT is dropped
/// because Redis replicates an approximate trim as an exact one, but leaves its LIMIT in place.
fn stream_option(option: &[u8], next: Option<&[u8]>) -> Step {
    match option {
        b"MAXLEN" | b"MINID" if matches!(next, Some(b"=" | b"~")) => Step::Keep(3),
        b"MAXLEN" | b"MINID" => Step::Keep(2),
        b"NOMKSTREAM" | b"DELREF" | b"ACKED" => Step::Keep(1),
        b"LIMIT" | b"IDMPAUTO" => Step::Drop(2),
        b"IDMP" => Step::Drop(3),
        b"KEEPREF" => Step::Drop(1),
        _ => Step::End,
    }
}

/// How to handle a command option, with the number of arguments that it spans.
enum Step {
    Keep(usize),
    Drop(usize),
    /// The argument is not an option, and neither are the following arguments.
    End,
}

/// Removes options from `command`, starting at index `at`. `step` decides whether to keep each
/// option, given its name in upper case and the next argument.
fn filter_options(command: &mut Words, mut at: usize, step: fn(&[u8], Option<&[u8]>) -> Step) {
    while let Some(option) = command.get(at) {
        match step(&option.to_ascii_uppercase(), command.get(at + 1).map(Vec::as_slice)) {
            Step::Keep(len) => at += len,
            Step::Drop(len) => drop(command.drain(at..command.len().min(at + len))),
            Step::End => break,
        }
    }
}

/// Turns the RESTORE of a hash with field TTLs into plain commands, so that the TTLs are arguments
/// that an import can rewrite. Does the same with a payload whose version RESTORE would reject.
fn expand_restore(command: &Words) -> Option<Vec<Words>> {
    let [_, key, ttl, payload, options @ ..] = &command[..] else { return None };
    if !is(command, "RESTORE") {
        return None;
    }

    let value = import_payload(payload).ok()?;
    let needs_expansion = match &value {
        // The target rejects the command, which ends the import with an error.
        Value::Foreign(_) => false,
        Value::Hash(fields) if fields.iter().any(|(.., expires)| expires.is_some()) => true,
        _ => is_newer_payload(payload),
    };
    if !needs_expansion {
        return None;
    }

    let entry = Entry { db: 0, key: key.clone(), expires: None, usage: None, value };
    let mut commands = key_commands(&entry, true, usize::MAX);
    if number(ttl)? > 0 {
        let is_absolute = options.iter().any(|option| is_any(option, &["ABSTTL"]));
        let name = if is_absolute { "PEXPIREAT" } else { "PEXPIRE" };
        commands.push(vec![name.into(), key.clone(), ttl.clone()]);
    }
    Some(commands)
}

#[cfg(test)]
mod tests {
    use super::super::words::changed_line;
    use super::*;

    #[test]
    fn options_are_dropped_but_data_that_looks_like_them_is_kept() {
        for (replicated, expected) in [
            ("xadd s maxlen = 5 limit 9 1-1 limit 9", "xadd s maxlen = 5 1-1 limit 9"),
            ("XADD limit NOMKSTREAM KEEPREF IDMP p i 1-1 a b", "XADD limit NOMKSTREAM 1-1 a b"),
            ("XTRIM s LIMIT 9 MINID = 4-0", "XTRIM s MINID = 4-0"),
            ("XTRIM s MAXLEN 3 DELREF", "XTRIM s MAXLEN 3 DELREF"),
            ("SET nx get IFNE ex NX PXAT 7 GET", "SET nx get PXAT 7"),
            ("SET k v IFEQ", "SET k v"),
            ("PEXPIREAT k 7 GT", "PEXPIREAT k 7"),
            ("RESTORE-ASKING k 0 x", "RESTORE k 0 x"),
        ] {
            assert_eq!(changed_line(replicated, drop_options), expected);
        }
    }

    #[test]
    fn a_duplicate_of_an_idempotent_producer_adds_no_entry() {
        let count = |line: &str| client_commands(line.split(' ').map(Vec::from).collect()).len();
        assert_eq!(count("xadd s idmp p 1 maxlen ~ 5 * a 1"), 0);
        assert_eq!(count("xadd * idmp * * 5-0 * *"), 1);
    }
}
