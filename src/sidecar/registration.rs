//! Decides how a sidecar registers its instance, from the health of the program's ports.

use std::net::SocketAddr;

use controlplane::mesh::{INBOUND, Instance, LocalPort, SidecarSpec};
use proxy::FailingBackend;

/// The instance to register while the backends in `failing` fail their health checks.
///
/// A failing port is left out, so that the others keep their callers. The first registration may
/// create the Service, and therefore has all ports; `is_listed` says that it has been stored.
pub(super) fn instance(
    spec: &SidecarSpec,
    address: SocketAddr,
    failing: &[FailingBackend<'_>],
    is_listed: bool,
) -> Instance {
    let failure = |port: &LocalPort| {
        let name = format!("{INBOUND}:{}", port.service_port);
        failing.iter().find(|backend| backend.name == name)
    };
    let works = |port: &LocalPort| failure(port).is_none();
    let ready = failing.is_empty() || is_listed && spec.ports.iter().any(works);

    let ports = spec.ports.iter().filter(|port| !ready || works(port));
    let busy = spec.ports.iter().filter(|port| failure(port).is_some_and(|it| it.has_timed_out));
    Instance {
        address,
        ports: ports.map(|port| (port.service_port, port.protocol)).collect(),
        ready,
        zone: spec.zone.clone(),
        busy_ports: busy.map(|port| port.service_port).collect(),
    }
}
