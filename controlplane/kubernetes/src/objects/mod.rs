//! Reduces each object of the API server to what the controllers need, and validates it by itself.
//!
//! Routes and policies pass through the schema and the readers of configuration files. An invalid
//! object is kept with its error, which becomes a condition.

mod gateway;
mod ingress;
mod pod;
mod policy;
mod route;
mod service;

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use controlplane::mesh::ViewDocument;
use credentials::Credentials;
use documents::resources::model::{Id, Model, ReferenceGrant};
use documents::resources::{Documents, Key, ReadOnce};
use kube::api::DynamicObject;
use routing::config::ProxySettings;
use routing::config::filters::Filter;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub(super) use gateway::{Gateway, GatewayClass, Listener, NamespaceScope};
pub(super) use ingress::{
    BackendTransport, ClientAuth, HttpsRedirect, Ingress, IngressPath, IngressTls, SecretCa,
    Verification,
};
pub(super) use pod::{Pod, has_sidecar};
pub(super) use policy::{Policy, PolicyRules, Scope, Target};
pub(super) use route::{Route, RouteRules};
pub(super) use service::{Endpoint, EndpointSlice, Service, TargetPort, infer_protocols};

use super::kind::Kind;
use super::status::Observed;

/// Maximum number of errors in one condition's message.
const MAX_ERRORS: usize = 5;

pub(super) type Labels = BTreeMap<String, String>;

/// One object of the API server.
pub(super) struct Object {
    pub(super) kind: Kind,
    /// Namespace and name. The namespace is empty for cluster-scoped kinds.
    pub(super) id: Id,
    pub(super) generation: i64,
    /// `creationTimestamp` in microseconds since 1970.
    pub(super) created_us: i64,
    /// Hash of everything that `content` depends on.
    pub(super) checksum: u64,
    pub(super) content: Content,
    /// The object as a valid configuration document, for sidecars and `corelane get`.
    pub(super) document: Option<Arc<ViewDocument>>,
    /// The object's status as read from the API server, which the object store passes on to the
    /// status writer.
    pub(super) observed: Option<Box<Observed>>,
}

/// The part of an object that depends on its kind.
pub(super) enum Content {
    GatewayClass(GatewayClass),
    Gateway(Box<Gateway>),
    Route(Route),
    Ingress(Box<Ingress>),
    Policy(Box<Policy>),
    ProxySettings(Box<ProxySettings>),
    Grant(ReferenceGrant),
    Filter(Box<Filter>),
    Namespace {
        labels: Labels,
        uid: String,
    },
    Service(Box<Service>),
    EndpointSlice(EndpointSlice),
    /// `tls.crt`, `tls.key` and `ca.crt` of a Secret.
    KeyPair {
        certificate: Vec<u8>,
        key: Vec<u8>,
        ca: Option<SecretCa>,
    },
    /// The hashes of the values of an opaque Secret, its `tls.crt` and `tls.key` if it has both,
    /// and its `ca.crt`.
    Credentials(Arc<Credentials>, Option<[Vec<u8>; 2]>, Option<SecretCa>),
    /// `ca.crt` of a ConfigMap.
    Authorities(String),
    Pod(Box<Pod>),
    /// An invalid object, with the error message.
    Invalid(String),
}

/// A reference to another Kubernetes object. The caller applies the defaults of omitted fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Reference {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) group: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) kind: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) namespace: Option<String>,
    pub(super) name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) section_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) port: Option<u16>,
}

impl Reference {
    /// Whether the target is of this kind. A missing group or kind counts as a match.
    pub(super) fn is(&self, kind: Kind) -> bool {
        let resource = kind.resource();
        let is_group =
            |group: &str| group == resource.group || group == "core" && resource.group.is_empty();
        self.group.as_deref().is_none_or(is_group)
            && self.kind.as_deref().is_none_or(|name| name == resource.name)
    }

    /// Returns the ID of the referenced object, using `namespace` if the reference names none.
    pub(super) fn id(&self, namespace: &str) -> Id {
        let namespace = self.namespace.as_deref().unwrap_or(namespace).into();
        Id { namespace, name: self.name.clone() }
    }
}

pub(super) fn id_of(raw: &DynamicObject) -> Id {
    let text = |field: &Option<String>| field.clone().unwrap_or_default();
    Id { namespace: text(&raw.metadata.namespace), name: text(&raw.metadata.name) }
}

impl Object {
    /// Reads an object that was listed in this API version.
    pub(super) fn read(kind: Kind, version: &'static str, raw: DynamicObject) -> Self {
        let id = id_of(&raw);
        let DynamicObject { metadata, mut data, .. } = raw;
        let generation = metadata.generation.unwrap_or_default();
        let created_us = metadata.creation_timestamp.map_or(0, |time| time.0.as_microsecond());
        let observed = kind.has_status().then(|| Observed {
            version,
            generation,
            resource_version: metadata.resource_version.unwrap_or_default(),
            status: data["status"].take().to_string().into(),
        });
        if kind == Kind::Pod {
            // A pod that has ended keeps its address in the status, although another one may have it.
            let has_ended = matches!(text(&data["status"]["phase"]), "Succeeded" | "Failed");
            data["status"] = json!({"podIP": (!has_ended).then(|| &data["status"]["podIP"])});
        }
        let labels = metadata.labels.unwrap_or_default();
        let mut annotations = metadata.annotations.unwrap_or_default();
        annotations.retain(|key, _| kind == Kind::Ingress || key == service::BALANCE);
        let mut hasher = DefaultHasher::new();
        (&metadata.uid, generation, &labels, &annotations, &data).hash(&mut hasher);
        let mut reader = DocumentReader { kind, id: &id, created_us, document: None };
        let content = match kind {
            Kind::GatewayClass => Content::GatewayClass(GatewayClass::read(&data["spec"])),
            Kind::Gateway => Content::Gateway(Box::new(Gateway::read(&data["spec"]))),
            Kind::HttpRoute | Kind::GrpcRoute | Kind::TcpRoute | Kind::TlsRoute => {
                Content::Route(Route::read(data["spec"].take(), &mut reader))
            }
            Kind::AccessPolicy
            | Kind::AuthPolicy
            | Kind::RateLimitPolicy
            | Kind::TrafficPolicy
            | Kind::BackendTlsPolicy => {
                Content::Policy(Box::new(Policy::read(&data["spec"], &mut reader)))
            }
            Kind::Ingress => {
                let uid = metadata.uid.unwrap_or_default();
                Content::Ingress(Box::new(Ingress::read(&id, uid, &annotations, &data["spec"])))
            }
            Kind::ProxySettings => read_settings(&data["spec"]),
            Kind::ReferenceGrant => Content::Grant(read_grant(id.clone(), &data["spec"])),
            Kind::Namespace => Content::Namespace { labels, uid: metadata.uid.unwrap_or_default() },
            Kind::Service => {
                Service::read(&data, annotations.remove(service::BALANCE), &mut reader)
            }
            Kind::EndpointSlice => Content::EndpointSlice(EndpointSlice::read(&id, &labels, &data)),
            Kind::HttpFilter => read_filter(&data["spec"], &mut reader),
            Kind::Secret => {
                let field =
                    |name: &str| STANDARD.decode(text(&data["data"][name])).unwrap_or_default();
                Content::KeyPair {
                    certificate: field("tls.crt"),
                    key: field("tls.key"),
                    ca: SecretCa::read(&data["data"]),
                }
            }
            Kind::OpaqueSecret => read_credentials(&data["data"]),
            Kind::ConfigMap => match data["data"]["ca.crt"].as_str() {
                Some(pem) => Content::Authorities(pem.into()),
                None => Content::Invalid(String::new()),
            },
            Kind::Pod => Content::Pod(Box::new(Pod::read(labels, &data))),
        };
        let (document, observed) = (reader.document, observed.map(Box::new));
        Self {
            kind,
            id,
            generation,
            created_us,
            checksum: hasher.finish(),
            content,
            document,
            observed,
        }
    }
}

/// Validates an object with the schema of configuration files.
struct DocumentReader<'a> {
    kind: Kind,
    id: &'a Id,
    created_us: i64,
    /// The last object that passed validation, as a configuration document.
    document: Option<Arc<ViewDocument>>,
}

/// The errors of a document, as one line.
struct Invalid(String);

impl DocumentReader<'_> {
    fn read(&mut self, spec: &Value) -> Result<Model, Invalid> {
        self.read_annotated(spec, None)
    }

    fn read_annotated(
        &mut self,
        spec: &Value,
        annotations: Option<Value>,
    ) -> Result<Model, Invalid> {
        let (resource, Id { namespace, name }) = (self.kind.resource(), self.id.clone());
        let mut metadata = json!({"name": name, "namespace": namespace});
        if let Some(annotations) = annotations {
            metadata["annotations"] = annotations;
        }
        let api_version = resource.api_version("v1");
        let document = json!({"apiVersion": api_version, "kind": resource.name, "metadata": metadata, "spec": spec});
        let key = Key { kind: resource.name.into(), namespace, name };
        let text: Arc<str> = document.to_string().into();
        let mut documents = Documents::default();
        documents.read_stored(&key, &text, &ReadOnce::default());
        if !documents.errors.is_empty() {
            let errors: Vec<_> =
                documents.errors.iter().take(MAX_ERRORS).map(|it| &*it.text).collect();
            return Err(Invalid(errors.join("; ")));
        }
        let created = self.created_us.unsigned_abs();
        self.document = Some(Arc::new(ViewDocument { created, key, text }));
        Ok(documents.model)
    }
}

/// Reads a ProxySettings object of any name. The controller selects which one applies, whereas
/// configuration files allow only `default/default`.
fn read_settings(spec: &Value) -> Content {
    let id = Id { namespace: "default".into(), name: "default".into() };
    let mut reader =
        DocumentReader { kind: Kind::ProxySettings, id: &id, created_us: 0, document: None };
    match reader.read(spec) {
        Ok(model) => Content::ProxySettings(Box::new(model.proxy_settings.unwrap_or_default())),
        Err(Invalid(reason)) => Content::Invalid(reason),
    }
}

fn read_credentials(data: &Value) -> Content {
    let decode =
        |(name, value): (&String, &Value)| Some((name.clone(), STANDARD.decode(text(value)).ok()?));
    let entries = data.as_object().into_iter().flatten().filter_map(decode).collect();
    let field = |name: &str| STANDARD.decode(data[name].as_str()?).ok();
    let key_pair = field("tls.crt").zip(field("tls.key")).map(<[_; 2]>::from);
    Content::Credentials(Credentials::read(&entries).into(), key_pair, SecretCa::read(data))
}

fn read_filter(spec: &Value, reader: &mut DocumentReader<'_>) -> Content {
    match reader.read(spec).map(|mut model| model.filters.pop()) {
        Ok(Some(document)) => Content::Filter(Box::new(document.filter.clone())),
        Ok(None) => Content::Invalid("spec.type is required".into()),
        Err(Invalid(reason)) => Content::Invalid(reason),
    }
}

/// Reads a ReferenceGrant, ignoring entries for the kinds of other controllers.
fn read_grant(id: Id, spec: &Value) -> ReferenceGrant {
    let kinds = Kind::ROUTES.into_iter().chain([Kind::Gateway, Kind::Ingress, Kind::AuthPolicy]);
    let known: Vec<_> = kinds.map(Kind::resource).collect();
    let from = items(&spec["from"])
        .filter(|it| known.iter().any(|kind| it["group"] == kind.group && it["kind"] == kind.name));
    let from = from.map(|it| (text(&it["kind"]).into(), text(&it["namespace"]).into()));
    let to = items(&spec["to"]).filter(|it| matches!(text(&it["group"]), "" | "core"));
    let to = to.map(|it| (text(&it["kind"]).into(), it["name"].as_str().map(String::from)));
    ReferenceGrant { id, from: from.collect(), to: to.collect() }
}

/// The elements of a JSON array; none for another value.
pub(super) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// The content of a JSON string; empty for another value.
pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(super) fn port_number(value: &Value) -> Option<u16> {
    u16::try_from(value.as_u64()?).ok().filter(|port| *port != 0)
}

fn is_tcp(port: &&Value) -> bool {
    matches!(text(&port["protocol"]), "" | "TCP")
}
