//! The address family that the mesh uses: the primary one of the cluster.

use std::net::IpAddr;

use documents::resources::model::Id;

use crate::kind::Kind;
use crate::objects::{Content, Service};
use crate::store::Store;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Family {
    #[default]
    V4,
    V6,
}

impl Family {
    /// Reads the family from the API server's own Service, which always has the primary one.
    pub(super) fn of(store: &Store) -> Self {
        let id = Id { namespace: "default".into(), name: "kubernetes".into() };
        match store.get(Kind::Service, &id).map(|object| &object.content) {
            Some(Content::Service(it)) if it.cluster_ips.first().is_some_and(IpAddr::is_ipv6) => {
                Self::V6
            }
            _ => Self::V4,
        }
    }

    pub(super) fn has(self, ip: IpAddr) -> bool {
        ip.is_ipv6() == (self == Self::V6)
    }

    pub(super) fn cluster_ip(self, service: &Service) -> Option<IpAddr> {
        service.cluster_ips.iter().copied().find(|ip| self.has(*ip))
    }

    /// The name in Kubernetes, as in `addressType`.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::V4 => "IPv4",
            Self::V6 => "IPv6",
        }
    }

    /// The host with which a socket listens on all addresses.
    pub(super) fn any_host(self) -> &'static str {
        match self {
            Self::V4 => "0.0.0.0",
            Self::V6 => "[::]",
        }
    }
}
