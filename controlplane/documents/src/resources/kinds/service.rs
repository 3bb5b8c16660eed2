//! The schemas of Service and EndpointSlice.

use crate::resources::formats::{ADDRESS, PORT_NAME};
use crate::resources::schema::{
    FieldType, Kind, PORT, one_of, optional, required, unsupported, unsupported_except, unused,
    value_since, with_default,
};

const TCP: FieldType = FieldType::OneOf { supported: &["TCP"], unsupported: &["UDP", "SCTP"] };

const HTTP: FieldType = FieldType::OneOf {
    supported: &["http", "https", "HTTP", "HTTPS", "kubernetes.io/h2c", "grpc", "tcp"],
    unsupported: &["kubernetes.io/ws", "kubernetes.io/wss"],
};

static SERVICE_PORT: FieldType = FieldType::Object(&[
    optional(
        "name",
        FieldType::Text(&PORT_NAME),
        "Name of the port. Required if there are several ports. The EndpointSlices use the same \
         name.",
    ),
    required("port", PORT, "Number of the port. Routes use it."),
    optional(
        "targetPort",
        FieldType::PortOrName,
        "Port of the endpoints. A number must be equal to the port in the EndpointSlices.",
    ),
    with_default("protocol", "TCP", TCP, "Transport protocol."),
    with_default(
        "appProtocol",
        "http",
        HTTP,
        "Protocol of the endpoints. With https, the certificate must be valid for the address of \
         the endpoint, or for the hostname of a BackendTLSPolicy. kubernetes.io/h2c and grpc select \
         HTTP/2, which a BackendTLSPolicy puts inside TLS. Sidecars forward a port as TCP unless this \
         field or its instances declare HTTP or gRPC.",
    ).with_newer(&[value_since("tcp", 1)]),
    unsupported_except("nodePort", &["0"], "open the port with a Gateway"),
]);

pub(super) static KIND: Kind = Kind {
    name: "Service",
    since: 0,
    api: "v1",
    older: &[],
    description: "A name and ports for a group of backend endpoints. EndpointSlices with the \
        label kubernetes.io/service-name list the endpoints. The annotation corelane.dev/balance \
        selects the load balancing: least-request (the default), round-robin, peak-ewma (the \
        endpoint with the lowest expected latency) or consistent-hash (the same client gets the \
        same endpoint; hashKey in a TrafficPolicy selects another key).",
    fields: &[required(
        "spec",
        FieldType::Object(&[
            required(
                "ports",
                FieldType::List { of: &SERVICE_PORT, least: 1 },
                "Ports of the \
                Service.",
            ),
            with_default(
                "type",
                "ClusterIP",
                FieldType::OneOf {
                    supported: &["ClusterIP"],
                    unsupported: &["NodePort", "LoadBalancer", "ExternalName"],
                },
                "Type of the Service.",
            ),
            optional(
                "selector",
                FieldType::Texts,
                "Accepted without an effect. Corelane does not look for pods; the Service needs \
                 an EndpointSlice.",
            ),
            unused("clusterIP"),
            unused("clusterIPs"),
            unused("ipFamilies"),
            unused("ipFamilyPolicy"),
            unused("allocateLoadBalancerNodePorts"),
            unsupported("externalName", "list the name in an EndpointSlice with addressType: FQDN"),
            unsupported_except("sessionAffinity", &["None"], "remove it"),
            unsupported("sessionAffinityConfig", "remove it"),
            unsupported("externalIPs", "open the port with a Gateway"),
            unsupported("loadBalancerIP", "open the port with a Gateway"),
            unsupported("loadBalancerClass", "open the port with a Gateway"),
            unsupported("loadBalancerSourceRanges", "remove it"),
            unsupported_except("healthCheckNodePort", &["0"], "remove it"),
            unsupported_except("externalTrafficPolicy", &["Cluster"], "remove it"),
            unsupported_except("internalTrafficPolicy", &["Cluster"], "remove it"),
            unsupported("trafficDistribution", "remove it"),
            unsupported_except(
                "publishNotReadyAddresses",
                &["false"],
                "set conditions.ready of the endpoints",
            ),
        ]),
        "The specification.",
    )],
    example: "\
apiVersion: v1
kind: Service
metadata:
  name: shop
  annotations: {corelane.dev/balance: round-robin}
spec:
  ports:
  - {port: 80}
",
};

static ENDPOINT: FieldType = FieldType::Object(&[
    required(
        "addresses",
        FieldType::List { of: &FieldType::Text(&ADDRESS), least: 1 },
        "One address or host name.",
    ),
    optional(
        "conditions",
        FieldType::Object(&[
            with_default("ready", "true", FieldType::Bool, "Whether the endpoint gets requests."),
            optional("serving", FieldType::Bool, "Accepted without an effect."),
            optional("terminating", FieldType::Bool, "Accepted without an effect."),
        ]),
        "State of the endpoint.",
    ),
    unused("hostname"),
    unused("targetRef"),
    unused("nodeName"),
    unused("zone"),
    unused("hints"),
    unused("deprecatedTopology"),
]);

static SLICE_PORT: FieldType = FieldType::Object(&[
    optional(
        "name",
        FieldType::Text(&PORT_NAME),
        "Name of the port in the Service, or none if \
        that port has no name.",
    ),
    optional(
        "port",
        PORT,
        "Port on which the endpoints listen. Only names of SRV records do not need it.",
    ),
    with_default("protocol", "TCP", TCP, "Transport protocol."),
    with_default(
        "appProtocol",
        "http",
        HTTP,
        "Accepted without an effect. The Service sets the \
        protocol.",
    ),
]);

pub(super) static SLICE: Kind = Kind {
    name: "EndpointSlice",
    since: 0,
    api: "discovery.k8s.io/v1",
    older: &[],
    description: "Addresses and ports of a Service. The label kubernetes.io/service-name names \
        the Service. An endpoint cannot be an HTTP listener of the node itself.",
    fields: &[
        required(
            "addressType",
            one_of(&["IPv4", "IPv6", "FQDN"]),
            "Address family of all endpoints, or FQDN for host names. Corelane resolves a name with \
             DNS and uses all its addresses; IPv6 addresses only get requests while no IPv4 address \
             works. Names such as _http._tcp.shop.internal use SRV records. After a failed lookup \
             the last addresses stay in use. A name without addresses returns 503 (unresolved).",
        ),
        required(
            "endpoints",
            FieldType::List { of: &ENDPOINT, least: 0 },
            "Endpoints of the \
            Service.",
        ),
        required(
            "ports",
            FieldType::List { of: &SLICE_PORT, least: 0 },
            "Ports of all endpoints. Required if there are endpoints.",
        ),
    ],
    example: "\
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata:
  name: shop-1
  labels: {kubernetes.io/service-name: shop}
addressType: IPv4
endpoints:
- addresses: [10.0.0.7]
- addresses: [10.0.0.8]
ports:
- {port: 9000}
",
};
