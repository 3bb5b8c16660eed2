//! The memcached commands without a key: authentication, `flush_all`, `stats` and `quit`.

use store::EvictionPolicy;
use store::stats::{Counter, MemcachedStat as Stat, ShardStats};

use super::binary::{Request, Status};
use super::items::Failure;
use super::{VERSION, text};
use crate::acl::DEFAULT_USER;
use crate::command::{CommandError, Context, Flow, access};
use crate::reply::Protocol;

type Done = Result<(), CommandError>;

fn binary_request<'a>(c: &Context<'a>) -> Option<Request<'a>> {
    (c.reply.protocol == Protocol::MemcachedBinary).then(|| Request(c.args.at(0)))
}

/// Replies with a memcached response that was already encoded while parsing the request, such as an
/// error. It runs as a command so that it follows the responses to all earlier requests.
pub(crate) fn respond(c: &mut Context<'_>) -> Done {
    c.reply.raw(c.args.at(0));
    Ok(())
}

pub(crate) fn quit(c: &mut Context<'_>) -> Done {
    c.flow = Flow::Close;
    respond(c)
}

/// Checks `USER PASSWORD` of the text protocol, or a SASL PLAIN message. Clients must always send a
/// name, so a name that matches no ACL user selects the default user.
pub(crate) fn auth(c: &mut Context<'_>) -> Done {
    let (request, credentials) = (binary_request(c), c.args.at(1));
    let mut parts = match request {
        Some(_) => credentials.splitn(3, |byte| *byte == 0).skip(1).collect::<Vec<_>>(),
        None => credentials.splitn(2, |byte| *byte == b' ').collect(),
    };
    let (password, name) = (parts.pop().unwrap_or_default(), parts.pop());
    let is_known = |name: &&[u8]| c.shard.users.get(name).is_some();
    let name = name.filter(is_known).unwrap_or(DEFAULT_USER);
    match (request, access::authenticate(c, name, password)) {
        (Some(request), Ok(())) => request.respond(c.reply, Status::Ok, 0, b"Authenticated"),
        (Some(request), Err(_)) => request.respond(c.reply, Status::Auth, 0, b""),
        (None, Ok(())) => c.reply.line("STORED"),
        (None, Err(_)) => c.reply.line("CLIENT_ERROR authentication failure"),
    }
    Ok(())
}

pub(crate) fn flush(c: &mut Context<'_>) -> Done {
    let outcome = c.shard.check_writable().map_err(Failure::from);
    if outcome.is_ok() {
        c.shard.store.flush(c.session.db);
        c.shard.invalidate_all(c.session);
        crate::command::audit::record(c);
    }
    if c.shard.id.0 == 0 {
        c.count(Stat::Flushes);
    }
    match (binary_request(c), outcome) {
        (Some(request), Ok(())) => request.respond(c.reply, Status::Ok, 0, b""),
        (Some(request), Err(failure)) => request.fail(c.reply, failure),
        (None, outcome) => return text::respond(c, outcome.map(|()| "OK")),
    }
    Ok(())
}

/// Publishes this shard's gauges for the `stats` request that follows.
pub(crate) fn gauges(c: &mut Context<'_>) -> Done {
    let mut clients = u64::from(!c.session.is_remote);
    c.each_client(&mut |session, _| clients += u64::from(session.protocol.is_memcached()));
    let (stats, traffic) = (&c.shard.stats.memcached, c.node.traffic());
    if c.args.at(1) == b"reset" {
        stats.reset();
    }
    stats.of(Stat::Clients).set(clients);
    stats.of(Stat::Keys).set(c.shard.store.len(c.session.db) as u64);
    stats.of(Stat::Bytes).set(c.shard.store.memory_used() as u64);
    stats.of(Stat::BytesRead).set(traffic.received);
    stats.of(Stat::BytesWritten).set(traffic.sent);
    Ok(())
}

pub(crate) fn stats(c: &mut Context<'_>) -> Done {
    let number = |value: u64| value.to_string();
    let lines = match c.args.at(1) {
        b"" => Some(general(c)),
        b"settings" => Some(settings(c)),
        b"slabs" => Some(vec![
            ("active_slabs", number(0)),
            ("total_malloced", number(total(c, |it| it.memcached.of(Stat::Bytes)))),
        ]),
        b"reset" if binary_request(c).is_none() => return text::respond(c, Ok("RESET")),
        b"items" | b"conns" | b"reset" => Some(Vec::new()),
        b"sizes" => Some(vec![("sizes_status", "disabled".into())]),
        _ => None,
    };
    match (binary_request(c), lines) {
        (Some(request), Some(lines)) => {
            for (name, value) in lines.iter().chain([&("", String::new())]) {
                request.begin_response(c.reply, Status::Ok, 0, [b"", name.as_bytes()], value.len());
                c.reply.raw(value.as_bytes());
            }
        }
        (Some(request), None) => request.respond(c.reply, Status::NotFound, 0, b""),
        (None, Some(lines)) => {
            lines.iter().for_each(|(name, value)| c.reply.line(&format!("STAT {name} {value}")));
            c.reply.line("END");
        }
        (None, None) => c.reply.line("ERROR"),
    }
    Ok(())
}

/// The sum of a counter over all shards.
fn total(c: &Context<'_>, counter: impl Fn(&ShardStats) -> &Counter) -> u64 {
    match c.node.shard_stats() {
        [] => counter(&c.shard.stats).get(),
        all => all.iter().map(|stats| counter(stats).get()).sum(),
    }
}

fn general(c: &Context<'_>) -> Vec<(&'static str, String)> {
    let (info, settings, [system, user]) = (c.node.info(), &c.shard.settings, c.node.cpu_seconds());
    let of = |stat| total(c, |stats| stats.memcached.of(stat));
    let numbers = [
        ("pid", info.pid.into()),
        ("uptime", c.now.unix_seconds().saturating_sub(info.started)),
        ("time", c.now.unix_seconds()),
        ("pointer_size", usize::BITS.into()),
        ("max_connections", settings.maxclients.into()),
        ("curr_connections", of(Stat::Clients)),
        ("total_connections", of(Stat::Connections)),
        ("rejected_connections", c.node.connections_refused()),
        ("cmd_get", of(Stat::GetHits) + of(Stat::GetMisses)),
        ("cmd_set", of(Stat::Sets)),
        ("cmd_flush", of(Stat::Flushes)),
        ("cmd_touch", of(Stat::TouchHits) + of(Stat::TouchMisses)),
        ("get_hits", of(Stat::GetHits)),
        ("get_misses", of(Stat::GetMisses)),
        ("delete_misses", of(Stat::DeleteMisses)),
        ("delete_hits", of(Stat::DeleteHits)),
        ("incr_misses", of(Stat::IncrMisses)),
        ("incr_hits", of(Stat::IncrHits)),
        ("decr_misses", of(Stat::DecrMisses)),
        ("decr_hits", of(Stat::DecrHits)),
        ("cas_misses", of(Stat::CasMisses)),
        ("cas_hits", of(Stat::CasHits)),
        ("cas_badval", of(Stat::CasConflicts)),
        ("touch_hits", of(Stat::TouchHits)),
        ("touch_misses", of(Stat::TouchMisses)),
        ("auth_errors", total(c, |stats| &stats.refused_password)),
        ("bytes_read", of(Stat::BytesRead)),
        ("bytes_written", of(Stat::BytesWritten)),
        ("limit_maxbytes", memory_limit(c)),
        ("accepting_conns", 1),
        ("listen_disabled_num", 0),
        ("threads", info.shards.into()),
        ("conn_yields", 0),
        ("malloc_fails", total(c, |stats| &stats.refused_out_of_memory)),
        ("bytes", of(Stat::Bytes)),
        ("curr_items", of(Stat::Keys)),
        ("total_items", of(Stat::Items)),
        ("evictions", total(c, |stats| &stats.evicted_keys)),
        ("reclaimed", total(c, |stats| &stats.expired_keys)),
    ];
    let texts = [
        ("version", VERSION.into()),
        ("rusage_user", format!("{user:.6}")),
        ("rusage_system", format!("{system:.6}")),
    ];
    numbers.map(|(name, number)| (name, number.to_string())).into_iter().chain(texts).collect()
}

/// The memory limit that memcached `stats` reports: `maxmemory` or, if that is 0, the machine's
/// memory, because dashboards divide by this number.
fn memory_limit(c: &Context<'_>) -> u64 {
    Some(c.shard.settings.maxmemory)
        .filter(|limit| *limit > 0)
        .unwrap_or_else(|| c.node.system_memory())
}

fn settings(c: &Context<'_>) -> Vec<(&'static str, String)> {
    let settings = &c.shard.settings;
    let evicts = settings.policy != EvictionPolicy::NoEviction;
    vec![
        ("maxbytes", memory_limit(c).to_string()),
        ("maxconns", settings.maxclients.to_string()),
        ("tcpport", c.session.local.map_or(0, |address| address.port()).to_string()),
        ("udpport", "0".into()),
        ("evictions", if evicts { "on" } else { "off" }.into()),
        ("num_threads", c.node.info().shards.to_string()),
        ("cas_enabled", "yes".into()),
        ("item_size_max", settings.memcached.max_item_bytes.to_string()),
        ("lru_crawler", "no".into()),
        ("flush_enabled", if settings.memcached.allows_flush_all { "yes" } else { "no" }.into()),
        ("idle_timeout", settings.timeout.to_string()),
    ]
}
