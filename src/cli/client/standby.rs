//! `corelane cluster switchover`, and the line of `corelane status` about a standby.

use clap::Args;
use controlplane::cluster::{NodeStatus, SwitchoverPreview, SwitchoverRequest, SwitchoverResult};
use controlplane::placement::{PairingRole, PairingStatus};

use super::Server;
use super::error::CommandError;

/// Flags of `corelane cluster switchover`.
#[derive(Debug, Args)]
pub(super) struct SwitchoverOptions {
    /// Proceed even if the source is unreachable. Its writes that the standby lacks are lost. Also proceed
    /// if the keys exceed the standby's maxmemory.
    #[arg(long)]
    force: bool,
    /// Only show whether the switchover would proceed now, and what it would lose.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    server: Server,
}

fn seconds(millis: u64) -> String {
    format!("{:.2} s", millis as f64 / 1e3)
}

fn preview(server: &Server, request: &SwitchoverRequest) -> Result<String, CommandError> {
    let path = "/api/v1/cluster/switchover/preview";
    let SwitchoverPreview { old_source, lag_ms, warnings } =
        server.connect()?.post(path, request)?;

    warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    Ok(format!(
        "this cluster would become the source, and {old_source} its standby; the lag is {} (dry run)\n",
        seconds(lag_ms)
    ))
}

pub(super) fn switchover(options: &SwitchoverOptions) -> Result<String, CommandError> {
    let server = &options.server;
    let request = SwitchoverRequest { force: options.force };
    if options.dry_run {
        return preview(server, &request);
    }

    let SwitchoverResult { old_source: old, generation, lost_ms } =
        server.connect()?.post("/api/v1/cluster/switchover", &request)?;
    let outcome = match lost_ms {
        None => format!("{old} is its standby, and no write was lost"),
        Some(0) => format!(
            "if {old} has taken over in the interrupted switchover, all its writes since then are lost. When \
             it reaches this cluster, it saves its keys as an RDB file, and becomes the standby"
        ),
        Some(lag) => format!(
            "writes that {old} acknowledged in the last {} may be lost, and so are those that it accepts \
             until it reaches this cluster. It then saves its keys as an RDB file, and becomes the standby",
            seconds(lag)
        ),
    };
    Ok(format!("this cluster is the source, in generation {generation}\n{outcome}\n"))
}

/// Describes the cluster's pairing as the cache's primary reports it, or else as another node does.
pub(super) fn describe(nodes: &[NodeStatus]) -> String {
    let pairings = nodes.iter().filter_map(|node| node.cache.as_ref()?.pairing.as_ref());
    let Some(PairingStatus { peer, role, generation, lag_ms, resync_percent, .. }) =
        pairings.max_by_key(|pairing| (pairing.generation, pairing.lag_ms.is_some()))
    else {
        return String::new();
    };
    let role = match role {
        PairingRole::Source => format!("source of the standby {peer}"),
        PairingRole::Sealed => format!("source, sealed for a switchover to {peer}"),
        PairingRole::Standby => format!("standby of {peer}"),
    };
    let state = match (resync_percent, lag_ms) {
        (Some(percent), _) => format!("full resync, {percent} %"),
        (None, Some(lag)) => format!("lag {}", seconds(*lag)),
        (None, None) => "no primary".into(),
    };
    format!("\n{role}: generation {generation}, {state}\n")
}
