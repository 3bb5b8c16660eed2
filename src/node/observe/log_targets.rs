//! Public log targets. A target is a module path by default, but the crates in `controlplane/` all
//! log as `controlplane`, and `driver`, `proxy`, `storage` and `cache` as parts of `dataplane`, in the
//! field `target` and in `--log-level`.

use std::borrow::Cow;
use std::fmt;

use tracing::{Event, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::{LevelFilter, Targets, filter_fn};
use tracing_subscriber::fmt::format::{FormatEvent, FormatFields, Writer};
use tracing_subscriber::fmt::{FmtContext, format};
use tracing_subscriber::registry::LookupSpan;

/// Crates, and the prefix that replaces their name in a target.
const CRATE_TARGETS: [(&str, &str); 10] = [
    ("driver", "dataplane"),
    ("proxy", "dataplane::proxy"),
    ("storage", "dataplane::storage"),
    ("cache", "dataplane"),
    ("documents", "controlplane"),
    ("net", "controlplane"),
    ("jobs", "controlplane::jobs"),
    ("kubernetes", "controlplane::kubernetes"),
    ("convert", "corelane::cli::convert"),
    ("transfer", "corelane::cli::transfer"),
];

fn public_target(target: &str) -> Cow<'_, str> {
    let (name, modules) = target.split_at(target.find("::").unwrap_or(target.len()));
    match CRATE_TARGETS.iter().find(|(known, _)| *known == name) {
        Some((_, prefix)) => format!("{prefix}{modules}").into(),
        None => target.into(),
    }
}

/// Applies `levels` to the public targets. The filter runs once for each call site, not for each line.
pub(super) fn filter<S: Subscriber>(levels: Targets) -> impl Layer<S> {
    let max_level = levels.iter().map(|(_, level)| level).chain(levels.default_level()).max();
    filter_fn(move |event| levels.would_enable(&public_target(event.target()), event.level()))
        .with_max_level_hint(max_level.unwrap_or(LevelFilter::OFF))
}

/// Formats an event as one JSON object, whose last field is the public target.
pub(super) struct JsonLine;

impl<S, N> FormatEvent<S, N> for JsonLine
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        // The node opens no spans.
        let json = format().json().flatten_event(true).with_current_span(false);
        let json = json.with_span_list(false).with_target(false);
        let mut line = String::new();
        json.format_event(context, Writer::new(&mut line), event)?;
        let fields = line.strip_suffix("}\n").ok_or(fmt::Error)?;
        let target = serde_json::Value::from(public_target(event.metadata().target()));
        writeln!(writer, r#"{fields},"target":{target}}}"#)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, pipe};
    use std::sync::Arc;

    use serde_json::Value;
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    /// Runs `emit` with the filter `levels`, and returns the targets of the JSON lines.
    fn targets_of(levels: &str, emit: fn()) -> Vec<String> {
        let (mut reader, writer) = pipe().unwrap();
        let lines = tracing_subscriber::fmt::layer().with_writer(Arc::new(writer));
        let log = tracing_subscriber::registry().with(filter(levels.parse().unwrap()));
        tracing::subscriber::with_default(log.with(lines.json().event_format(JsonLine)), emit);
        let mut text = String::new();
        reader.read_to_string(&mut text).unwrap();
        let target = |line| {
            let object: Value = serde_json::from_str(line).unwrap();
            assert!(object["message"].is_string() && object["timestamp"].is_string(), "{line}");
            object["target"].as_str().unwrap().to_owned()
        };
        text.lines().map(target).collect()
    }

    /// Logs one line for each of several modules of the control plane.
    fn logged_targets(levels: &str) -> Vec<String> {
        targets_of(levels, || {
            tracing::info!(target: "jobs::worker::reaper", "a");
            tracing::info!(target: "controlplane::jobs::conductor", "b");
            tracing::info!(target: "kubernetes", "c");
            tracing::debug!(target: "net::light::client", count = 1, "d");
            tracing::info!(target: "network::net", "e");
        })
    }

    #[test]
    fn filters_of_dataplane_select_the_cache_and_its_storage() {
        let logged = |levels| {
            targets_of(levels, || {
                tracing::debug!(target: "storage::log_thread", "a");
                tracing::debug!(target: "dataplane::storage::snapshots", "b");
                tracing::debug!(target: "cache::replication::service", "c");
                tracing::debug!(target: "cache::shard::member", "d");
                tracing::debug!(target: "dataplane::shard::accept", "e");
            })
        };
        let all = [
            "dataplane::storage::log_thread",
            "dataplane::storage::snapshots",
            "dataplane::replication::service",
            "dataplane::shard::member",
            "dataplane::shard::accept",
        ];

        assert_eq!(logged("info,dataplane=debug"), all);
        assert_eq!(logged("info,dataplane::storage=debug"), all[..2]);
        assert_eq!(logged("info,dataplane::replication=debug"), all[2..3]);
        assert_eq!(logged("info,dataplane::shard=debug"), all[3..]);
        assert_eq!(logged("info,storage=debug,cache=debug"), [""; 0]);
    }

    #[test]
    fn the_crates_of_the_data_plane_log_as_dataplane() {
        assert_eq!(public_target("driver::driver::epoll"), "dataplane::driver::epoll");
        assert_eq!(public_target("proxy::backend::dial"), "dataplane::proxy::backend::dial");
        assert_eq!(public_target("dataplane::proxy::rls"), "dataplane::proxy::rls");
    }

    #[test]
    fn lines_and_filters_use_the_public_targets() {
        let all = [
            "controlplane::jobs::worker::reaper",
            "controlplane::jobs::conductor",
            "controlplane::kubernetes",
            "controlplane::light::client",
            "network::net",
        ];
        assert_eq!(logged_targets("debug"), all);
        assert_eq!(logged_targets("warn,controlplane=debug"), all[..4]);
        assert_eq!(logged_targets("warn,controlplane::jobs=info"), all[..2]);
        assert_eq!(logged_targets("info,controlplane=off,controlplane::light=debug"), all[3..]);
        assert_eq!(logged_targets("off,jobs=debug,kube=debug"), [""; 0]);
    }
}
