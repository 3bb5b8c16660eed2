//! Combines the replies of several primaries, or to several per-key requests, into the one reply
//! that the proxy's client expects.

use std::fmt::Write;

use shards::command::Combine;
use shards::reply::Reply;

use super::frames::{is_error, string};
use super::round::Replies;
use super::routes::Routes;
use super::scan::ScanCursor;
use super::session::SessionEffect;
use crate::resp::split_header;

/// How the Redis proxy combines the replies to a command's forwarded requests into one reply.
/// Unless a variant says otherwise, the first error is returned.
#[derive(Debug)]
pub(super) enum Merge {
    First,
    /// Returns the first reply that is neither an error nor null. Failing that, returns the first
    /// error other than NOTBUSY, or else the first reply.
    Any,
    Sum,
    /// Returns the smallest of the integer replies (WAIT), or the element-wise minimum of arrays of
    /// single-digit integers (SCRIPT EXISTS).
    Minimum,
    /// Concatenates the array replies into one array, as for KEYS or MGET.
    Concatenate,
    /// Returns the first primary's INFO, rewritten to look like that of a standalone server, with
    /// the key counts summed over all primaries.
    Info,
    /// Returns the primary's SCAN reply, with its cursor replaced by one that spans all primaries.
    /// Holds the cursor that the client sent.
    Scan(ScanCursor),
    /// Returns the reply to EXEC. If the primary refused to queue one of the transaction's
    /// commands, returns EXECABORT.
    Exec,
    /// The replies decide a change to the client's session, as for AUTH, WATCH or SUBSCRIBE, which
    /// also produces the client's reply.
    Session(Box<SessionEffect>),
}

impl From<Combine> for Merge {
    fn from(how: Combine) -> Self {
        match how {
            Combine::First => Self::First,
            Combine::Any => Self::Any,
            Combine::Sum => Self::Sum,
            Combine::Minimum => Self::Minimum,
            Combine::Concatenate => Self::Concatenate,
            Combine::Info => Self::Info,
        }
    }
}

impl Merge {
    /// Combines the primaries' `replies` to one command, and appends the result to the client's
    /// output.
    #[inline]
    pub(super) fn write(&self, mut replies: Replies<'_>, routes: &Routes, out: &mut Reply) {
        let first = replies.clone().next().unwrap_or_default();
        let error = replies.clone().find(|reply| is_error(reply));
        let is_null = |reply: &[u8]| matches!(reply, b"$-1\r\n" | b"_\r\n");
        let number = |reply| split_header(reply).map_or(0, |(number, _)| number);
        match (self, error) {
            (Self::Any, _) => {
                let found = replies.clone().find(|reply| !is_error(reply) && !is_null(reply));
                let error = replies.find(|it| is_error(it) && !it.starts_with(b"-NOTBUSY"));
                out.bytes.extend_from_slice(found.or(error).unwrap_or(first));
            }
            (Self::Info, Some(error))
                if error.starts_with(b"-CLUSTERDOWN") && !replies.clone().all(is_error) =>
            {
                out.verbatim(standalone_info(replies).as_bytes())
            }
            (Self::Exec, Some(error)) if is_queueing_error(error) => {
                out.bytes.extend_from_slice(b"-EXECABORT Transaction discarded because of: ");
                out.bytes.extend_from_slice(&error[1..]);
            }
            (Self::Exec, None) if first == b"*-1\r\n" => out.null_array(),
            (_, Some(error)) => out.bytes.extend_from_slice(error),
            (Self::First | Self::Exec | Self::Session(_), None) => {
                out.bytes.extend_from_slice(first)
            }
            (Self::Sum, None) => out.integer(replies.map(number).sum()),
            (Self::Minimum, None) if first.starts_with(b":") => {
                out.integer(replies.map(number).min().unwrap_or(0))
            }
            (Self::Minimum, None) => {
                let start = out.bytes.len();
                out.bytes.extend_from_slice(first);
                for reply in replies {
                    let pairs = out.bytes[start..].iter_mut().zip(reply);
                    pairs.for_each(|(merged, byte)| *merged = (*merged).min(*byte));
                }
            }
            (Self::Concatenate, None) => {
                out.array(replies.clone().map(number).sum::<i64>() as usize);
                replies
                    .filter_map(split_header)
                    .for_each(|(_, rest)| out.bytes.extend_from_slice(rest));
            }
            (Self::Info, None) => out.verbatim(standalone_info(replies).as_bytes()),
            (Self::Scan(cursor), None) => cursor.write_page(first, routes.version(), out),
        }
    }
}

/// Whether an error is that of a rejected command between MULTI and EXEC.
fn is_queueing_error(error: &[u8]) -> bool {
    error.starts_with(b"-NOPERM") || error.starts_with(b"-OOM")
}

fn info_text(reply: &[u8]) -> String {
    let text = string(reply).map_or(&[][..], |(text, _)| text);
    String::from_utf8_lossy(text.strip_prefix(b"txt:").unwrap_or(text)).into_owned()
}

fn standalone_info(replies: Replies<'_>) -> String {
    let texts: Vec<String> = replies.filter(|reply| !is_error(reply)).map(info_text).collect();
    let total = |name: &str| -> u64 {
        let lines = texts.iter().flat_map(|text| text.lines());
        let fields =
            lines.filter_map(|line| line.strip_prefix("db0:")).flat_map(|it| it.split(','));
        fields.filter_map(|field| field.strip_prefix(name)?.parse::<u64>().ok()).sum()
    };
    let (mut info, keys) = (String::new(), total("keys="));
    for line in texts.first().into_iter().flat_map(|text| text.lines()) {
        // Writing to a string cannot fail.
        let _ = match line.split_once(':') {
            Some((name @ ("redis_mode" | "server_mode"), _)) => {
                write!(info, "{name}:standalone\r\n")
            }
            Some((name @ ("cluster_enabled" | "corelane_sharded"), _)) => {
                write!(info, "{name}:0\r\n")
            }
            Some(("db0", _)) => Ok(()),
            None if line == "# Keyspace" && keys > 0 => {
                let expires = total("expires=");
                write!(info, "{line}\r\ndb0:keys={keys},expires={expires},avg_ttl=0\r\n")
            }
            _ => write!(info, "{line}\r\n"),
        };
    }
    info
}
