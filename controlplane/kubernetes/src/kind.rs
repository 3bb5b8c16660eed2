//! The kinds of objects that the controllers watch, and their API paths.

use documents::resources::model::Id;

/// The API group of the Gateway API.
pub(super) const GATEWAY_GROUP: &str = "gateway.networking.k8s.io";
const OWN_GROUP: &str = "corelane.dev";

/// A kind of Kubernetes object. Statuses are written in the order of the variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Kind {
    GatewayClass,
    Gateway,
    Ingress,
    AccessPolicy,
    AuthPolicy,
    RateLimitPolicy,
    TrafficPolicy,
    BackendTlsPolicy,
    ProxySettings,
    HttpRoute,
    GrpcRoute,
    TcpRoute,
    TlsRoute,
    ReferenceGrant,
    HttpFilter,
    Namespace,
    Service,
    EndpointSlice,
    /// A Secret with a TLS certificate and its key.
    Secret,
    /// An opaque Secret, which may hold API keys or basic auth users.
    OpaqueSecret,
    ConfigMap,
    Pod,
}

/// The names of a kind in the API.
pub(super) struct Resource {
    pub(super) name: &'static str,
    pub(super) plural: &'static str,
    pub(super) group: &'static str,
    /// API versions in order of preference.
    pub(super) versions: &'static [&'static str],
}

impl Kind {
    pub(super) const ROUTES: [Self; 4] =
        [Self::HttpRoute, Self::GrpcRoute, Self::TcpRoute, Self::TlsRoute];

    pub(super) fn resource(self) -> Resource {
        const V1: &[&str] = &["v1"];
        let (name, plural, group, versions): (_, _, _, &[&str]) = match self {
            Self::GatewayClass => ("GatewayClass", "gatewayclasses", GATEWAY_GROUP, V1),
            Self::Gateway => ("Gateway", "gateways", GATEWAY_GROUP, V1),
            Self::Ingress => ("Ingress", "ingresses", "networking.k8s.io", V1),
            Self::HttpRoute => ("HTTPRoute", "httproutes", GATEWAY_GROUP, V1),
            Self::GrpcRoute => ("GRPCRoute", "grpcroutes", GATEWAY_GROUP, &["v1", "v1alpha2"]),
            Self::TcpRoute => ("TCPRoute", "tcproutes", GATEWAY_GROUP, &["v1", "v1alpha2"]),
            Self::TlsRoute => {
                ("TLSRoute", "tlsroutes", GATEWAY_GROUP, &["v1", "v1alpha3", "v1alpha2"])
            }
            Self::ReferenceGrant => {
                ("ReferenceGrant", "referencegrants", GATEWAY_GROUP, &["v1", "v1beta1"])
            }
            Self::BackendTlsPolicy => {
                ("BackendTLSPolicy", "backendtlspolicies", GATEWAY_GROUP, &["v1", "v1alpha3"])
            }
            Self::AccessPolicy => ("AccessPolicy", "accesspolicies", OWN_GROUP, V1),
            Self::AuthPolicy => ("AuthPolicy", "authpolicies", OWN_GROUP, V1),
            Self::RateLimitPolicy => ("RateLimitPolicy", "ratelimitpolicies", OWN_GROUP, V1),
            Self::TrafficPolicy => ("TrafficPolicy", "trafficpolicies", OWN_GROUP, V1),
            Self::ProxySettings => ("ProxySettings", "proxysettings", OWN_GROUP, V1),
            Self::HttpFilter => ("HTTPFilter", "httpfilters", OWN_GROUP, V1),
            Self::EndpointSlice => ("EndpointSlice", "endpointslices", "discovery.k8s.io", V1),
            Self::Namespace => ("Namespace", "namespaces", "", V1),
            Self::Service => ("Service", "services", "", V1),
            Self::Secret | Self::OpaqueSecret => ("Secret", "secrets", "", V1),
            Self::ConfigMap => ("ConfigMap", "configmaps", "", V1),
            Self::Pod => ("Pod", "pods", "", V1),
        };
        Resource { name, plural, group, versions }
    }

    /// The value of `kind` in objects of this kind.
    pub(super) fn name(self) -> &'static str {
        self.resource().name
    }

    /// Whether a controller writes the status of objects of this kind.
    pub(super) fn has_status(self) -> bool {
        self <= Self::TlsRoute
    }
}

impl Resource {
    pub(super) fn api_version(&self, version: &str) -> String {
        if self.group.is_empty() { version.into() } else { format!("{}/{version}", self.group) }
    }

    /// The URL path of the status of an object.
    pub(super) fn status_path(&self, version: &str, id: &Id) -> String {
        let Self { group, plural, .. } = self;
        match id.namespace.as_str() {
            "" => format!("/apis/{group}/{version}/{plural}/{}/status", id.name),
            namespace => {
                format!(
                    "/apis/{group}/{version}/namespaces/{namespace}/{plural}/{}/status",
                    id.name
                )
            }
        }
    }
}
