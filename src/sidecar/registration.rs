//! Decides how a sidecar registers its instance, from the health of the program's ports.

use std::net::SocketAddr;

use controlplane::mesh::{INBOUND, Instance, LocalPort, SidecarSpec};

/// The instance to register while the backends named in `failing` fail their health checks.
///
/// A failing port is left out, so that the others keep their callers. The first registration may
/// create the Service, and therefore has all ports; `is_listed` says that it has been stored.
pub(super) fn instance(
    spec: &SidecarSpec,
    address: SocketAddr,
    failing: &[&str],
    is_listed: bool,
) -> Instance {
    let works = |port: &LocalPort| !failing.contains(&&*format!("{INBOUND}:{}", port.service_port));
    let ready = failing.is_empty() || is_listed && spec.ports.iter().any(works);

    let ports = spec.ports.iter().filter(|port| !ready || works(port));
    Instance {
        address,
        ports: ports.map(|port| (port.service_port, port.protocol)).collect(),
        ready,
        zone: spec.zone.clone(),
    }
}
