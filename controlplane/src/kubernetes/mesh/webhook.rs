//! The mutating admission webhook for pods.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use raft::peer::Authority;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::MeshServer;
use super::catalog::Catalog;
use super::inject::{self, InjectError, Injection};
use crate::admin::serve_tls;
use crate::kubernetes::objects::{Pod, text};
use crate::light::{Claims, MemberName, Role, RoleToken};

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
    let mut response = match patch(server, &certificates.authority, &catalog, request) {
        Ok(None) => json!({"allowed": true}),
        Ok(Some(patch)) => {
            json!({"allowed": true, "patchType": "JSONPatch", "patch": STANDARD.encode(patch.to_string())})
        }
        Err(error) => {
            json!({"allowed": false, "status": {"code": 400, "message": error.to_string()}})
        }
    };
    response["uid"] = request["uid"].clone();
    let review = json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response});
    ([(header::CONTENT_TYPE, "application/json")], review.to_string()).into_response()
}

/// The JSON patch for the pod in an admission request; `None` if it gets no sidecar.
fn patch(
    server: &MeshServer,
    authority: &Authority,
    catalog: &Catalog,
    request: &Value,
) -> Result<Option<Value>, InjectError> {
    let (object, namespace) = (&request["object"], text(&request["namespace"]));
    if !inject::needs_sidecar(object) {
        return Ok(None);
    }
    let pod = Pod::read(
        Deserialize::deserialize(&object["metadata"]["labels"]).unwrap_or_default(),
        object,
    );
    let name = MemberName::new(namespace, &pod.service_account)
        .map_err(|_| InjectError::ServiceAccount(pod.service_account.clone()))?;
    // The token only tells the sidecar its name and the CA. It has expired, so it proves nothing.
    let token = RoleToken::sign(
        authority,
        Claims { role: Role::Service, name, generation: 0, expires: Some(0), nodes: Vec::new() },
    );
    let selected = catalog.exposures(namespace, &pod).into_iter().map(|(port, ..)| port);
    let ports: BTreeSet<_> = pod.ports.iter().map(|(_, port)| *port).chain(selected).collect();
    let injection = Injection {
        image: &server.image,
        resources: &server.resources,
        join: format!("{token}@{}", server.address),
        ports,
    };
    injection.patch(object).map(Some)
}
