//! BGSAVE, SAVE, LASTSAVE, BGREWRITEAOF and SHUTDOWN.
//!
//! A snapshot holds all keys and truncates the journal, so it serves both BGSAVE and BGREWRITEAOF.

#![forbid(unsafe_code)]

use std::sync::atomic::Ordering;

use store::persistence::Truncation;

use crate::command::{CommandError, Context, Flow, IncrementalOp};
use crate::settings::{RedisServer, Settings};

type Done = Result<(), CommandError>;

const BUSY: CommandError = CommandError::Text("ERR Background save already in progress");

/// Fails unless persistence is enabled.
fn check_stored(c: &Context<'_>) -> Done {
    let Settings { durability, .. } = c.shard.settings;
    if durability == store::persistence::Durability::None {
        return Err(CommandError::Text(
            "ERR this node stores no keys: it runs with --durability none, or without a data \
             directory (--data-dir)",
        ));
    }
    Ok(())
}

/// Starts a snapshot and returns its number; `None` if one is already running.
fn start(c: &Context<'_>) -> Result<Option<u64>, CommandError> {
    if c.shard.settings.redis_server.is_none() {
        check_stored(c)?;
    }
    Ok(c.shard.saves().ask())
}

pub(crate) fn bgsave(c: &mut Context<'_>) -> Done {
    let schedule = c.args.get(1).is_none_or(|word| word.eq_ignore_ascii_case(b"schedule"));
    if !schedule || c.args.len() > 2 {
        return Err(CommandError::Syntax);
    }
    start(c)?.ok_or(BUSY)?;
    c.reply.simple("Background saving started");
    Ok(())
}

/// SAVE replies when the snapshot is stored. Other clients are served meanwhile.
pub(crate) fn save(c: &mut Context<'_>) -> Done {
    let number = start(c)?.ok_or(BUSY)?;
    c.go_on(IncrementalOp::save(number));
    Ok(())
}

pub(crate) fn bgrewriteaof(c: &mut Context<'_>) -> Done {
    check_stored(c)?;
    let started = match c.shard.persistence.request_truncation() {
        Truncation::Started => "Background append only file rewriting started",
        Truncation::Scheduled => "Background append only file rewriting scheduled",
        Truncation::Running => {
            return Err(CommandError::Text(
                "ERR Background append only file rewriting already in progress",
            ));
        }
    };
    c.reply.simple(started);
    Ok(())
}

/// Shuts the node down like SIGTERM, flushing its data to disk. The connection closes without a
/// reply.
pub(crate) fn shutdown(c: &mut Context<'_>) -> Done {
    let (mut save, mut abort, mut force) = (None, false, false);
    for word in c.args.from(1) {
        match word.to_ascii_lowercase().as_slice() {
            b"save" if save != Some(false) => save = Some(true),
            b"nosave" if save != Some(true) => save = Some(false),
            b"abort" if c.args.len() == 2 => abort = true,
            b"force" => force = true,
            b"now" | b"safe" => {} // a primary always hands over first
            _ => return Err(CommandError::Syntax),
        }
    }
    if c.session.is_relayed {
        return Err(CommandError::Text(
            "ERR SHUTDOWN would stop the primary, not the node that you are connected to; send that \
             node SIGTERM",
        ));
    }
    if abort {
        return Err(CommandError::Text("ERR No shutdown in progress."));
    }
    if let Some(RedisServer { dump_file, .. }) = &c.shard.settings.redis_server {
        let is_loaded = dump_file.saves_at_exit.load(Ordering::Acquire);
        if save.unwrap_or(is_loaded && !force && !c.shard.settings.save.is_empty()) {
            let ended = dump_file.saves.ended();
            dump_file.shuts_down.store(true, Ordering::Release);
            let is_next = dump_file.saves.request_truncation() != Truncation::Started;
            c.go_on(IncrementalOp::final_save(ended + 1 + u64::from(is_next)));
            return Ok(());
        }
        if save == Some(false) {
            dump_file.saves_at_exit.store(false, Ordering::Release);
        }
    }
    if save == Some(true) && !force {
        check_stored(c)?;
    }
    if save == Some(false) {
        let abandon = &mut |old: &Settings| Ok(Settings { abandons_scripts: true, ..old.clone() });
        let settings = c.node.change_settings(abandon)?;
        c.shard.set_settings(settings);
    }
    c.node.shut_down();
    c.flow = Flow::Close;
    Ok(())
}

pub(crate) fn lastsave(c: &mut Context<'_>) -> Done {
    c.reply.count(last_save(c) as usize);
    Ok(())
}

/// Unix time in seconds of the last snapshot or, as in Valkey, of the node's start.
pub(crate) fn last_save(c: &Context<'_>) -> u64 {
    c.shard.saves().last_save().unwrap_or(c.node.info().started)
}
