//! Passes the verdicts of health checks from the old process of an upgrade to the new one.

use routing::config::BackendId;

use super::{ActiveConfig, Endpoint};

impl ActiveConfig {
    /// The addresses of the endpoints that fail their health check, or have not had one yet.
    pub fn failing_endpoints(&self) -> impl Iterator<Item = String> {
        let is_failing =
            |it: &&Endpoint| it.shared.health.is_down() || it.shared.health.is_unchecked();
        self.checked_endpoints().filter(is_failing).map(|endpoint| endpoint.address.to_string())
    }

    /// Marks all endpoints except `failing` as healthy until their first health check completes.
    pub fn presume_healthy(&self, failing: &[String]) {
        for endpoint in self.checked_endpoints() {
            if !failing.contains(&endpoint.address.to_string()) {
                endpoint.shared.health.presume_healthy();
            }
        }
    }

    fn checked_endpoints(&self) -> impl Iterator<Item = &Endpoint> {
        let backends = (0..self.config.backends()).map(BackendId);
        let checked = backends.filter(|id| self.config.backend(*id).health_check().is_some());
        checked.flat_map(|id| self.members(id)).map(|place| &self.endpoints[place as usize])
    }
}
