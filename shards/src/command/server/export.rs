//! SYNC, REPLCONF and CL.EXPORT: commands that read all keys as an RDB file.
//!
//! They only check their arguments. The server does the transfer, because it involves all shards.

#![forbid(unsafe_code)]

use crate::command::{CommandError, Context, Flow};
use crate::session::ReplyMode;

type Done = Result<(), CommandError>;

/// The error for PSYNC, which Corelane lacks. After any other, a Redis replica falls back to SYNC: it
/// would drop its keys, load a file that no changes follow, and begin again at once.
pub(crate) const NO_PSYNC: &[u8] =
    b"NOMASTERLINK Corelane sends no changes to Redis replicas; copy its keys with `redis-cli --rdb`";

/// How an RDB file is sent to a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExportFraming {
    /// SYNC: the whole RDB file between two copies of a random delimiter, as in Redis's diskless
    /// replication.
    Stream,
    /// CL.EXPORT: one bulk string for each call, and a null after the last one.
    Chunks,
}

fn begin(c: &mut Context<'_>, framing: ExportFraming) -> Done {
    if c.session.replies == ReplyMode::On {
        c.flow = Flow::Export(framing);
    }
    Ok(())
}

pub(crate) fn sync(c: &mut Context<'_>) -> Done {
    begin(c, ExportFraming::Stream)
}

pub(crate) fn next_chunk(c: &mut Context<'_>) -> Done {
    begin(c, ExportFraming::Chunks)
}

/// Accepts the options that backup tools send before SYNC, and rejects those of real replicas.
pub(crate) fn replconf(c: &mut Context<'_>) -> Done {
    if c.args.len().is_multiple_of(2) {
        return Err(CommandError::Syntax);
    }
    let is_known =
        |name: &[u8]| name.eq_ignore_ascii_case(b"capa") || name.eq_ignore_ascii_case(b"rdb-only");
    if let Some(name) = c.args.from(1).step_by(2).find(|name| !is_known(name)) {
        let name = String::from_utf8_lossy(&name[..name.len().min(128)]);
        return Err(CommandError::Other(format!("ERR Unrecognized REPLCONF option: {name}")));
    }
    c.reply.ok();
    Ok(())
}
