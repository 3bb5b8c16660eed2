//! The containers and the volume that are added to a pod.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{INBOUND_PORT, INJECTED_LABEL, SIDECAR_CONTAINER, TOKEN_AUDIENCE};
use crate::kubernetes::objects::{items, text};
use crate::light::JOIN_VARIABLE;

/// The user of the sidecar, whose connections are not intercepted.
const SIDECAR_USER: u32 = 1_337;
const ADMIN_PORT: u16 = 15_020;
const SIDECAR_PORTS: [u16; 3] = [15_001, INBOUND_PORT, ADMIN_PORT];
const TOKEN_VOLUME: &str = "corelane-token";
const TOKEN_DIRECTORY: &str = "/var/run/secrets/corelane.dev";
const TOKEN_SECONDS: u32 = 12 * 3_600;

/// Why a pod is rejected.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum InjectError {
    #[error(
        "the service account {0} cannot be an identity: expected at most 63 characters and no dot"
    )]
    ServiceAccount(String),
    #[error(
        "the container {0} runs as user {SIDECAR_USER}, and would bypass the sidecar; choose another user"
    )]
    User(String),
    #[error("the sidecar needs port {0}; choose another port")]
    Port(u16),
}

/// Whether a pod gets a sidecar. Host-network pods do not, since the rules would intercept the
/// whole machine.
pub(super) fn needs_sidecar(pod: &Value) -> bool {
    pod["spec"]["hostNetwork"] != true
        && pod["metadata"]["labels"]["corelane.dev/inject"] != "false"
        && items(&pod["spec"]["initContainers"]).all(|it| it["name"] != SIDECAR_CONTAINER)
}

/// The sidecar of one pod.
pub(super) struct Injection<'a> {
    pub(super) image: &'a str,
    pub(super) resources: &'a Value,
    /// The value of `CORELANE_JOIN`.
    pub(super) join: String,
    /// The ports whose inbound connections are intercepted.
    pub(super) ports: BTreeSet<u16>,
}

impl Injection<'_> {
    /// The JSON patch that adds the sidecar.
    pub(super) fn patch(&self, pod: &Value) -> Result<Value, InjectError> {
        let spec = &pod["spec"];
        if let Some(port) = SIDECAR_PORTS.into_iter().find(|port| self.ports.contains(port)) {
            return Err(InjectError::Port(port));
        }
        for container in items(&spec["containers"]).chain(items(&spec["initContainers"])) {
            let user =
                [container, spec].iter().find_map(|it| it["securityContext"]["runAsUser"].as_u64());
            if user == Some(SIDECAR_USER.into()) {
                return Err(InjectError::User(text(&container["name"]).into()));
            }
        }
        let mut labels = pod["metadata"]["labels"].as_object().cloned().unwrap_or_default();
        labels.insert(INJECTED_LABEL.into(), "true".into());
        // A native sidecar before the pod's own init containers: those can already use the mesh,
        // and a Job ends when its containers do.
        let first = [self.intercept_container(), self.sidecar_container()];
        let containers: Vec<_> = first.iter().chain(items(&spec["initContainers"])).collect();
        let token = json!({"audience": TOKEN_AUDIENCE, "expirationSeconds": TOKEN_SECONDS, "path": "token"});
        let volume = json!({"name": TOKEN_VOLUME, "projected": {"sources": [{"serviceAccountToken": token}]}});
        let volumes: Vec<_> = items(&spec["volumes"]).chain([&volume]).collect();
        Ok(json!([
            {"op": "add", "path": "/metadata/labels", "value": labels},
            {"op": "add", "path": "/spec/initContainers", "value": containers},
            {"op": "add", "path": "/spec/volumes", "value": volumes},
        ]))
    }

    fn intercept_container(&self) -> Value {
        let mut args = vec![
            "intercept".into(),
            format!("--user={SIDECAR_USER}"),
            "--all".into(),
            "--no-dns".into(),
        ];
        args.extend(self.ports.iter().map(|port| format!("--port={port}")));
        self.container("corelane-intercept", &args, 0, &["NET_ADMIN"])
    }

    fn sidecar_container(&self) -> Value {
        let args = [
            "sidecar".into(),
            "--transparent".into(),
            format!("--service-account-token={TOKEN_DIRECTORY}/token"),
            format!("--admin=0.0.0.0:{ADMIN_PORT}"),
        ];
        let mut container = self.container(SIDECAR_CONTAINER, &args, SIDECAR_USER, &[]);
        container["restartPolicy"] = "Always".into();
        container["env"] = json!([{"name": JOIN_VARIABLE, "value": self.join}]);
        container["volumeMounts"] =
            json!([{"name": TOKEN_VOLUME, "mountPath": TOKEN_DIRECTORY, "readOnly": true}]);
        let request = json!({"path": "/readyz", "port": ADMIN_PORT});
        container["startupProbe"] =
            json!({"httpGet": request, "periodSeconds": 1, "failureThreshold": 300});
        container["readinessProbe"] = json!({"httpGet": request});
        container
    }

    fn container(&self, name: &str, args: &[String], user: u32, capabilities: &[&str]) -> Value {
        json!({
            "name": name,
            "image": self.image,
            "command": ["corelane"],
            "args": args,
            // The image's own directory belongs to another user.
            "workingDir": "/",
            "resources": self.resources,
            "securityContext": {
                "runAsUser": user,
                "runAsGroup": user,
                "runAsNonRoot": user != 0,
                "allowPrivilegeEscalation": false,
                "readOnlyRootFilesystem": true,
                "capabilities": {"drop": ["ALL"], "add": capabilities},
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn patch(spec: &Value, port: u16) -> Result<Value, InjectError> {
        Injection {
            image: "image",
            resources: &Value::Null,
            join: "join".into(),
            ports: [port].into(),
        }
        .patch(&json!({"spec": spec}))
    }

    #[test]
    fn the_sidecar_starts_before_the_init_containers_and_is_added_once() {
        let patch = patch(&json!({"initContainers": [{"name": "migrate"}]}), 80).unwrap();
        let names: Vec<_> = items(&patch[1]["value"]).map(|it| text(&it["name"])).collect();
        assert_eq!(names, ["corelane-intercept", SIDECAR_CONTAINER, "migrate"]);
        assert!(!needs_sidecar(&json!({"spec": {"initContainers": patch[1]["value"]}})));
        assert!(!needs_sidecar(&json!({"spec": {"hostNetwork": true}})));
        assert!(needs_sidecar(&json!({"spec": {}})));
    }

    #[test]
    fn a_pod_cannot_have_the_user_or_a_port_of_the_sidecar() {
        let spec = json!({"securityContext": {"runAsUser": 1337}, "containers": [{"name": "web"}]});
        assert_eq!(patch(&spec, 80), Err(InjectError::User("web".into())));
        assert_eq!(patch(&json!({}), 15_020), Err(InjectError::Port(15_020)));
    }
}
