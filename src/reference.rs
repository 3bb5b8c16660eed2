//! Generates docs/reference/flags.md, settings.md and errors.md from the program's own tables, and
//! checks the numbers in limits.md. `CORELANE_UPDATE=1 cargo test -p corelane --bin corelane`
//! rewrites the pages.
//!
//! Also holds the hand-written remedy for each proxy error.

use std::fmt::Write;

use clap::{Arg, Command};
use controlplane::admin::loaded::MAX_ROUTES;
use proxy::ProxyError;
use routing::config::{MAX_CANDIDATES, MAX_PATH, MAX_SEGMENTS};
use shards::partition::MAX_SHARDS;
use shards::settings::{PARAMETERS, Settings};
use store::persistence::Durability;

use crate::cli::args;
use crate::cli::client::CONNECTION;
use crate::cli::help::GROUPS;
use crate::counts;

/// A function that renders one page of the reference documentation.
type Writer = fn() -> String;

const PAGES: [(&str, Writer); 3] =
    [("flags.md", flags), ("settings.md", settings), ("errors.md", errors)];

#[test]
fn the_pages_are_up_to_date() {
    for (name, page) in PAGES {
        let path = format!("docs/reference/{name}");
        let page = page();
        if std::env::var_os("CORELANE_UPDATE").is_some() {
            std::fs::write(&path, &page).expect(name);
        }
        let stored = std::fs::read_to_string(&path).unwrap_or_default();
        assert!(
            stored == page,
            "docs/reference/{name} is stale: CORELANE_UPDATE=1 cargo test -p corelane --bin corelane"
        );
    }
}

/// Checks the rows of docs/reference/limits.md against the program's constants.
#[test]
fn documented_limits_match_the_code() {
    let page = std::fs::read_to_string("docs/reference/limits.md");
    let page = page.expect("docs/reference/limits.md");
    let settings = Settings::default();
    let mib = |bytes: u64| format!("{} MiB", bytes >> 20);
    let count = |number: usize| counts::grouped(number);
    for (row, metric) in [
        ("clients (`maxclients`)", count(settings.maxclients as usize)),
        ("an argument (`proto-max-bulk-len`)", mib(settings.proto_max_bulk_len.into())),
        ("unread replies", mib(settings.output_limit.soft)),
        ("buckets that are not full", count(limit::DEFAULT_BUCKETS as usize)),
        ("name of a limit", format!("{} bytes", limit::MAX_BUCKET_NAME_BYTES)),
        ("matches, each", count(MAX_CANDIDATES)),
        ("path of a route", format!("{} bytes, {MAX_SEGMENTS} segments", count(MAX_PATH))),
        ("rows of `/routes`", count(MAX_ROUTES)),
        ("shards (`--shards`)", format!("{} in all", count(MAX_SHARDS.into()))),
    ] {
        let found = page.lines().find(|line| line.starts_with(&format!("| {row}")));
        let found = found.unwrap_or_else(|| panic!("no row {row}"));
        assert!(found.contains(&metric), "{metric}: {found}");
    }
}

/// Escapes a text for a Markdown table cell.
fn cell(text: &str) -> String {
    text.replace('|', "\\|").replace('\n', " ")
}

macro_rules! line {
    ($page:expr, $($text:tt)*) => {
        // Writing to a string cannot fail.
        let _ = writeln!($page, $($text)*);
    };
}

const FLAGS_HEAD: &str = include_str!("reference/flags.md");

fn flags() -> String {
    let mut page = String::from(FLAGS_HEAD);
    let mut root = args::command();
    root.build();
    line!(page, "\n| task | commands |\n| --- | --- |");
    let documented = |names: &'static [&'static str]| names.iter().filter(|name| **name != "help");
    for (task, names) in GROUPS {
        let links = documented(names).map(|name| format!("[{name}](#corelane-{name})"));
        line!(page, "| {} | {} |", task.to_lowercase(), links.collect::<Vec<_>>().join(", "));
    }
    line!(
        page,
        "\n## Connection flags\nCommands that call the admin port of a node take these flags."
    );
    let status = root.find_subcommand("status").expect("status");
    flag_table(&mut page, status.get_arguments().filter(|flag| is_connection_flag(flag)));
    for name in GROUPS.into_iter().flat_map(|(_, names)| documented(names)) {
        describe(&mut page, "corelane", root.find_subcommand(name).expect(name));
    }
    page
}

fn is_connection_flag(flag: &Arg) -> bool {
    flag.get_help_heading() == Some(CONNECTION)
}

fn describe(page: &mut String, parent: &str, command: &Command) {
    let name = format!("{parent} {}", command.get_name());
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
    let connects = command.get_arguments().any(is_connection_flag);
    let note = if connects { " Takes the [connection flags](#connection-flags)." } else { "" };
    line!(page, "\n## {name}\n{}.{note}", about.trim_end_matches('.'));
    let own = |arg: &&Arg| {
        !matches!(arg.get_id().as_str(), "help" | "version")
            && !is_connection_flag(arg)
            && !arg.is_hide_set()
    };
    let args: Vec<&Arg> = command.get_arguments().filter(own).collect();
    let mut headings = vec![None];
    for heading in args.iter().map(|arg| arg.get_help_heading()) {
        if !headings.contains(&heading) {
            headings.push(heading);
        }
    }
    for heading in headings {
        if let Some(heading) = heading {
            let _ = write!(page, "\n### {heading}");
        }
        flag_table(page, args.iter().copied().filter(|arg| arg.get_help_heading() == heading));
    }
    for inner in command.get_subcommands().filter(|command| command.get_name() != "help") {
        describe(page, &name, inner);
    }
}

fn flag_table<'a>(page: &mut String, args: impl Iterator<Item = &'a Arg>) {
    for (index, arg) in args.enumerate() {
        if index == 0 {
            line!(page, "\n| flag | default | meaning |\n| --- | --- | --- |");
        }
        let values = arg.get_default_values().iter().filter(|_| arg.get_action().takes_values());
        let values = values.map(|value| value.to_string_lossy()).filter(|value| !value.is_empty());
        let default = values.map(|value| format!("`{value}`")).collect::<Vec<_>>().join(" ");
        line!(page, "| `{}` | {default} | {} |", cell(&spelling(arg)), cell(&meaning(arg)));
    }
}

/// Formats a flag as in `--config <FILE>`.
fn spelling(arg: &Arg) -> String {
    let takes_value = arg.get_action().takes_values();
    let names = arg.get_value_names().unwrap_or_default().iter().map(|name| format!("<{name}>"));
    let value = if takes_value { names.collect::<Vec<_>>().join(" ") } else { String::new() };
    let short = arg.get_short().map(|letter| format!("-{letter}"));
    let long = arg.get_long().map(|name| format!("--{name}"));
    let aliases = arg.get_visible_aliases().into_iter().flatten().map(|name| format!("--{name}"));
    let flag: Vec<String> = short.into_iter().chain(long).chain(aliases).collect();
    format!("{} {value}", flag.join(", ")).trim().to_owned()
}

fn meaning(arg: &Arg) -> String {
    let help = arg.get_long_help().or_else(|| arg.get_help());
    let mut text = help.map(ToString::to_string).unwrap_or_default();
    if !text.is_empty() && !text.ends_with('.') {
        text.push('.');
    }
    let takes_value = arg.get_action().takes_values();
    for value in arg.get_possible_values().iter().filter(|_| takes_value) {
        let help = value.get_help().map(ToString::to_string).unwrap_or_default();
        let separator = if help.is_empty() { "" } else { ": " };
        let _ = write!(text, " `{}`{separator}{}.", value.get_name(), help.trim_end_matches('.'));
    }
    text
}

fn settings() -> String {
    let mut page = String::from(
        "# Settings\n\nRedis clients read these parameters with `CONFIG GET` and change them with `CONFIG \
         SET`. A change lasts until the node\nstops, unless `CONFIG REWRITE` stores it. [Flags](flags.md) and a \
         [Keyspace](kinds/keyspace.md) also set\n[lasting values](../cache/switching.md#lasting-settings).\n\n| parameter | default | CONFIG SET | meaning |\n| --- | --- | --- | --- |\n",
    );
    let defaults = Settings { durability: Durability::Everysec, ..Settings::default() };
    for parameter in PARAMETERS {
        let value = String::from_utf8_lossy(&(parameter.get)(&defaults)).into_owned();
        let value = if value.is_empty() { value } else { format!("`{value}`") };
        let set = if parameter.set.is_some() { "yes" } else { "no" };
        let (name, summary) = (parameter.name, cell(parameter.summary));
        line!(page, "| `{name}` | {value} | {set} | {summary} |");
    }
    page
}

const ERRORS_HEAD: &str = include_str!("reference/errors.md");

/// The remedy for each error that the proxy generates.
const REMEDIES: &[(&str, &str)] = &[
    ("slow_head", "check the client and the network"),
    ("slow_body", "check the client and the network"),
    (
        "not_configured",
        "add an HTTPRoute with `corelane apply -f FILE`, or start the node with `--proxy URL` or \
         `--config FILE`; see [proxy.md](../proxy/proxy.md)",
    ),
    ("not_attached", "use the port of the route's Gateway, or remove `parentRefs`"),
    ("no_host", "compare `hostnames` with `/routes` of the admin port"),
    ("no_path", "compare the paths with `/routes` of the admin port"),
    ("no_match", "compare method, headers and query with `/routes` of the admin port"),
    ("loop", "correct the address of the backend that leads back to this proxy"),
    ("body_too_large", "raise `maxBodySize` of the [ProxySettings](kinds/proxysettings.md)"),
    (
        "no_credentials",
        "send a token, key or password that the [AuthPolicy](../proxy/authentication.md) accepts",
    ),
    ("bad_credentials", "`corelane explain request` shows why the credentials are rejected"),
    ("auth_busy", "try again; if it lasts, find the client that sends wrong passwords or tokens"),
    ("no_issuer_keys", "start the issuer's server, or correct `issuer` and `jwksUri`"),
    ("auth_unavailable", "start the service in `forward.url`; the log has the cause"),
    ("auth_denied", "see the log of the service in `forward.url`"),
    (
        "denied",
        "check the [AccessPolicies](../proxy/proxy.md#access-control) of the route, and [closed paths](filters.md#closed-paths)",
    ),
    ("limited", "wait as `Retry-After` says, or raise the [limit](../proxy/rate-limits.md)"),
    ("no_bucket", "raise `--limit-buckets`"),
    ("no_backend", "add the Service that the route names, or give it a weight above 0"),
    ("path_not_allowed", "start the node with --allow-path for the directory, or use another path"),
    ("no_filter", "create the HTTPFilter that the route names, or correct its `spec`"),
    ("fastcgi_not_allowed", "start the node with --allow-fastcgi"),
    ("bad_script_path", "correct the client"),
    ("length_required", "send the body with `Content-Length`, or without trailers"),
    ("parameter_too_long", "send shorter headers"),
    ("backlog_full", "raise `pm.max_children` or `listen.backlog` of PHP-FPM"),
    ("lua_not_allowed", "start the node with --allow-lua for the namespace and the user"),
    ("lua_error", "correct the [script](../proxy/lua.md); the log has its rule and line"),
    ("lua_unavailable", "see `corelane status`, or raise the `timeout` of the filter"),
    ("lua_no_body", "try again; `readBody` does not work for gRPC and upgrades"),
    ("bad_rewrite", "correct the client, or the filter of the route that builds the path"),
    (
        "missing_identity",
        "give the caller the claim or name that the route's rewrite or `Host` template uses",
    ),
    (
        "reroute_loop",
        "follow the steps with `corelane explain request`, and end the [loop](../proxy/reroute.md)",
    ),
    (
        "no_reroute_target",
        "add the [target](../proxy/reroute.md) to a route with the same listener, host and namespace",
    ),
    (
        "bad_accel_redirect",
        "let the backend send one `X-Accel-Redirect`, with a path without `..` or with `@NAME`",
    ),
    ("body_not_kept", "give the rule a [`spool`](../proxy/slow-clients.md)"),
    (
        "bad_signature",
        "compare the sender's key with the [Secret](../jobs/webhooks.md), and check the clocks",
    ),
    ("task_loop", "give the job a URL that does not lead to an Enqueue filter"),
    (
        "tasks_full",
        "repair the job's handler, purge failed tasks, or raise the [limits](limits.md#jobs)",
    ),
    ("tasks_busy", "check the disk, and `corelane status`"),
    ("tasks_unavailable", "`corelane status` shows a missing quorum or a full disk"),
    ("tasks_closed", "remove the jobs that depend on the route's job"),
    (
        "no_file",
        "check `root` and `stripPrefix`; some files are [never served](../proxy/static-files.md#files-that-are-never-served)",
    ),
    ("file_method", "set `next: true` to send other methods to a backend"),
    ("file_forbidden", "let the node's user read the file and enter its directories"),
    ("file_unreadable", "check the file system"),
    (
        "files_busy",
        "raise the limits of open files (`LimitNOFILE`) and threads (`TasksMax`), and check the disk",
    ),
    (
        "spool_full",
        "see which [limit of the spool](../proxy/slow-clients.md#limits) `corelane_http_spool_limited_bodies_total` counts",
    ),
    ("spool_unreadable", "read the log, and check the disk of `--spool-dir`"),
    ("file_changed", "replace files by renaming new ones, instead of writing to them"),
    ("encoding_failed", "check the node's memory"),
    ("unresolved", "read the log, and check the name with `getent hosts NAME`"),
    ("circuit_open", "check the backends of the Service"),
    ("no_endpoint", "check `endpoints` and `conditions.ready` in the EndpointSlice"),
    (
        "overloaded",
        "add endpoints, or raise `circuitBreaker.maxParallelRequests` of the TrafficPolicy, unless its [adaptive limit](../proxy/adaptive-concurrency.md) was reached",
    ),
    (
        "pending_timeout",
        "add endpoints, or raise `circuitBreaker.maxParallelRequests` or `pendingTimeout`",
    ),
    ("connect_failed", "start the backend, and check its address in `/routes` of the admin port"),
    (
        "upstream_tls",
        "read the log; [TLS to backends](../proxy/tls.md#tls-to-backends) explains the check",
    ),
    ("connect_timeout", "check the address and the firewall"),
    ("response_timeout", "check the backend, or raise `timeouts` of the route"),
    ("request_timeout", "check the backend, or raise `timeouts.request` of the route"),
    ("upstream_closed", "read the log of the backend, which may have crashed"),
    ("upstream_reset", "read the log of the backend, which may have crashed"),
    ("bad_response", "read the log of the node, and correct the backend"),
    ("backend_header_limit", "send fewer headers, or raise the limit of the backend"),
    ("rls_method", "send other requests to another port than that of `--rls`"),
    ("rls_message", "correct the client of `--rls`"),
    ("no_descriptor", "raise `ulimit -n` or `LimitNOFILE`"),
    ("no_port", "widen `net.ipv4.ip_local_port_range`"),
    ("too_many_clients", "raise `ulimit -n` or `LimitNOFILE`, or add a node"),
    ("no_memory", "give the node more memory, or add a node"),
    ("draining", "send the request to another node"),
    ("truncated", "read the log of the backend"),
    ("stalled", "check the backend"),
    ("slow_reader", "check the client and the network"),
];

fn errors() -> String {
    let mut page = String::from(ERRORS_HEAD);
    let remedy = |name: &str, status: u16| match REMEDIES.iter().find(|(there, _)| *there == name) {
        Some((_, text)) => *text,
        None if status < 500 && status > 0 => "correct the request",
        None => "",
    };
    let (malformed, own): (Vec<_>, Vec<_>) =
        ProxyError::all().partition(|error| matches!(error, ProxyError::Malformed(_)));
    for error in own {
        let (status, name) = (error.status(), error.label());
        let displayed = if status == 0 { "none".into() } else { status.to_string() };
        line!(
            page,
            "| {displayed} | `{name}` | {} | {} |",
            cell(error.detail()),
            remedy(name, status)
        );
    }
    line!(
        page,
        "\n## Malformed messages\nThe client gets the status, and the connection is closed. If \
         a response of a backend has such an error, the client gets 502 `bad_response`.\n\n| status | cause | \
         expected |\n| --- | --- | --- |"
    );
    for error in malformed {
        let ProxyError::Malformed(parse) = error else { continue };
        line!(page, "| {} | `{}` | {} |", error.status(), error.label(), cell(parse.text()));
    }
    page
}
