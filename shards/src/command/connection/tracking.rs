//! CLIENT TRACKING, CACHING, GETREDIR and TRACKINGINFO.

#![forbid(unsafe_code)]

use std::collections::BTreeSet;

use store::number;

use crate::command::types::options::is;
use crate::command::{CommandError, Context};
use crate::ids::ClientId;
use crate::tracking::{Tracker, TrackingMode};

type Done = Result<(), CommandError>;

/// The error for a CLIENT TRACKING REDIRECT to a client ID that does not exist on any shard.
pub(crate) const NO_REDIRECT_TARGET: CommandError =
    CommandError::Text("ERR The client ID you want redirect to does not exist");
/// Maximum number of CLIENT TRACKING prefixes per client. It is limited because each changed key is
/// compared with all of them.
const MAX_PREFIXES: usize = 1_024;
/// Maximum total length of one client's tracking prefixes, which do not count towards `maxmemory`.
const MAX_PREFIX_BYTES: usize = 64 << 10;

#[derive(Default)]
struct Options<'a> {
    redirect: Option<ClientId>,
    prefixes: Vec<&'a [u8]>,
    bcast: bool,
    optin: bool,
    optout: bool,
    noloop: bool,
}

fn parse<'a>(c: &Context<'a>) -> Result<Options<'a>, CommandError> {
    let (mut options, mut words) = (Options::default(), c.args.from(3));
    while let Some(word) = words.next() {
        match word.to_ascii_lowercase().as_slice() {
            b"bcast" => options.bcast = true,
            b"optin" => options.optin = true,
            b"optout" => options.optout = true,
            b"noloop" => options.noloop = true,
            b"prefix" => options.prefixes.push(words.next().ok_or(CommandError::Syntax)?),
            b"redirect" => {
                let id = words.next().ok_or(CommandError::Syntax)?;
                let id = number::integer(id).ok_or(CommandError::NotInteger)?;
                if options.redirect.replace(ClientId(id as u64)).is_some() {
                    let text = "ERR A client can only redirect to a single other client";
                    return Err(CommandError::Text(text));
                }
            }
            _ => return Err(CommandError::Syntax),
        }
    }
    Ok(options)
}

/// Registers a client of this shard as the target of a tracking redirect. Returns `false` if the
/// shard has no such client.
fn find_target(c: &mut Context<'_>, target: ClientId) -> bool {
    let mut found =
        (!c.session.is_remote && c.session.id == target).then_some(c.session.connection);
    c.each_client(&mut |session, _| {
        found = found.or((session.id == target).then_some(session.connection));
    });
    c.shard.tracking.redirect_targets.extend(found.map(|connection| (target, connection)));
    found.is_some()
}

fn mode_of(options: &Options<'_>, old: Option<TrackingMode>) -> Result<TrackingMode, CommandError> {
    let mode = match options {
        Options { bcast: true, .. } => TrackingMode::Broadcast,
        Options { optin: true, .. } => TrackingMode::OptIn,
        Options { optout: true, .. } => TrackingMode::OptOut,
        _ => TrackingMode::Default,
    };
    let is_optional = |mode| matches!(mode, TrackingMode::OptIn | TrackingMode::OptOut);
    Err(CommandError::Text(if !options.bcast && !options.prefixes.is_empty() {
        "ERR PREFIX option requires BCAST mode to be enabled"
    } else if old.is_some_and(|old| (old == TrackingMode::Broadcast) != options.bcast) {
        "ERR You can't switch BCAST mode on/off before disabling tracking for this client, and then \
         re-enabling it with a different mode."
    } else if options.bcast && (options.optin || options.optout) {
        "ERR OPTIN and OPTOUT are not compatible with BCAST"
    } else if options.optin && options.optout {
        "ERR You can't specify both OPTIN mode and OPTOUT mode"
    } else if old.is_some_and(|old| is_optional(old) && is_optional(mode) && old != mode) {
        "ERR You can't switch OPTIN/OPTOUT mode before disabling tracking for this client, and then \
         re-enabling it with a different mode."
    } else {
        return Ok(mode);
    }))
}

fn check_prefixes(new: &[&[u8]], existing: &BTreeSet<Box<[u8]>>) -> Done {
    if new.len() + existing.len() > MAX_PREFIXES {
        return Err(CommandError::Other(format!(
            "ERR A client has at most {MAX_PREFIXES} prefixes"
        )));
    }
    let all = new.iter().copied().chain(existing.iter().map(|prefix| &**prefix));
    if all.map(<[u8]>::len).sum::<usize>() > MAX_PREFIX_BYTES {
        return Err(CommandError::Text("ERR The prefixes of a client are limited to 64 KiB"));
    }
    for (n, prefix) in new.iter().enumerate() {
        let existing = existing.iter().map(|other| ("an existing", &**other));
        let mut others =
            existing.chain(new[n + 1..].iter().map(|other| ("another provided", *other)));
        if let Some((kind, other)) =
            others.find(|(_, other)| other.starts_with(prefix) || prefix.starts_with(other))
        {
            let [prefix, other] = [*prefix, other].map(String::from_utf8_lossy);
            return Err(CommandError::Other(format!(
                "ERR Prefix '{prefix}' overlaps with {kind} prefix '{other}'. Prefixes for a single \
                 client must not overlap."
            )));
        }
    }
    Ok(())
}

/// Executes CLIENT TRACKING. On a node with several shards, each shard first runs this on the
/// client's behalf, only to report whether the REDIRECT target is one of its clients.
pub(crate) fn tracking(c: &mut Context<'_>) -> Done {
    let options = parse(c)?;
    let has_target = options.redirect.is_none_or(|target| find_target(c, target));
    if c.session.is_remote {
        c.reply.integer(has_target.into());
        return Ok(());
    }
    if !has_target && c.shard.partition.is_single() {
        return Err(NO_REDIRECT_TARGET);
    }
    let connection = c.session.connection;
    if is(c.args.at(2), "on") {
        let old = c.shard.tracking.get(connection);
        let mode = mode_of(&options, old.map(|old| old.mode))?;
        let mut prefixes = old.map(|old| old.prefixes.clone()).unwrap_or_default();
        check_prefixes(&options.prefixes, &prefixes)?;
        prefixes.extend(options.prefixes.iter().map(|prefix| Box::from(*prefix)));
        prefixes.extend((options.bcast && options.prefixes.is_empty()).then(Box::default));
        let Options { redirect, noloop, .. } = options;
        let tracker = Tracker { mode, redirect, noloop, prefixes, ..Tracker::default() };
        c.session.prefix_bytes = tracker.prefix_memory();
        c.shard.tracking.enable(connection, tracker);
    } else if is(c.args.at(2), "off") {
        c.session.prefix_bytes = 0;
        c.shard.tracking.disable(connection);
    } else {
        return Err(CommandError::Syntax);
    }
    c.shard.publish_observers();
    c.reply.ok();
    Ok(())
}

pub(crate) fn caching(c: &mut Context<'_>) -> Done {
    let tracker = c.shard.tracking.get_mut(c.session.connection).ok_or(CommandError::Text(
        "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or \
         OPTOUT mode enabled",
    ))?;
    let (mode, error) = if is(c.args.at(2), "yes") {
        (
            TrackingMode::OptIn,
            "ERR CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode.",
        )
    } else if is(c.args.at(2), "no") {
        (
            TrackingMode::OptOut,
            "ERR CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode.",
        )
    } else {
        return Err(CommandError::Syntax);
    };
    if tracker.mode != mode {
        return Err(CommandError::Text(error));
    }
    tracker.has_caching_flag = true;
    c.reply.ok();
    Ok(())
}

/// The redirect target: 0 for none, and -1 if tracking is off.
pub(super) fn redirect_of(tracker: Option<&Tracker>) -> i64 {
    tracker.map_or(-1, |tracker| tracker.redirect.map_or(0, |target| target.0 as i64))
}

pub(crate) fn getredir(c: &mut Context<'_>) -> Done {
    c.reply.integer(redirect_of(c.shard.tracking.get(c.session.connection)));
    Ok(())
}

pub(crate) fn trackinginfo(c: &mut Context<'_>) -> Done {
    let (found, off) = (c.shard.tracking.get(c.session.connection), Tracker::default());
    let Tracker { mode, has_caching_flag, noloop, is_redirect_broken, prefixes, .. } =
        found.unwrap_or(&off);
    let flags = [
        (true, if found.is_some() { "on" } else { "off" }),
        (*mode == TrackingMode::Broadcast, "bcast"),
        (*mode == TrackingMode::OptIn, "optin"),
        (*mode == TrackingMode::OptIn && *has_caching_flag, "caching-yes"),
        (*mode == TrackingMode::OptOut, "optout"),
        (*mode == TrackingMode::OptOut && *has_caching_flag, "caching-no"),
        (*noloop, "noloop"),
        (*is_redirect_broken, "broken_redirect"),
    ];
    let flags = flags.iter().filter(|(is_set, _)| *is_set);
    c.reply.map(3);
    c.reply.bulk(b"flags");
    c.reply.set(flags.clone().count());
    flags.for_each(|(_, flag)| c.reply.bulk(flag.as_bytes()));
    c.reply.bulk(b"redirect");
    c.reply.integer(redirect_of(found));
    c.reply.bulk(b"prefixes");
    c.reply.array(prefixes.len());
    prefixes.iter().for_each(|prefix| c.reply.bulk(prefix));
    Ok(())
}
