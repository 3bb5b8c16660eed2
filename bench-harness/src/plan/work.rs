//! Builds the weighted requests of one protocol from the options.

use super::{Work, count};
use crate::clients::http::h2;
use crate::clients::{Weighted, http, memcached, redis};
use crate::options::{Dialect, LoadOptions};
use crate::requests::Entry;
use crate::script::Script;
use crate::statuses::Statuses;
use crate::target::Target;
use crate::template::Templates;
use crate::units;

pub(super) fn http(
    options: &LoadOptions,
    target: &Target,
    url: &str,
    entries: Vec<Entry>,
    templates: Option<&Templates>,
) -> Result<Work, String> {
    let redis = [
        ("--mix", options.mix.is_some()),
        ("--command", !options.command.is_empty()),
        ("--transaction", options.transaction.is_some()),
        ("--keys", options.keys.is_some()),
        ("--key-prefix", options.key_prefix.is_some()),
        ("--popularity", options.popularity.is_some()),
        ("--value-bytes", options.value_bytes.is_some()),
        ("--fill", options.fill),
        ("--cluster", options.cluster),
    ];
    reject(&redis, "redis://")?;
    if options.verify && options.template {
        return Err("--verify: not with --template, whose requests all differ".into());
    }
    let authorize = |Entry { weight, mut request, .. }| {
        let is_authorization =
            |line: &String| line.to_ascii_lowercase().starts_with("authorization:");
        if !request.headers.iter().any(is_authorization) {
            request.headers.extend(target.authorization());
        }
        (weight, request)
    };
    let mut requests: Vec<_> = entries.into_iter().map(authorize).collect();
    if options.uses_http2() || options.http3 {
        return multiplexed(options, target, requests, templates);
    }
    let (status, verify) = (options.status, options.verify);
    let workload = http::Workload::new(&target.authority, &requests, status, verify, templates)?;
    let unscripted = [
        ("--path", !options.path.is_empty()),
        ("requests", !options.requests.is_empty()),
        ("--targets", options.targets.is_some()),
        ("--replay", options.replay.is_some()),
        ("--verify", verify),
        ("--template", options.template),
        ("--order", options.order.is_some()),
    ];
    match (&options.script, unscripted.iter().find(|(_, given)| *given)) {
        (Some(_), Some((name, _))) => Err(format!("{name}: not with --script")),
        (None, given) if given.is_some() || options.dialect == Dialect::Native => {
            reject_script_args(options).map(|()| Work::Http(workload))
        }
        (file, _) => Ok(Work::Script(Script {
            file: file.clone(),
            args: [&[url.to_owned()], &options.script_args[..]].concat(),
            request: requests.swap_remove(0).1,
            status,
            prints_to_stderr: false,
        })),
    }
}

fn multiplexed(
    options: &LoadOptions,
    target: &Target,
    requests: Vec<(u32, http::Request)>,
    templates: Option<&Templates>,
) -> Result<Work, String> {
    reject(&[("--script", options.script.is_some()), ("--verify", options.verify)], "HTTP/1.1")?;
    reject_script_args(options)?;
    let expected = if options.grpc {
        h2::Expected::Grpc(options.status.unwrap_or(Statuses::GRPC_OK))
    } else {
        h2::Expected::Status(options.status)
    };
    let workload = h2::Workload::new(target, requests, expected, templates)?;
    if !options.http3 {
        return Ok(Work::Http2(workload));
    }

    if options.http2 || !target.is_tls || target.unix_socket.is_some() {
        return Err("--http3: needs an https:// URL, and excludes --http2 and --unix-socket".into());
    }
    Ok(Work::Http3(workload))
}

fn reject_script_args(options: &LoadOptions) -> Result<(), String> {
    match options.script_args.first() {
        Some(arg) => Err(format!("unexpected argument '{arg}': only a --script takes arguments")),
        None => Ok(()),
    }
}

pub(super) fn redis(options: &LoadOptions, target: &Target) -> Result<Work, String> {
    reject_http(options)?;
    if options.cluster && options.pipeline.is_some() && !options.closed {
        return Err("--pipeline: with --cluster only in a closed loop".into());
    }
    let has_other_keys = options.command.iter().any(|command| command.contains("{other}"));
    if options.cluster && (has_other_keys || options.transaction.is_some()) {
        return Err(
            "--transaction and {other}: not with --cluster, since slots would differ".into()
        );
    }
    let number = target.path.trim_start_matches('/');
    let database = if number.is_empty() { Ok(0) } else { number.parse() };
    let database =
        database.map_err(|_| format!("redis://.../{number}: expected the number of a database"))?;
    let (keys, sizes, fill) = data(options)?;
    let prefix = key_prefix(options)?;
    let work = redis::Workload {
        commands: commands(options, |text| redis::Command::parse(text, &prefix))?,
        prefix,
        keys,
        sizes,
        filled: options.fill,
        verify: options.verify,
        transaction: count("--transaction", &options.transaction, 0, 1..=10_000)?,
        login: target.login.clone(),
        database,
        is_cluster: options.cluster,
    };
    Ok(Work::Redis { work, fill })
}

pub(super) fn memcached(options: &LoadOptions, target: &Target) -> Result<Work, String> {
    reject_http(options)?;
    let redis = [
        ("--cluster", options.cluster),
        ("--transaction", options.transaction.is_some()),
        ("--verify", options.verify),
        ("a password", target.login.is_some()),
        ("a database", target.path != "/"),
    ];
    reject(&redis, "redis://")?;
    let (keys, sizes, fill) = data(options)?;
    let operations = commands(options, memcached::Operation::parse)?;
    Ok(Work::Memcached(memcached::Workload {
        operations,
        keys,
        prefix: key_prefix(options)?,
        sizes,
        fill,
    }))
}

fn key_prefix(options: &LoadOptions) -> Result<redis::KeyPrefix, String> {
    Ok(options.key_prefix.as_deref().map(redis::KeyPrefix::parse).transpose()?.unwrap_or_default())
}

/// The keys and value sizes of a cache load, and the number of keys to set before the run.
fn data(options: &LoadOptions) -> Result<(redis::KeyPicker, redis::Sizes, u64), String> {
    let keys = count("--keys", &options.keys, 100_000, 1..=1_000_000_000_000)?;
    let popularity = redis::Popularity::parse(options.popularity.as_deref().unwrap_or("uniform"))?;
    let sizes = redis::Sizes::parse(options.value_bytes.as_deref().unwrap_or("64"))?;
    Ok((redis::KeyPicker::new(keys, popularity), sizes, if options.fill { keys } else { 0 }))
}

/// Parses the weighted commands of `--mix` and `--command`.
fn commands<T>(
    options: &LoadOptions,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Result<Weighted<T>, String> {
    let mut commands = Vec::new();
    if options.mix.is_some() || options.command.is_empty() {
        for (weight, text) in mix(options.mix.as_deref().unwrap_or("get"))? {
            commands.push((weight, parse(text).map_err(|reason| format!("--mix: {reason}"))?));
        }
    }
    for typed in &options.command {
        let (weight, text) = units::weighted(typed);
        commands.push((weight, parse(text).map_err(|reason| format!("--command: {reason}"))?));
    }
    Weighted::new(commands)
}

fn reject_http(options: &LoadOptions) -> Result<(), String> {
    let http = [
        ("--header", !options.header.is_empty()),
        ("--method", options.method.is_some()),
        ("--body", options.body.is_some()),
        ("--path", !options.path.is_empty()),
        ("--status", options.status.is_some()),
        ("requests", !options.requests.is_empty()),
        ("--script", options.script.is_some()),
        ("--targets", options.targets.is_some()),
        ("--replay", options.replay.is_some()),
        ("--order", options.order.is_some()),
        ("--template", options.template),
        ("--data", options.data.is_some()),
        ("--http2", options.http2),
        ("--http3", options.http3),
        ("--grpc", options.grpc),
        ("--batch-latency", options.batch_latency),
    ];
    reject(&http, "http://")?;
    reject_script_args(options)
}

fn reject(options: &[(&str, bool)], scheme: &str) -> Result<(), String> {
    match options.iter().find(|(_, given)| *given) {
        Some((name, _)) => Err(format!("{name}: only for {scheme} servers")),
        None => Ok(()),
    }
}

fn mix(text: &str) -> Result<Vec<(u32, &'static str)>, String> {
    let wrong = |part: &str| {
        format!(
            "--mix '{part}': expected OP=WEIGHT with OP of get, set, incr, ping, as in get=9,set=1"
        )
    };
    text.split(',')
        .map(|part| {
            let (name, weight) = part.split_once('=').unwrap_or((part, "1"));
            let command = match name {
                "get" => "GET {key}",
                "set" => "SET {key} {value}",
                "incr" => "INCR {counter}",
                "ping" => "PING",
                _ => return Err(wrong(part)),
            };
            let weight = weight.parse().ok().filter(|w| (1..=1_000_000).contains(w));
            Ok((weight.ok_or_else(|| wrong(part))?, command))
        })
        .collect()
}
