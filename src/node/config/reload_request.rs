//! The node's side of `corelane reload`: a reload whose outcome goes to the client.

use super::reload::Reload;
use crate::node::signals::Orders;
use crate::node::upgrade::requests::Response;

/// Reloads the node's files on the control thread, and waits for the outcome.
pub(crate) fn run(orders: &Orders) -> Response {
    // The control thread runs until the end of a drain, but exits during an upgrade.
    if !orders.is_ending()
        && let Ok(response) = orders.run(reload_and_report)
    {
        return response;
    }

    let reason = "the node is ending or being upgraded, and its configuration stays as it was";
    Response::Failed { reason: reason.into() }
}

fn reload_and_report(reload: &mut Reload) -> Response {
    let published = reload.reload();

    // The error of a certificate file counts only at the second read, since it may be half written.
    reload.renew_certificates();
    let rejected = reload.stats.reload_errors();

    match published {
        Some(summary) if rejected.is_empty() => {
            Response::Reloaded { summary, warnings: reload.stats.faults() }
        }
        // A certificate file is rejected on its own, without the configuration.
        Some(summary) => {
            Response::Failed { reason: format!("{summary}, but {}", rejected.join("\n")) }
        }
        None => Response::Failed { reason: rejected.join("\n") },
    }
}
