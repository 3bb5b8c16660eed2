//! The schemas of ServiceExport and RemoteCluster, which share services between clusters.

use super::forms;
use crate::light_member::TokenParts;
use crate::resources::formats::NAME;
use crate::resources::schema::{FieldType, Format, Kind, optional, required};

pub(super) static EXPORT: Kind = Kind {
    name: "ServiceExport",
    since: 1,
    api: "multicluster.x-k8s.io/v1alpha1",
    older: &["multicluster.x-k8s.io/v1beta1"],
    description: "Lets the sidecars of RemoteClusters call the Service with the same name and namespace, \
        through the mesh gateways of this cluster.",
    fields: &[optional("spec", FieldType::Object(&[]), "Empty.")],
    example: "\
apiVersion: multicluster.x-k8s.io/v1alpha1
kind: ServiceExport
metadata: {name: shop}
",
};

static CERTIFICATES: Format = Format {
    expect: "certificates in PEM",
    accepts: |text| text.contains("-----BEGIN CERTIFICATE-----"),
};

static PEER: Format = Format {
    expect: "a host and a port, as in node1.example:7900",
    accepts: |text| {
        text.rsplit_once(':')
            .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
    },
};

static GATEWAY: Format = Format {
    expect: "an IP address and a port, as in 192.0.2.1:15443",
    accepts: |text| text.parse::<std::net::SocketAddr>().is_ok(),
};

static TOKEN: Format = Format {
    expect: "the token as `corelane cluster export` prints it",
    accepts: |text| TokenParts::decode(text).is_some(),
};

pub(super) static REMOTE: Kind = Kind {
    name: "RemoteCluster",
    since: 1,
    api: "corelane.dev/v1",
    older: &[],
    description: "Another cluster, as `corelane cluster export` prints it there. Its sidecars can call \
        the exported Services of this cluster, and a TrafficPolicy can fail over to it.",
    fields: &[required(
        "spec",
        FieldType::Object(&[
            required(
                "trustDomain",
                FieldType::Text(&NAME),
                "SPIFFE trust domain of the other cluster. Its CAs count for no other domain.",
            ),
            optional(
                "certificateAuthorities",
                FieldType::Text(&CERTIFICATES),
                "Its CA certificates, until the first response of its nodes replaces them.",
            ),
            required(
                "addresses",
                FieldType::List { of: &FieldType::Text(&PEER), least: 1 },
                "Peer ports of its nodes. The leader asks them for CAs, mesh gateways and exports.",
            ),
            optional(
                "token",
                FieldType::Text(&TOKEN),
                "Identifies the other cluster, and allows that request and the rights of `--share`. Without it nothing is asked.",
            ).with_newer(&[forms::SHARING_TOKEN]),
            optional(
                "gateways",
                FieldType::List { of: &FieldType::Text(&GATEWAY), least: 1 },
                "Addresses of its mesh gateways, for example behind NAT; by default those that it reports.",
            ),
        ]),
        "The specification.",
    )],
    example: "\
apiVersion: corelane.dev/v1
kind: RemoteCluster
metadata: {name: east}
spec:
  trustDomain: east.example.org
  addresses: ['192.0.2.1:7900']
",
};
