//! The route that exports and imports the usage of quotas, for `cluster backup --all` and `restore --all`.

use super::routes::Routes;
pub use crate::cluster::quotas::{QuotaCursor, QuotaError, QuotaPage, QuotaStep, Quotas};
pub use crate::service::QuotaRequest;

/// Path of the route that takes a [`QuotaRequest`].
pub const QUOTAS: &str = "/api/v1/cluster/quotas";

pub(super) fn add_routes(routes: Routes) -> Routes {
    let summary = "Export or import a page of the usage of quotas.";
    routes.transfer(QUOTAS, summary, |it, _, request| it.transfer_quotas(request))
}
