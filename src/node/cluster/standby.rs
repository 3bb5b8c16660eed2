//! Connects the control plane to the node's standby protocol, and shows that protocol's state.

use base::pairing::{PairRole, Pairing};
use controlplane::admin::exposition::Page;
use controlplane::cluster::{
    RemoteKeys, StandbyPlane, SwitchoverCompletion, SwitchoverFailure, SwitchoverResult,
};
use controlplane::placement::{PairingRole, PairingStatus};
use dataplane::replication::Completion;
use net::light::LightError;
use replication::standby::{CallError, PairStatus, PullResult, Switched, SwitchoverError};
use shards::time::Nanos;

use super::peers::ClusterBridge;

fn millis(time: Nanos) -> u64 {
    time.0 / Nanos::MILLISECOND.0
}

fn call_error(error: LightError) -> CallError {
    CallError::Failed(error.to_string())
}

impl StandbyPlane for ClusterBridge {
    fn link_source(&self, remotes: RemoteKeys) {
        let dial = move |name: &str, request, complete: Completion<PullResult>| {
            remotes.pull(name, request, Box::new(|result| complete(result.map_err(call_error))));
        };
        self.replication.standby.set_dialer(Box::new(dial));
    }

    fn report_peer(&self, name: &str, report: Result<Option<Pairing>, LightError>) {
        self.replication.standby.report_peer(name, report.map_err(call_error));
    }

    fn serve_standby(&self, request: Vec<u8>, respond: Box<dyn FnOnce(Vec<u8>) + Send>) {
        self.replication.standby.serve(request, respond);
    }

    fn switch_over(&self, is_forced: bool, complete: SwitchoverCompletion) {
        let convert = move |result: Result<Switched, SwitchoverError>| {
            let result = result.map_err(|error| SwitchoverFailure::Aborted(error.to_string()));
            complete(result.map(|it| SwitchoverResult {
                old_source: it.peer,
                generation: it.generation,
                lost_ms: it.lost.map(millis),
            }));
        };
        self.replication.standby.switch_over(is_forced, Box::new(convert));
    }
}

fn role(role: PairRole) -> PairingRole {
    match role {
        PairRole::Sealed(_) => PairingRole::Sealed,
        PairRole::Standby | PairRole::Draining(_) => PairingRole::Standby,
        PairRole::Source | PairRole::Ended => PairingRole::Source,
    }
}

pub(super) fn pairing_status(status: PairStatus) -> PairingStatus {
    PairingStatus {
        problem: status.problem.map(|problem| format!("cluster {} {problem}", status.peer)),
        role: role(status.role),
        generation: status.generation,
        lag_ms: status.lag.map(millis),
        resync_percent: status.resync_percent,
        peer: status.peer,
    }
}

/// Writes the metrics of the pairing. They have no samples while the cluster is not paired.
pub(super) fn show_metrics(page: &mut Page, status: Option<&PairStatus>) {
    let labels = [("peer", status.map_or("", |status| &status.peer))];
    let help = "On the primaries of a standby and of its source, the age of the standby's copy.";
    page.family("corelane_standby_lag_seconds", "gauge", help);
    if let Some(lag) = status.and_then(|status| status.lag) {
        page.sample("", &labels, lag.0 as f64 / 1e9);
    }
    let help = "The generation of the pairing with another cluster. It rises with each switchover.";
    page.family("corelane_standby_generation", "gauge", help);
    if let Some(status) = status {
        page.sample("", &labels, status.generation);
    }
    page.family("corelane_standby_role", "gauge", "1 for this cluster's role in its pairing.");
    let Some(status) = status else { return };
    let names = [
        (PairingRole::Source, "source"),
        (PairingRole::Sealed, "sealed"),
        (PairingRole::Standby, "standby"),
    ];
    for (each, name) in names {
        page.sample("", &[labels[0], ("role", name)], u8::from(role(status.role) == each));
    }
}
