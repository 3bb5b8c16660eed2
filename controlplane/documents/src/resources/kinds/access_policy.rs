//! The schema of AccessPolicy.

use super::policy_target::TARGET;
use crate::resources::formats::{ANY, IDENTITY, NETWORK, ROUTED_PATH, WORKLOAD};
use crate::resources::schema::{FieldType, Kind, one_of, optional, required, with_default};

static METHOD: FieldType =
    one_of(&["GET", "HEAD", "POST", "PUT", "DELETE", "OPTIONS", "TRACE", "PATCH"]);

const ACTION: FieldType = one_of(&["Allow", "Deny"]);

static RULE: FieldType = FieldType::Object(&[
    with_default("action", "Allow", ACTION, "What to do with matching requests."),
    optional(
        "addresses",
        FieldType::List { of: &FieldType::Text(&NETWORK), least: 1 },
        "Client addresses or networks. Behind other proxies this needs --trusted-proxy.",
    ),
    optional(
        "identities",
        FieldType::List { of: &FieldType::Text(&IDENTITY), least: 1 },
        "Names in the client's certificate: DNS names, URIs or addresses of mail. * stands for any \
         text. Needs spec.tls.frontend of the Gateway, or --tls-client-ca.",
    ),
    optional(
        "workloads",
        FieldType::List { of: &FieldType::Text(&WORKLOAD), least: 1 },
        "Calling services of this cluster, as NAME in the policy's namespace or as NAMESPACE/NAME. Each part \
         can be *. They add to identities, and match only in sidecars.",
    ).since(1),
    optional(
        "consumers",
        FieldType::List { of: &FieldType::Text(&ANY), least: 1 },
        "Consumers that an AuthPolicy has authenticated: subjects, names of API keys, or users. * stands for \
         any authenticated request.",
    ).since(4),
    optional(
        "claims",
        FieldType::Anything,
        "Map of claims to a value or a list of values. The request's token must have one of the values for each \
         claim.",
    ).since(4),
    optional("methods", FieldType::List { of: &METHOD, least: 1 }, "Methods such as GET."),
    optional(
        "paths",
        FieldType::List { of: &FieldType::Text(&ROUTED_PATH), least: 1 },
        "Paths. Each also matches all paths below it.",
    ),
]);

pub(super) static KIND: Kind = Kind {
    name: "AccessPolicy",
    since: 0,
    api: "corelane.dev/v1",
    older: &[],
    description: "Allows or refuses requests to HTTPRoutes, GRPCRoutes and the sidecars of Services. A refused request gets 403. A rule matches a \
        request if all fields of the rule match. The first matching rule decides. If a route has several \
        policies, all of them must allow the request.",
    fields: &[required(
        "spec",
        FieldType::Object(&[
            optional(
                "targetRefs",
                FieldType::List { of: &TARGET, least: 1 },
                "Routes, Gateways and Services that use the policy; by default all HTTPRoutes, GRPCRoutes and sidecars of \
                 its namespace.",
            ),
            optional(
                "rules",
                FieldType::List { of: &RULE, least: 0 },
                "Rules, of which the first matching one decides.",
            ),
            optional(
                "addressSource",
                one_of(&["Client", "Peer"]),
                "The address that addresses are compared with; by default Client, which a trusted \
                 proxy can forward. Peer is that of the connection, or of its PROXY header.",
            ).since(5),
            with_default(
                "defaultAction",
                "Deny",
                ACTION,
                "What to do with requests that match no rule.",
            ),
            with_default(
                "dryRun",
                "false",
                FieldType::Bool,
                "Refuses nothing, and counts the requests that it would refuse in \
                 corelane_http_dry_run_denials_total.",
            ),
            with_default(
                "clientPathOnly",
                "false",
                FieldType::Bool,
                "Judges only the path that the client sent, and not the result of a rewrite.",
            ).since(5),
            with_default(
                "beforeAuthentication",
                "false",
                FieldType::Bool,
                "Refuses requests before their credentials are checked. The rules cannot have consumers or claims.",
            ).since(5),
        ]),
        "The specification.",
    )],
    example: "\
apiVersion: corelane.dev/v1
kind: AccessPolicy
metadata: {name: shop}
spec:
  targetRefs: [{kind: HTTPRoute, name: shop}]
  rules:
  - {action: Allow, paths: [/admin], addresses: [10.0.0.0/8]}
  - {action: Deny, paths: [/admin]}
  - {action: Allow, methods: [GET, HEAD, POST]}
",
};
