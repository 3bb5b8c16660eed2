//! The declarations in a sidecar's flags: the ports of its program, and the services that it calls.

use std::path::PathBuf;
use std::str::FromStr;

use documents::light_member::MemberName;

use super::{AppProtocol, Requested};

/// A port of the sidecar's program: `--port [SERVICE_PORT:]PORT[/http|/grpc]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalPort {
    /// The Service port that callers connect to.
    pub service_port: u16,
    /// The port on 127.0.0.1 on which the sidecar's application listens.
    pub port: u16,
    /// The protocol that the application speaks on this port.
    pub protocol: AppProtocol,
}

/// A Service that the sidecar's program calls: `--upstream LOCAL_PORT=[NAMESPACE/]NAME[:PORT]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Upstream {
    /// The port on 127.0.0.1 on which the sidecar accepts the application's connections to this
    /// Service.
    pub local_port: u16,
    /// The Service name as given; its namespace defaults to the sidecar's own.
    service: String,
    /// The Service's port; by default its first one.
    pub port: Option<u16>,
}

/// A sidecar's service and flags.
#[derive(Clone, Debug)]
pub struct SidecarSpec {
    /// The service name from the sidecar's token.
    pub name: MemberName,
    /// The ports on which the sidecar's application listens (`--port`).
    pub ports: Vec<LocalPort>,
    /// The Services that the sidecar's application calls (`--upstream`).
    pub upstreams: Vec<Upstream>,
    /// Whether the sidecar serves the virtual IPs of all Services.
    pub is_transparent: bool,
    /// Whether intercepted callers without an identity may reach the application on 127.0.0.1.
    pub exposes_loopback: bool,
    /// In a Kubernetes pod: the file with the token of its service account.
    pub token_file: Option<PathBuf>,
    /// The sidecar's `--zone`; empty if it has none.
    pub zone: String,
}

/// The value of a flag is malformed.
#[derive(Debug, thiserror::Error)]
pub enum FlagError {
    /// The value of `--port` is malformed.
    #[error("expected [SERVICE_PORT:]PORT[/http|/grpc], as in 5432 or 80:9000/http")]
    Port,
    /// The value of `--upstream` is malformed.
    #[error("expected LOCAL_PORT=[NAMESPACE/]NAME[:PORT], as in 8001=api or 5432=shop/db:5432")]
    Upstream,
}

fn port(text: &str) -> Option<u16> {
    text.parse().ok().filter(|port| *port != 0)
}

impl FromStr for LocalPort {
    type Err = FlagError;

    fn from_str(text: &str) -> Result<Self, FlagError> {
        let (ports, protocol) = match text.split_once('/').unwrap_or((text, "tcp")) {
            (ports, "tcp") => (ports, AppProtocol::Tcp),
            (ports, "http") => (ports, AppProtocol::Http),
            (ports, "grpc") => (ports, AppProtocol::Grpc),
            _ => return Err(FlagError::Port),
        };
        let (outer, inner) = ports.split_once(':').unwrap_or((ports, ports));
        let (service_port, port) = port(outer).zip(port(inner)).ok_or(FlagError::Port)?;
        Ok(Self { service_port, port, protocol })
    }
}

impl FromStr for Upstream {
    type Err = FlagError;

    fn from_str(text: &str) -> Result<Self, FlagError> {
        let parse = || {
            let (local_port, target) = text.split_once('=')?;
            let (service, port) = match target.split_once(':') {
                Some((service, number)) => (service, Some(port(number)?)),
                None => (target, None),
            };
            service.parse::<MemberName>().ok()?;
            Some(Self { local_port: local_port.parse().ok()?, service: service.into(), port })
        };
        parse().ok_or(FlagError::Upstream)
    }
}

impl SidecarSpec {
    /// The Service that an upstream names.
    pub fn service_of(&self, upstream: &Upstream) -> MemberName {
        MemberName::parse_in(self.name.namespace(), &upstream.service)
            .unwrap_or_else(|_| unreachable!("the flag's parser has checked the name"))
    }

    /// The Services whose configuration and instances the sidecar requests from the control plane.
    pub fn wanted(&self) -> Requested {
        match self.is_transparent {
            true => Requested::All,
            false => {
                Requested::Named(self.upstreams.iter().map(|it| self.service_of(it)).collect())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_are_parsed() {
        let http = LocalPort { service_port: 80, port: 9000, protocol: AppProtocol::Http };
        assert_eq!("80:9000/http".parse::<LocalPort>().unwrap(), http);
        let tcp = LocalPort { service_port: 5432, port: 5432, protocol: AppProtocol::Tcp };
        assert_eq!("5432".parse::<LocalPort>().unwrap(), tcp);
        for text in ["", "0", "80:", "80/udp", "70000", "1:2:3"] {
            assert!(text.parse::<LocalPort>().is_err(), "{text}");
        }
        let upstreams = ["1=api", "2=default/db:5432"].map(|it| it.parse().unwrap()).to_vec();
        let name = "shop/web".parse().unwrap();
        let spec = SidecarSpec {
            name,
            ports: Vec::new(),
            upstreams,
            is_transparent: false,
            exposes_loopback: false,
            token_file: None,
            zone: String::new(),
        };
        let services = spec.upstreams.iter().map(|it| (spec.service_of(it).to_string(), it.port));
        assert!(services.eq([("shop/api".into(), None), ("db".into(), Some(5432))]));
        for text in ["api", "1=", "1=Api", "1=api:0", "x=api", "1=a/b/c"] {
            assert!(text.parse::<Upstream>().is_err(), "{text}");
        }
    }
}
