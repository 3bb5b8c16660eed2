//! Limits the TLS handshakes that a sidecar has open with one endpoint.
//!
//! The handshakes of a burst share the CPU, so all of them would end late, and run into the connect
//! timeout. Connections beyond the limit wait without a timeout instead.

#![forbid(unsafe_code)]

use base::time::Nanos;

use super::target::Target;
use crate::active_config::ActiveConfig;

/// Maximum open handshakes with one endpoint. That is over 600 a second even at 100 ms of latency.
const MAX_OPEN: u32 = 128;
/// Bounds of the pause before a connection asks again. It grows with the wait, so that a large burst
/// takes little time for asking.
const MIN_PAUSE: Nanos = Nanos(10 * Nanos::MILLISECOND.0);
const MAX_PAUSE: Nanos = Nanos::SECOND;

/// The number of open handshakes with each endpoint of the mesh, by its slot.
#[derive(Debug, Default)]
pub(crate) struct Handshakes(Vec<u32>);

impl Handshakes {
    pub(crate) fn begin(&mut self, target: &Target) {
        if target.is_mesh {
            let slot = target.slot as usize;
            self.0.resize(self.0.len().max(slot + 1), 0);
            self.0[slot] += 1;
        }
    }

    /// Counts a handshake that has completed, failed or been abandoned.
    pub(crate) fn end(&mut self, target: &Target) {
        if target.is_mesh {
            self.0[target.slot as usize] -= 1;
        }
    }

    /// How long a connection to `target` that has already `waited` must pause, if it may not begin now.
    #[inline]
    pub(crate) fn pause(
        &self,
        served: &ActiveConfig,
        target: &Target,
        waited: Nanos,
    ) -> Option<Nanos> {
        if self.0.get(target.slot as usize).is_none_or(|open| *open < MAX_OPEN) {
            return None;
        }

        // Behind an endpoint that has vanished, each group of connections would wait for another timeout.
        let is_failing = served.find(target)?.shared.health.failures() > 0;
        (!is_failing).then(|| Nanos(waited.0 / 4).clamp(MIN_PAUSE, MAX_PAUSE))
    }
}
