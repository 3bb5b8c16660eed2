//! The node's side of `corelane reload`: a reload whose outcome goes to the client.

use super::reload::Reload;
use crate::node::observe::access_log;
use crate::node::signals::Orders;
use crate::node::upgrade::requests::Response;

/// Reloads the node's files on the control thread, and waits for the outcome.
pub(crate) fn run(orders: &Orders) -> Response {
    // A draining node must not open listeners.
    if orders.is_ending() {
        let reason = "the node is ending, and its configuration stays as it was";
        return Response::Failed { reason: reason.into() };
    }

    // Only an upgrade ends the control thread.
    orders.run(reload_and_report).unwrap_or(Response::Upgrading)
}

fn reload_and_report(reload: &mut Reload) -> Response {
    let summary = match reload.reload() {
        Ok(summary) => summary,
        Err(reason) => return Response::Failed { reason },
    };

    // A watcher reports the error of a certificate file only at its second poll, so poll again.
    reload.renew_certificates();
    let rejected = reload.stats.reload_errors();
    if !rejected.is_empty() {
        return Response::Failed { reason: format!("{summary}, but {}", rejected.join("\n")) };
    }

    let mut warnings = reload.stats.faults();
    warnings.extend(access_log::reopen_error(reload.options.access_log.as_deref()));

    Response::Reloaded { summary, warnings }
}
