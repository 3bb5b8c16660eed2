//! The IDMP and IDMPAUTO options of XADD, and XCFGSET.

use store::types::stream::{MessageKey, Retention, StreamOp};
use xxhash_rust::xxh3::{xxh3_128, xxh3_128_with_seed};

use super::{Done, StreamChange};
use crate::command::types::options::{is, require};
use crate::command::{Args, CommandError, Context};

/// The IDMP or IDMPAUTO option of XADD, which identifies a producer and its message so that a
/// retried XADD adds no duplicate.
#[derive(Clone, Copy)]
pub(super) struct Producer {
    name: u128,
    /// The hash of the message's idempotent ID; `None` if the message is identified by its fields
    /// (IDMPAUTO).
    message: Option<u128>,
}

impl Producer {
    /// Parses the option at argument `n`, if there is one. Also returns the number of its values.
    pub(super) fn parse(args: &Args<'_>, n: usize) -> Result<Option<(Self, usize)>, CommandError> {
        let (option, values) = match args.len() - 1 - n {
            2.. if is(args.at(n), "idmp") => ("IDMP", 2),
            1.. if is(args.at(n), "idmpauto") => ("IDMPAUTO", 1),
            _ => return Ok(None),
        };
        let hash = |n: usize, what: &str| match args.at(n) {
            b"" => Err(CommandError::Other(format!(
                "ERR syntax error, {option} requires a non-empty {what} ID"
            ))),
            name => Ok(xxh3_128(name)),
        };
        let name = hash(n + 1, "producer")?;
        let message = (values == 2).then(|| hash(n + 2, "idempotent")).transpose()?;
        Ok(Some((Self { name, message }, values)))
    }

    /// The deduplication key of an idempotent XADD whose fields start at argument `fields`. With
    /// IDMPAUTO it is derived from the fields, regardless of their order.
    pub(super) fn message_key(self, args: &Args<'_>, fields: usize) -> MessageKey {
        let pair = |n: usize| xxh3_128_with_seed(args.at(n + 1), xxh3_128(args.at(n)) as u64);
        let content = || (fields..args.len()).step_by(2).map(pair).fold(0, u128::wrapping_add);
        MessageKey { producer: self.name, message: self.message.unwrap_or_else(content) }
    }
}

pub(crate) fn xcfgset(c: &mut Context<'_>) -> Done {
    let key = c.key(1);
    let stream = c.stream(key)?.0.ok_or(CommandError::NoSuchKey)?;
    let old = stream.idempotency.as_ref().map(|it| it.retention).unwrap_or_default();
    require(c.args.len() > 2, "ERR At least one parameter must be specified")?;
    let (mut seconds, mut per_producer) = (None, None);
    for n in (2..c.args.len()).step_by(2) {
        let (value, name, max, unit) = match c.args.at(n) {
            _ if n + 1 == c.args.len() => return Err(CommandError::Syntax),
            word if is(word, "idmp-duration") => (&mut seconds, "DURATION", 86_400, "seconds"),
            word if is(word, "idmp-maxsize") => (&mut per_producer, "MAXSIZE", 10_000, "entries"),
            _ => return Err(CommandError::Syntax),
        };
        let invalid = |problem: &str| CommandError::Other(format!("ERR IDMP-{name} {problem}"));
        let number = c.integer(n + 1)?;
        if value.replace(number as u64).is_some() {
            return Err(invalid("specified multiple times"));
        } else if !(1..=max).contains(&number) {
            return Err(invalid(&format!("must be between 1 and {max} {unit}")));
        }
    }
    let retention = Retention {
        seconds: seconds.unwrap_or(old.seconds),
        per_producer: per_producer.unwrap_or(old.per_producer),
    };
    c.shard.check_new_formats()?;
    c.change(key, |change: &mut StreamChange<'_>| change.apply(StreamOp::SetRetention(retention)))?;
    c.reply.ok();
    Ok(())
}
