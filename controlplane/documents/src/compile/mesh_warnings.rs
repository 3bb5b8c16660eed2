//! Warnings about mesh routes and policies that are valid, but do not apply where users expect it.

use std::collections::HashMap;

use crate::resources::model::{BackendRef, Id, LOCAL_WORKLOAD, Model};
use crate::resources::{Diagnostic, DocumentIndex};

/// A route or policy that has no effect on another document.
#[derive(Clone, Debug)]
pub(crate) struct Ineffective {
    /// The kinds and names of the ineffective document and of the document that it fails to affect.
    pub(super) documents: [(&'static str, Id); 2],
    pub(super) text: String,
}

impl Ineffective {
    /// The warning about the ineffective route or policy, with the source location of one of the
    /// two documents involved. `None` if the document index `known` has neither.
    pub(super) fn warning(&self, known: &DocumentIndex) -> Option<Diagnostic> {
        let location = self.documents.iter().find_map(|(kind, id)| known.place(kind, id))?;
        Some(Diagnostic::new(location, self.text.clone()))
    }
}

pub(super) fn ineffective(model: &Model) -> Vec<Ineffective> {
    let mut found = on_tcp_ports(model);
    found.extend(denied_workloads(model));
    found.extend(super::auth_warnings::anonymous_limits(model));
    found
}

/// Finds routes, rate limits and faults that target a Service that declares no HTTP port.
fn on_tcp_ports(model: &Model) -> Vec<Ineffective> {
    let routes = model.routes.iter().map(|it| (it.kind.name(), &it.id, &it.services));
    let limits = model.policies.iter().map(|it| ("RateLimitPolicy", &it.id, &it.services));
    let mut targets = Vec::new();
    for (kind, id, references) in routes.chain(limits) {
        targets.extend(references.iter().map(|it| (kind, id, it.id(), Some(it))));
    }
    for policy in model.traffic.iter().filter(|policy| policy.fault.is_some()) {
        let services = policy.targets.iter().map(|(_, name)| Id {
            namespace: policy.id.namespace.clone(),
            name: name.value.clone(),
        });
        // A Gateway speaks HTTP to its backends, and injects faults, without an appProtocol.
        let services = services.filter(|service| !is_gateway_backend(model, service));
        targets.extend(services.map(|service| ("TrafficPolicy", &policy.id, service, None)));
    }
    if targets.is_empty() {
        return Vec::new();
    }
    let services: HashMap<_, _> = model.services.iter().map(|it| (&it.id, it)).collect();
    let mut found = Vec::new();
    for (kind, id, service, reference) in targets {
        let ports = services.get(&service).into_iter().flat_map(|it| &it.ports);
        let mut ports =
            ports.filter(|port| reference.is_none_or(|it| it.selects(port.port, &port.name)));
        if !ports.any(|port| port.is_http == Some(true)) {
            let field = if reference.is_none() { "faultInjection of " } else { "" };
            let text = format!(
                "{field}{kind} {id} has no effect on TCP ports, and targets no port of Service {service} \
                 with appProtocol http or grpc"
            );
            found.push(Ineffective { documents: [(kind, id.clone()), ("Service", service)], text });
        }
    }
    found
}

fn is_gateway_backend(model: &Model, service: &Id) -> bool {
    model.routes.iter().filter(|route| !route.is_mesh_only()).any(|route| {
        let is_service = |backend: &BackendRef| {
            let namespace = backend.namespace.as_ref().map_or(&route.id.namespace, |it| &it.value);
            *namespace == service.namespace && backend.name.value == service.name
        };
        route.rules.iter().flat_map(|rule| &rule.backends).any(is_service)
    })
}

/// Finds namespace-wide policies that deny `workloads`, each paired with a Gateway route in that
/// namespace.
fn denied_workloads(model: &Model) -> impl Iterator<Item = Ineffective> {
    model.access.iter().filter(|policy| policy.targets.is_none()).filter_map(move |policy| {
        let denying = policy.access.rules.iter().filter(|rule| !rule.allows);
        denying.flat_map(|rule| &rule.identities).find(|it| it.starts_with(LOCAL_WORKLOAD))?;
        let mut routes = model.routes.iter().filter(|route| !route.is_mesh_only());
        let route = routes.find(|route| route.id.namespace == policy.id.namespace)?;
        let (kind, id) = (route.kind.name(), route.id.clone());
        let text = format!(
            "AccessPolicy {} denies workloads in sidecars only, not on Gateway routes such as {kind} {id}",
            policy.id
        );
        Some(Ineffective { documents: [("AccessPolicy", policy.id.clone()), (kind, id)], text })
    })
}

#[cfg(test)]
mod tests {
    use crate::Compiler;
    use crate::configuration::ConfigState;
    use crate::configuration::plan::plan_apply;
    use crate::resources::SourceText;

    const ROUTE: &str = "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {name: api}\n\
                         spec: {rules: [{backendRefs: [{name: api, port: 80}]}]}\n";

    fn policy(kind: &str, spec: &str) -> String {
        format!(
            "apiVersion: corelane.dev/v1\nkind: {kind}\nmetadata: {{name: api}}\nspec: {{{spec}}}\n"
        )
    }

    /// Plans an `apply` of `documents` together with a Service whose only port is `port` (YAML
    /// fields). Returns the warnings, or the error.
    fn apply(port: &str, documents: &[&str]) -> Result<String, String> {
        let text = format!(
            "apiVersion: v1\nkind: Service\nmetadata: {{name: api}}\nspec: {{ports: [{{{port}}}]}}\n---\n{}",
            documents.join("---\n")
        );
        let sources = [SourceText { name: "a.yaml".into(), text }];
        plan_apply(&Compiler::default(), &ConfigState::default(), &sources)
            .map(|plan| plan.warnings.iter().map(ToString::to_string).collect())
            .map_err(|error| format!("{error:?}"))
    }

    #[test]
    fn an_auth_policy_that_cannot_be_enforced_is_rejected() {
        let auth = policy(
            "AuthPolicy",
            "targetRefs: [{kind: Service, name: api}], forward: {url: 'http://auth/'}",
        );
        let slice = "apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\naddressType: IPv4\n\
             metadata: {name: api, labels: {kubernetes.io/service-name: api}}\n\
             ports: [{port: 80}]\nendpoints: [{addresses: [192.0.2.1]}]\n";
        assert!(apply("port: 80", &[&auth, slice]).unwrap_err().contains("only sidecars enforce"));
        assert!(apply("port: 80", &[&auth]).is_ok());

        let gateway = "apiVersion: gateway.networking.k8s.io/v1\nkind: Gateway\nmetadata: {name: api}\n\
             spec: {gatewayClassName: corelane, listeners: [{name: web, port: 80, protocol: HTTP}, \
             {name: db, port: 81, protocol: TCP}]}\n";
        let tcp = ROUTE
            .replace("HTTPRoute", "TCPRoute")
            .replace("{rules", "{parentRefs: [{name: api}], rules");
        let on_gateway = |target: &str| {
            apply("port: 80", &[gateway, &tcp, &auth.replace("kind: Service", target)])
        };
        assert!(on_gateway("kind: Gateway").unwrap_err().contains("cannot protect TCPRoute"));
        assert!(on_gateway("kind: Gateway, sectionName: web").is_ok());
    }

    #[test]
    fn a_limit_by_consumer_without_authentication_gets_a_warning() {
        let target = "targetRefs: [{kind: HTTPRoute, name: api}]";
        let limits = format!("{target}, limits: [{{name: a, rate: 1, key: [client.consumer]}}]");
        let limit = policy("RateLimitPolicy", &limits);
        let auth = policy("AuthPolicy", &format!("{target}, forward: {{url: 'http://auth/'}}"));
        let warns =
            |documents: &[&str]| apply("port: 80", documents).unwrap().contains("anonymous");
        assert!(warns(&[ROUTE, &limit]) && !warns(&[ROUTE, &limit, &auth]));
    }

    #[test]
    fn http_features_on_tcp_ports_get_a_warning() {
        let target = "targetRefs: [{kind: Service, name: api}]";
        let route =
            ROUTE.replace("{rules", "{parentRefs: [{group: '', kind: Service, name: api}], rules");
        let limit = policy("RateLimitPolicy", &format!("{target}, limits: [{{name: a, rate: 1}}]"));
        let fault = format!("{target}, faultInjection: {{abort: {{httpStatus: 503}}}}");
        let fault = policy("TrafficPolicy", &fault);
        for document in [route.as_str(), &limit, &fault] {
            assert!(apply("port: 80", &[document]).unwrap().contains("TCP ports"), "{document}");
            assert!(
                !apply("port: 80, appProtocol: http", &[document]).unwrap().contains("TCP ports")
            );
        }
        assert!(!apply("port: 80", &[&fault, ROUTE]).unwrap().contains("TCP ports"));
    }

    #[test]
    fn denying_workloads_on_gateway_routes_is_never_silent() {
        let deny = |targets: &str| {
            let spec = format!("{targets} rules: [{{action: Deny, workloads: [web]}}]");
            apply("port: 80", &[ROUTE, &policy("AccessPolicy", &spec)])
        };
        assert!(deny("targetRefs: [{name: api}],").unwrap_err().contains("only sidecars can deny"));
        assert!(deny("").unwrap().contains("in sidecars only"));
        assert!(!deny("targetRefs: [{kind: Service, name: api}],").unwrap().contains("sidecars"));
    }
}
