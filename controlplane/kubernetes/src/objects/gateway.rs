//! Reads GatewayClass and Gateway objects. Unlike in configuration files, each listener of a
//! Gateway is validated independently.

use serde::Deserialize;
use serde_json::Value;

use super::{Labels, Reference, text};

pub(crate) struct GatewayClass {
    pub(crate) controller: String,
    pub(crate) has_parameters: bool,
}

impl GatewayClass {
    pub(super) fn read(spec: &Value) -> Self {
        let controller = text(&spec["controllerName"]).into();
        Self { controller, has_parameters: !spec["parametersRef"].is_null() }
    }
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Gateway {
    pub(crate) gateway_class_name: String,
    pub(crate) listeners: Vec<Listener>,
    pub(crate) addresses: Vec<Address>,
    tls: GatewayTls,
    #[serde(skip)]
    pub(crate) has_parameters: bool,
    /// Why the whole Gateway is invalid.
    #[serde(skip)]
    pub(crate) error: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Address {
    pub(crate) value: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Listener {
    pub(crate) name: String,
    pub(crate) port: u16,
    pub(crate) protocol: String,
    pub(crate) hostname: Option<String>,
    pub(crate) tls: ListenerTls,
    pub(crate) allowed_routes: AllowedRoutes,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ListenerTls {
    pub(crate) mode: String,
    pub(crate) certificate_refs: Vec<Reference>,
    frontend_validation: Option<ClientValidation>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct AllowedRoutes {
    pub(crate) namespaces: NamespaceScope,
    pub(crate) kinds: Vec<Reference>,
}

/// The namespaces whose routes may attach to a listener.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct NamespaceScope {
    pub(crate) from: String,
    pub(crate) selector: Option<LabelSelector>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct LabelSelector {
    match_labels: Labels,
    match_expressions: Vec<Requirement>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Requirement {
    key: String,
    operator: String,
    values: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct GatewayTls {
    frontend: FrontendTls,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct FrontendTls {
    default: PortTls,
    per_port: Vec<PortOverride>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PortOverride {
    port: u16,
    tls: PortTls,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PortTls {
    validation: Option<ClientValidation>,
}

/// A Gateway's settings for validating client certificates: the CA references and the mode.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ClientValidation {
    pub(crate) ca_certificate_refs: Vec<Reference>,
    pub(crate) mode: String,
}

impl Gateway {
    pub(super) fn read(spec: &Value) -> Self {
        let mut gateway = Self::deserialize(spec).unwrap_or_else(|error| Self {
            gateway_class_name: text(&spec["gatewayClassName"]).into(),
            error: Some(format!("spec: {error}")),
            ..Self::default()
        });
        gateway.has_parameters = !spec["infrastructure"]["parametersRef"].is_null();
        if !spec["tls"]["backend"]["clientCertificateRef"].is_null() {
            gateway.error = Some("spec.tls.backend is not supported; use --upstream-cert".into());
        }
        gateway
    }

    /// How the clients of a listener are verified, if they need a certificate.
    pub(crate) fn client_validation<'a>(
        &'a self,
        listener: &'a Listener,
    ) -> Option<&'a ClientValidation> {
        let FrontendTls { default, per_port } = &self.tls.frontend;
        let of_port =
            per_port.iter().find(|it| it.port == listener.port).map_or(default, |it| &it.tls);
        let shared = of_port.validation.as_ref().filter(|_| listener.protocol == "HTTPS");
        listener.tls.frontend_validation.as_ref().or(shared)
    }
}

impl LabelSelector {
    pub(crate) fn matches(&self, labels: &Labels) -> bool {
        let is_met = |Requirement { key, operator, values }: &Requirement| {
            let is_listed = labels.get(key).is_some_and(|value| values.contains(value));
            match operator.as_str() {
                "In" => is_listed,
                "NotIn" => !is_listed,
                "Exists" => labels.contains_key(key),
                "DoesNotExist" => !labels.contains_key(key),
                _ => false,
            }
        };
        self.match_labels.iter().all(|(key, value)| labels.get(key) == Some(value))
            && self.match_expressions.iter().all(is_met)
    }
}
