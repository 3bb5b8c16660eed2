//! The mutating admission webhook for pods.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use controlplane::admin::serve_tls;
use documents::light_member::MemberName;
use documents::resources::model::Id;
use net::light::RoleToken;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::MeshServer;
use super::annotations::Annotations;
use super::catalog::Catalog;
use super::inject::{self, InjectError, Injection, SidecarTemplate};
use crate::objects::{Pod, has_sidecar, text};

/// Serves `POST /inject` for as long as the runtime lives.
pub(super) async fn serve(server: Arc<MeshServer>, listener: TcpListener) {
    let certificates = server.certificates.subscribe();
    let tls = Arc::new(move || certificates.borrow().as_ref().map(|it| it.for_webhook.clone()));
    let router =
        Router::new().route("/inject", post(async move |body: Bytes| review(&server, &body)));
    serve_tls(listener, tls, router).await;
}

fn review(server: &MeshServer, body: &[u8]) -> Response {
    let review: Value = serde_json::from_slice(body).unwrap_or_default();
    let request = &review["request"];
    if !request["object"]["spec"].is_object() {
        return (StatusCode::BAD_REQUEST, "expected an AdmissionReview of a pod\n").into_response();
    }
    let Some((certificates, catalog)) = server.state() else {
        return (StatusCode::SERVICE_UNAVAILABLE, "the control plane is starting\n")
            .into_response();
    };
    let injector = Injector {
        template: &server.template,
        catalog: &catalog,
        anchor: &certificates.keys.anchor.certificate(),
        control_plane: (&server.service, server.port),
    };
    let mut response = match injector.mutate(text(&request["namespace"]), &request["object"]) {
        Ok(None) => json!({"allowed": true}),
        Ok(Some(Mutation { patch, warnings })) => {
            let patch = STANDARD.encode(patch.to_string());
            json!({"allowed": true, "patchType": "JSONPatch", "patch": patch, "warnings": warnings})
        }
        Err(error) => {
            json!({"allowed": false, "status": {"code": 400, "message": error.to_string()}})
        }
    };
    response["uid"] = request["uid"].clone();
    let review = json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response});
    ([(header::CONTENT_TYPE, "application/json")], review.to_string()).into_response()
}

/// The changes to an admitted pod.
pub(super) struct Mutation {
    /// A JSON patch.
    pub(super) patch: Value,
    /// Messages that `kubectl` shows.
    pub(super) warnings: Vec<String>,
}

/// The inputs of sidecar injection other than the pod itself.
pub(super) struct Injector<'a> {
    pub(super) template: &'a SidecarTemplate,
    pub(super) catalog: &'a Catalog,
    /// The trust anchor with which sidecars verify the control plane.
    pub(super) anchor: &'a [u8],
    /// The Service and the port of the control plane.
    pub(super) control_plane: (&'a Id, u16),
}

impl Injector<'_> {
    /// Computes the patch that injects a sidecar. Returns `None` if the pod gets no sidecar.
    pub(super) fn mutate(
        &self,
        namespace: &str,
        object: &Value,
    ) -> Result<Option<Mutation>, InjectError> {
        // `kubectl debug --copy-to` keeps the containers of a pod, but drops its labels.
        if has_sidecar(&object["spec"]) {
            let patch = json!([inject::add_label(object)]);
            return Ok(Some(Mutation { patch, warnings: Vec::new() }));
        }
        if !inject::needs_sidecar(object) {
            return Ok(None);
        }
        let labels = Deserialize::deserialize(&object["metadata"]["labels"]).unwrap_or_default();
        let (pod, annotations) = (Pod::read(labels, object), Annotations::read(object)?);
        let name = MemberName::new(namespace, &pod.service_account)
            .map_err(|_| InjectError::ServiceAccount(pod.service_account.clone()))?;
        let token = RoleToken::unsigned(self.anchor, name);
        let selected = self.catalog.exposures(namespace, &pod).into_iter().map(|(port, ..)| port);
        let injection = Injection {
            template: self.template,
            annotations: &annotations,
            join: format!("{token}@{}", self.addresses(&object["spec"])),
            family: self.catalog.family,
            ports: pod.ports.iter().map(|(_, port)| *port).chain(selected).collect(),
        };
        Ok(Some(Mutation { patch: injection.patch(object)?, warnings: annotations.warnings }))
    }

    /// Returns the control plane addresses for a pod. A pod without cluster DNS tries the cluster
    /// IP first.
    fn addresses(&self, spec: &Value) -> String {
        let (Id { namespace, name }, port) = self.control_plane;
        let own = MemberName::new(namespace, name).ok();
        let ip = own.and_then(|it| self.catalog.services.all.get(&it)?.content.virtual_ip);
        match (ip, text(&spec["dnsPolicy"])) {
            (Some(ip), "Default" | "None") => {
                format!("{},{name}.{namespace}.svc:{port}", SocketAddr::new(ip, port))
            }
            _ => format!("{name}.{namespace}.svc:{port}"),
        }
    }
}
