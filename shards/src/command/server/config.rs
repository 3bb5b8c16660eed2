//! CONFIG, TIME, and commands with a fixed reply: REPLICAOF, LOLWUT and MODULE LIST.

#![forbid(unsafe_code)]

use std::collections::BTreeMap;
use std::fmt;

use store::glob;
use store::stats::Baseline;

use crate::command::connection::handshake::REDIS_VERSION;
use crate::command::{Args, Availability, CommandError, Context};
use crate::effects::Slow;
use crate::settings::{PARAMETERS, Settings, parameter};

type Done = Result<(), CommandError>;

pub(crate) fn config_get(c: &mut Context<'_>) -> Done {
    let patterns = (2..c.args.len()).map(|n| c.pattern(n)).collect::<Result<Vec<_>, _>>()?;
    let fits = |name: &str| patterns.iter().any(|g| glob::matches(g, name.as_bytes(), true));
    let settings = &c.shard.settings;
    let parameters = PARAMETERS.iter().filter(|it| fits(it.name));
    let mut matching: BTreeMap<_, _> = parameters.map(|it| (it.name, (it.get)(settings))).collect();
    let reported = settings.redis_server.iter().flat_map(|it| it.reported.iter());
    matching.extend(
        reported.filter(|it| fits(it.0)).map(|(name, value)| (&**name, value.clone().into())),
    );
    c.reply.map(matching.len());
    for (name, value) in matching {
        c.reply.bulk(name.as_bytes());
        c.reply.bulk(&value);
    }
    Ok(())
}

pub(crate) fn config_set(c: &mut Context<'_>) -> Done {
    if !c.args.len().is_multiple_of(2) {
        return Err(CommandError::Syntax);
    }
    let args = *c.args;
    // The primary's password replaces that of a replica. Cluster clients send it to all nodes.
    let mut names = args.from(2).step_by(2);
    if c.shard.replica.is_some()
        && !c.shard.is_sharded()
        && names.any(|name| name.eq_ignore_ascii_case(b"requirepass"))
    {
        return Err(CommandError::Text(
            "READONLY A replica has the password of its primary; set it there",
        ));
    }
    let is_proxied = c.session.is_proxy_link();
    let is_loading = c.shard.availability == Availability::Loading;
    let settings = c.node.change_settings(&mut |old| {
        let new = changed(&args, old, is_proxied)?;
        guard_append_only_files(old, &new, is_loading).map(|()| new)
    })?;
    c.shard.set_settings(settings);
    c.reply.ok();
    crate::command::audit::record(c);
    warn_of_ineffective(c);
    Ok(())
}

/// Logs a warning for each value of a successful CONFIG SET that cannot take effect.
fn warn_of_ineffective(c: &mut Context<'_>) {
    for n in (2..c.args.len()).step_by(2) {
        if let Some(parameter) = parameter(&String::from_utf8_lossy(c.args.at(n)))
            && let Some(reason) = c.shard.settings.why_ineffective(parameter, c.args.at(n + 1))
        {
            let text = format!("CONFIG SET {} cannot take effect: {reason}", parameter.name);
            c.shard.log_slow(Slow::Warning(text));
        }
    }
}

/// Parameters that Valkey refuses to set, even to their current value.
const ALWAYS_REFUSED: [&str; 2] = ["databases", "io-threads"];

/// Applies all pairs of CONFIG SET to a copy of the settings, or fails as a whole.
fn changed(args: &Args<'_>, old: &Settings, is_proxied: bool) -> Result<Settings, CommandError> {
    let mut settings = old.clone();
    let mut seen: Vec<&str> = Vec::new();
    for n in (2..args.len()).step_by(2) {
        let name = String::from_utf8_lossy(args.at(n)).into_owned();
        let Some(parameter) = parameter(&name) else {
            if old
                .redis_server
                .as_ref()
                .is_some_and(|it| it.reported.contains_key(&name.to_lowercase()))
            {
                return Err(not_set(&name, "can't set protected config"));
            }
            let text =
                format!("ERR Unknown option or number of arguments for CONFIG SET - '{name}'");
            return Err(CommandError::Other(text));
        };
        let refuse = |reason| not_set(&name, reason);
        if seen.contains(&parameter.name) {
            return Err(refuse("duplicate parameter"));
        }
        seen.push(parameter.name);
        let (set, value) = (parameter.set, args.at(n + 1));
        match set {
            Some(set) => {
                set(&mut settings, value).map_err(refuse)?;
                settings.record_origin(parameter.name, is_proxied);
            }
            // Accept the current value, so that the output of CONFIG GET can be set again.
            None if ALWAYS_REFUSED.contains(&parameter.name)
                || (parameter.get)(&settings) != value =>
            {
                return Err(refuse("can't set immutable config"));
            }
            None => {}
        }
    }
    settings.check(&seen).map_err(|(name, reason)| not_set(name, reason))?;
    Ok(settings)
}

/// Installs the guard before `appendonly yes` is acknowledged. After a crash without it, Redis would
/// start empty, and the next start of Corelane would take Redis' files for the newer ones.
fn guard_append_only_files(old: &Settings, new: &Settings, is_loading: bool) -> Done {
    let was_off = old.redis_server.as_ref().is_some_and(|it| !it.appendonly);
    let server = new.redis_server.as_ref().filter(|it| was_off && it.appendonly);
    if server.is_some() && is_loading {
        return Err(not_set("appendonly", "the keys are still loading"));
    }
    let Some(guard) = server.and_then(|it| it.dump_file.aof_guard.get()) else { return Ok(()) };
    guard.install().map_err(|error| not_set("appendonly", error))
}

fn not_set(name: &str, reason: impl fmt::Display) -> CommandError {
    CommandError::Other(format!(
        "ERR CONFIG SET failed (possibly related to argument '{name}') - {reason}"
    ))
}

pub(crate) fn config_resetstat(c: &mut Context<'_>) -> Done {
    c.shard.baseline = Baseline {
        stats: c.shard.stats.copy(),
        accepted: c.node.connections_accepted(),
        refused: c.node.connections_refused(),
        resyncs: super::replication::resyncs(c.shard),
    };
    c.shard.reset_latencies();
    if c.counted {
        let calls = c.shard.stats.calls.of(c.spec).get() - 1;
        c.shard.baseline.stats.calls.of(c.spec).set(calls);
        c.shard.stats.count_again(c.spec);
    }
    c.reply.ok();
    Ok(())
}

/// REPLICAOF. Roles come from `spec.cluster` of the Keyspace, never from this command.
pub(crate) fn replicaof(c: &mut Context<'_>) -> Done {
    let is = |at: usize, word: &str| c.args.at(at).eq_ignore_ascii_case(word.as_bytes());
    if !(is(1, "no") && is(2, "one")) {
        return Err(CommandError::Text(
            "ERR REPLICAOF accepts only NO ONE; spec.cluster of the Keyspace sets up replicas and a standby",
        ));
    }
    if c.shard.replica.is_some() {
        return Err(CommandError::Text(
            "ERR A replica cannot promote itself; run `corelane cluster failover`",
        ));
    }
    if c.shard.store.keeps_expired {
        return Err(CommandError::Text(
            "ERR A standby cannot promote itself; run `corelane cluster switchover`",
        ));
    }
    c.reply.ok();
    Ok(())
}

/// LOLWUT prints only the version, without Valkey's picture.
pub(crate) fn lolwut(c: &mut Context<'_>) -> Done {
    if c.args.len() > 2 && c.args.at(1).eq_ignore_ascii_case(b"version") {
        c.integer(2)?;
    }
    c.reply.verbatim(format!("Redis ver. {REDIS_VERSION}\n").as_bytes());
    Ok(())
}

pub(crate) fn module_list(c: &mut Context<'_>) -> Done {
    c.reply.array(0);
    Ok(())
}

pub(crate) fn time(c: &mut Context<'_>) -> Done {
    let now = c.start_time();
    c.reply.array(2);
    c.reply.text(now.unix_seconds());
    c.reply.text(now.wall_us % 1_000_000);
    Ok(())
}
