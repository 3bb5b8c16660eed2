//! Typed models of documents, each validated by itself.
//!
//! Checks the rules that the schema cannot express, such as unique names and dependent fields.
//! Schema errors are already reported by `check`, and are skipped here.

mod access_policy;
mod auth_policy;
mod backend_tls_policy;
mod endpoint_slice;
mod enqueue;
mod extension_filters;
mod fastcgi;
mod filters;
mod gateway;
mod grpc_route;
mod header_rules;
mod http_route;
mod job_pipeline;
mod job_secrets;
mod job_settings;
mod keyspace;
mod limit_descriptor;
mod limit_options;
mod limit_plan;
mod limit_sharing;
mod lua_filter;
mod mesh;
mod policy;
mod proxy_settings;
mod reference_grant;
mod reroute_filters;
mod rule_options;
mod scheduled_job;
mod secret;
mod service;
mod tcp_route;
mod traffic_policy;
mod url_options;
mod webhook_signature;

use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;

pub use access_policy::AccessPolicy;
pub use auth_policy::{AuthPolicy, SecretRef, forward};
pub use backend_tls_policy::{BackendTlsPolicy, ConfigMap};
pub use endpoint_slice::{EndpointSlice, SlicePort};
pub use extension_filters::HttpFilter;
pub use filters::{BackendFilters, ExtensionRef, FRAMING_HEADERS};
pub use gateway::{CertificateFiles, CertificateRef, Gateway, GatewayListener};
pub use http_route::{BackendRef, HttpRoute, ParentRef, RouteKind, RouteRule};
pub use job_settings::{JobDefaults, JobPool};
pub use keyspace::{Keyspace, KeyspaceSetting};
pub use limit_sharing::ClusterRef;
pub use lua_filter::{LuaSyntaxCheck, LuaSyntaxError, set_lua_syntax_check};
pub use mesh::{LOCAL_WORKLOAD, RemoteCluster, ServiceRef};
pub use policy::{GatewayRef, RateLimitPolicy, TargetRef};
pub use reference_grant::ReferenceGrant;
pub use scheduled_job::{JobReference, ScheduledJob};
pub use secret::Secret;
pub(super) use service::BALANCE;
pub use service::{Service, ServicePort};
pub use tcp_route::TcpRoute;
pub use traffic_policy::TrafficPolicy;

use routing::config::ProxySettings;

use super::diagnostic::{Diagnostic, SourceLocation, Spanned};
use super::tree::{Mark, Node, Value};
use crate::resources::Key;
use crate::schedule::JobSpec;
use crate::suggest::nearest;

/// Namespace and name of a document.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Id {
    /// Namespace; `default` if the document has none.
    pub namespace: String,
    /// The document's `metadata.name`.
    pub name: String,
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// All documents of a configuration, in file order. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Model {
    /// All Gateway documents.
    pub gateways: Vec<Arc<Gateway>>,
    /// All HTTPRoute and GRPCRoute documents.
    pub routes: Vec<Arc<HttpRoute>>,
    /// All HTTPFilter documents.
    pub filters: Vec<Arc<HttpFilter>>,
    /// All TCPRoute and TLSRoute documents.
    pub tcp_routes: Vec<Arc<TcpRoute>>,
    /// All Service documents.
    pub services: Vec<Arc<Service>>,
    /// All EndpointSlice documents.
    pub slices: Vec<Arc<EndpointSlice>>,
    /// All BackendTLSPolicy documents.
    pub backend_tls_policies: Vec<Arc<BackendTlsPolicy>>,
    /// ConfigMaps with CA certificates.
    pub config_maps: Vec<Arc<ConfigMap>>,
    /// Secrets, for listeners and jobs.
    pub secrets: Vec<Arc<Secret>>,
    /// All ReferenceGrant documents.
    pub grants: Vec<Arc<ReferenceGrant>>,
    /// All RateLimitPolicy documents.
    pub policies: Vec<Arc<RateLimitPolicy>>,
    /// All AccessPolicy documents.
    pub access: Vec<Arc<AccessPolicy>>,
    /// All AuthPolicy documents.
    pub auth: Vec<Arc<AuthPolicy>>,
    /// All TrafficPolicy documents.
    pub traffic: Vec<Arc<TrafficPolicy>>,
    /// The Services that other clusters may call.
    pub exports: Vec<Arc<Id>>,
    /// All RemoteCluster documents.
    pub remote_clusters: Vec<Arc<RemoteCluster>>,
    /// The only ProxySettings, if present.
    pub proxy_settings: Option<ProxySettings>,
    /// The only Keyspace, if present.
    pub keyspace: Option<Keyspace>,
    /// All ScheduledJob documents.
    pub jobs: Vec<Arc<ScheduledJob>>,
    /// All JobPool documents: concurrency limits that jobs share.
    pub job_pools: Vec<Arc<JobPool>>,
    /// Defaults for the jobs of namespaces.
    pub job_defaults: Vec<Arc<JobDefaults>>,
}

/// A parsed document of any kind. Clones share it.
#[derive(Clone, Debug)]
pub(super) enum Document {
    Gateway(Arc<Gateway>),
    Route(Arc<HttpRoute>),
    Filter(Arc<HttpFilter>),
    TcpRoute(Arc<TcpRoute>),
    Service(Arc<Service>),
    Slice(Arc<EndpointSlice>),
    BackendTlsPolicy(Arc<BackendTlsPolicy>),
    ConfigMap(Arc<ConfigMap>),
    Secret(Arc<Secret>),
    Grant(Arc<ReferenceGrant>),
    Policy(Arc<RateLimitPolicy>),
    Access(Arc<AccessPolicy>),
    Auth(Arc<AuthPolicy>),
    Traffic(Arc<TrafficPolicy>),
    Export(Arc<Id>),
    Remote(Arc<RemoteCluster>),
    ProxySettings(ProxySettings),
    Keyspace(Keyspace),
    Job(Arc<ScheduledJob>),
    JobPool(Arc<JobPool>),
    JobDefaults(Arc<JobDefaults>),
}

impl Document {
    /// Marks the document's listeners, rules or ports as possibly invalid, so that references to
    /// them are not checked.
    pub(super) fn without_targets(mut self) -> Self {
        match &mut self {
            Self::Gateway(gateway) => Arc::make_mut(gateway).is_target = false,
            Self::Route(route) => Arc::make_mut(route).is_target = false,
            Self::Service(service) => Arc::make_mut(service).is_target = false,
            _ => {}
        }
        self
    }
}

/// Generates the `add` and `replace` methods of [`Model`], given its field for each document kind.
/// Kinds after `;` can occur only once in a configuration.
macro_rules! lists {
    ($($variant:ident $list:ident),*; $($single:ident $place:ident),*) => {
        impl Model {
            pub(super) fn add(&mut self, document: Document) {
                match document {
                    $(Document::$variant(document) => self.$list.push(document),)*
                    $(Document::$single(document) => self.$place = Some(document),)*
                }
            }

            /// Replaces `old` with `new`, or removes it if `new` is `None`.
            pub(super) fn replace(&mut self, old: &Document, new: Option<Document>) {
                match (old, new) {
                    $((Document::$variant(old), Some(Document::$variant(new))) => {
                        put(&mut self.$list, old, Some(new));
                    })*
                    $((Document::$variant(old), _) => put(&mut self.$list, old, None),)*
                    $((Document::$single(_), Some(Document::$single(new))) => {
                        self.$place = Some(new);
                    })*
                    $((Document::$single(_), _) => self.$place = None,)*
                }
            }
        }
    };
}

lists! {
    Gateway gateways, Route routes, TcpRoute tcp_routes, Service services, Slice slices,
    BackendTlsPolicy backend_tls_policies, ConfigMap config_maps, Secret secrets, Grant grants,
    Policy policies, Access access, Auth auth, Traffic traffic, Export exports, Filter filters,
    Remote remote_clusters, Job jobs, JobPool job_pools, JobDefaults job_defaults;
    ProxySettings proxy_settings, Keyspace keyspace
}

fn put<T>(all: &mut Vec<Arc<T>>, old: &Arc<T>, new: Option<Arc<T>>) {
    let at = all.iter().position(|one| Arc::ptr_eq(one, old));
    match (at, new) {
        (Some(at), Some(new)) => all[at] = new,
        (Some(at), None) => drop(all.remove(at)),
        (None, _) => debug_assert!(false, "it was added"),
    }
}

/// Reads a document. An invalid one is read as far as possible, to find further errors and its
/// references.
pub(super) fn read(
    kind: &str,
    id: Id,
    location: SourceLocation,
    document: &Node,
    reader: &mut ModelReader<'_>,
) -> Option<Document> {
    Some(match kind {
        "Gateway" => Document::Gateway(gateway::read(id, document, reader).into()),
        "HTTPRoute" | "GRPCRoute" => Document::Route(
            http_route::read(RouteKind::named(kind), id, location, document, reader)?.into(),
        ),
        "HTTPFilter" => {
            Document::Filter(extension_filters::read_document(id, document, reader)?.into())
        }
        "TCPRoute" | "TLSRoute" => Document::TcpRoute(
            tcp_route::read(kind == "TLSRoute", id, location, document, reader)?.into(),
        ),
        "Service" => Document::Service(service::read(id, location, document, reader).into()),
        "EndpointSlice" => Document::Slice(endpoint_slice::read(id, document, reader)?.into()),
        "BackendTLSPolicy" => {
            Document::BackendTlsPolicy(backend_tls_policy::read(id, document, reader)?.into())
        }
        "ConfigMap" => {
            Document::ConfigMap(backend_tls_policy::read_config_map(id, location, document).into())
        }
        "Secret" => Document::Secret(secret::read(id, location, document, reader)?.into()),
        "ReferenceGrant" => Document::Grant(reference_grant::read(id, document, reader).into()),
        "RateLimitPolicy" => Document::Policy(policy::read(id, document, reader).into()),
        "AccessPolicy" => Document::Access(access_policy::read(id, document, reader).into()),
        "AuthPolicy" => Document::Auth(auth_policy::read(id, document, reader).into()),
        "TrafficPolicy" => Document::Traffic(traffic_policy::read(id, document, reader).into()),
        "ServiceExport" => Document::Export(id.into()),
        "RemoteCluster" => Document::Remote(mesh::read_remote(id, document, reader)?.into()),
        "ProxySettings" => {
            Document::ProxySettings(proxy_settings::read(&id, &location, document, reader)?)
        }
        "Keyspace" => Document::Keyspace(keyspace::read(&id, &location, document, reader)?),
        "ScheduledJob" => {
            Document::Job(scheduled_job::read(id, location, document, reader)?.into())
        }
        "JobPool" => Document::JobPool(job_settings::read_pool(id, document)?.into()),
        "JobDefaults" => Document::JobDefaults(
            job_settings::read_defaults(id, &location, document, reader)?.into(),
        ),
        other => unreachable!("{other} has a schema and no reader"),
    })
}

/// Reads the spec of a job; `None` if it has errors.
pub(super) fn read_spec(key: Key, document: &Node) -> Option<Arc<JobSpec>> {
    let (file, misspelt) = ("".into(), HashSet::new());
    let (mut errors, mut warnings) = (Vec::new(), Vec::new());
    let (errors, warnings) = (&mut errors, &mut warnings);
    let mut reader = ModelReader { file: &file, errors, warnings, misspelt: &misspelt };
    let id = Id { namespace: key.namespace, name: key.name };
    let location = reader.location(document.at);
    let job = scheduled_job::read(id, location, document, &mut reader)?;
    job.spec.filter(|_| reader.errors.is_empty())
}

/// Context for reading one document: its file name and diagnostics.
pub(super) struct ModelReader<'a> {
    pub(super) file: &'a Arc<str>,
    pub(super) errors: &'a mut Vec<Diagnostic>,
    pub(super) warnings: &'a mut Vec<Diagnostic>,
    /// Positions of the document's schema errors.
    pub(super) misspelt: &'a HashSet<Mark>,
}

impl ModelReader<'_> {
    fn location(&self, at: Mark) -> SourceLocation {
        SourceLocation { file: self.file.clone(), line: at.line, column: at.column }
    }

    fn error(&mut self, at: Mark, text: impl Into<String>) {
        self.errors.push(Diagnostic::new(&self.location(at), text));
    }

    fn warning(&mut self, at: Mark, text: impl Into<String>) {
        self.warnings.push(Diagnostic::new(&self.location(at), text));
    }

    /// The text of a field.
    fn text(&self, node: &Node, field: &str) -> Option<Spanned<String>> {
        let node = node.get(field)?;
        Some(Spanned { value: node.text()?.to_owned(), location: self.location(node.at) })
    }

    /// The integer value of a field; `None` if it does not fit a `u32`.
    fn number(&self, node: &Node, field: &str) -> Option<Spanned<u32>> {
        let node = node.get(field)?;
        Some(Spanned {
            value: u32::try_from(node.whole()?).ok()?,
            location: self.location(node.at),
        })
    }

    /// The port in a field; `None` if it does not fit a `u16`.
    fn port(&self, node: &Node, field: &str) -> Option<Spanned<u16>> {
        let node = node.get(field)?;
        Some(Spanned {
            value: u16::try_from(node.whole()?).ok()?,
            location: self.location(node.at),
        })
    }

    /// Filters out a value that has a schema error.
    fn is_valid<T>(&self, value: Option<Spanned<T>>) -> Option<Spanned<T>> {
        let at = |location: &SourceLocation| Mark { line: location.line, column: location.column };
        value.filter(|value| !self.misspelt.contains(&at(&value.location)))
    }

    /// Whether each of `fields` in `node` is a valid string, or is absent without a misspelt key in
    /// its place. References that fail this check are not resolved, since they could resolve to the
    /// wrong target.
    fn are_valid(&self, node: &Node, fields: &[&str]) -> bool {
        // Without schema errors, no field is invalid or misspelt.
        self.misspelt.is_empty()
            || fields.iter().all(|field| match node.get(field) {
                Some(_) => self.is_valid(self.text(node, field)).is_some(),
                None => !is_misspelt(node, field),
            })
    }

    /// Reports duplicate names in a list.
    fn ensure_unique<'n>(
        &mut self,
        path: &str,
        field: &str,
        items: impl IntoIterator<Item = (usize, &'n Node, String)>,
    ) {
        let mut seen = std::collections::HashMap::new();
        for (n, node, name) in items {
            if let Some(first) = seen.insert(name.clone(), n) {
                seen.insert(name.clone(), first);
                let at = node.get(field).unwrap_or(node).at;
                let text =
                    format!("{path}[{n}].{field}: '{name}' is the {field} of {path}[{first}], too");
                self.error(at, text);
            }
        }
    }
}

/// Whether the parts that other documents refer to (listeners, rules or ports) are valid.
pub(super) fn are_parts_valid(kind: &str, document: &Node, wrong: &HashSet<Mark>) -> bool {
    let field = match kind {
        "Gateway" => "listeners",
        "HTTPRoute" | "GRPCRoute" => "rules",
        "Service" => "ports",
        _ => return false,
    };
    let Some(spec) = document.get("spec") else { return false };
    let is_valid = |node: &Node| !node.any(&mut |at| wrong.contains(&at));
    // Only rules may be missing.
    spec.get(field).map_or(field == "rules" && !is_misspelt(spec, field), is_valid)
}

/// Whether a map lacks `field` but has a key that looks like a typo of it.
fn is_misspelt(node: &Node, field: &str) -> bool {
    let is_close = |key: &str| key != field && nearest(key, [field]).is_some();
    node.get(field).is_none() && node.entries().iter().any(|entry| is_close(&entry.key))
}

/// Iterates over each list item with its index and the text of `field`.
fn named<'n>(
    items: &'n [Node],
    field: &'static str,
) -> impl Iterator<Item = (usize, &'n Node, String)> {
    let named =
        move |(n, node): (usize, &'n Node)| Some((n, node, node.get(field)?.text()?.to_owned()));
    items.iter().enumerate().filter_map(named)
}
