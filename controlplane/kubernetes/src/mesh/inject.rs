//! The containers and volumes that are added to a pod.

use std::collections::BTreeSet;

use controlplane::mesh::{ADMIN_PORT, PROBES_VARIABLE, ProbeTable, SIDECAR_PORTS};
use net::light::JOIN_VARIABLE;
use serde_json::{Value, json};

use super::annotations::Annotations;
use super::family::Family;
use super::probes::ProbeRewriter;
use super::resources::sidecar_resources;
use super::{INJECTED_LABEL, INTERCEPT_CONTAINER, SIDECAR_CONTAINER, TOKEN_AUDIENCE};
use crate::objects::{items, text};

/// The user of the sidecar, whose connections are not intercepted.
const SIDECAR_USER: u32 = 1_337;
const TOKEN_VOLUME: &str = "corelane-token";
const TOKEN_DIRECTORY: &str = "/var/run/secrets/corelane.dev";
const TOKEN_SECONDS: u32 = 12 * 3_600;
/// Name of the in-memory volume that keeps the sidecar's last mesh configuration and its private
/// key across container restarts.
const STATE_VOLUME: &str = "corelane-state";
const STATE_DIRECTORY: &str = "/var/run/corelane.dev";

/// The settings of all injected sidecars. The annotations of a pod override them.
#[derive(Clone, Debug, Default)]
pub struct SidecarTemplate {
    /// The container image.
    pub image: String,
    /// The `resources` of the injected containers.
    pub resources: Value,
    /// The URL of the OpenTelemetry collector, and the percentage of requests that are sampled.
    pub traces: Option<(String, u8)>,
    /// Whether sidecars write an access log to standard output.
    pub has_access_log: bool,
    /// Whether plain HTTP probes are rewritten to go through the sidecar's admin port, so that
    /// their paths need no exemption from policies.
    pub rewrites_http_probes: bool,
    /// Whether the CNI agent on the Kubernetes node installs the traffic redirection rules, so that
    /// the pod needs no privileges.
    pub uses_cni: bool,
}

/// The reason that the injection webhook rejects a pod.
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
    #[error("the annotation {name} is invalid: expected {expected}")]
    Annotation { name: String, expected: &'static str },
    #[error("the control plane has no random numbers")]
    Random,
}

/// Whether a pod gets a sidecar. Host-network pods do not, since the rules would intercept the
/// whole machine.
pub(super) fn needs_sidecar(pod: &Value) -> bool {
    let spec = &pod["spec"];
    spec["hostNetwork"] != true
        && spec["os"]["name"] != "windows"
        && spec["nodeSelector"]["kubernetes.io/os"] != "windows"
        && pod["metadata"]["labels"]["corelane.dev/inject"] != "false"
}

/// The patch operation that labels a pod with a sidecar, so that the control plane watches it.
pub(super) fn add_label(pod: &Value) -> Value {
    let mut labels = pod["metadata"]["labels"].as_object().cloned().unwrap_or_default();
    labels.insert(INJECTED_LABEL.into(), "true".into());
    json!({"op": "add", "path": "/metadata/labels", "value": labels})
}

/// The parameters for injecting a sidecar into one pod.
pub(super) struct Injection<'a> {
    pub(super) template: &'a SidecarTemplate,
    pub(super) annotations: &'a Annotations<'a>,
    /// The value of the sidecar's `CORELANE_JOIN` variable, which tells it how to reach the control
    /// plane.
    pub(super) join: String,
    pub(super) family: Family,
    /// The ports that the pod declares, or that Services target.
    pub(super) ports: BTreeSet<u16>,
}

impl Injection<'_> {
    /// The JSON patch that adds the sidecar.
    pub(super) fn patch(&self, pod: &Value) -> Result<Value, InjectError> {
        let spec = &pod["spec"];
        if let Some(port) = SIDECAR_PORTS.into_iter().find(|port| self.ports.contains(port)) {
            return Err(InjectError::Port(port));
        }
        let Annotations { skip_inbound_ports, rewrite_http_probes, .. } = self.annotations;
        let mut probes = ProbeRewriter {
            includes_http: rewrite_http_probes.unwrap_or(self.template.rewrites_http_probes),
            skipped_ports: skip_inbound_ports,
            table: ProbeTable::new(),
        };
        let [mut own_init, mut own] = ["initContainers", "containers"].map(|list| {
            let own = items(&spec[list]).filter(|it| it["name"] != INTERCEPT_CONTAINER);
            own.cloned().collect::<Vec<_>>()
        });
        for container in own.iter_mut().chain(&mut own_init) {
            let users = [&*container, spec].map(|it| it["securityContext"]["runAsUser"].as_u64());
            if users[0].or(users[1]) == Some(SIDECAR_USER.into()) {
                return Err(InjectError::User(text(&container["name"]).into()));
            }
            probes.rewrite(container)?;
        }
        // A native sidecar before the pod's own init containers: those can already use the mesh,
        // and a Job ends when its containers do.
        let mut init = vec![self.intercept_container(), self.sidecar_container(&probes.table)];
        let resources =
            sidecar_resources(&self.template.resources, spec, &self.annotations.resources);
        init.iter_mut().for_each(|container| container["resources"] = resources.clone());
        init.extend(own_init);
        Ok(json!([
            add_label(pod),
            {"op": "add", "path": "/spec/initContainers", "value": init},
            {"op": "add", "path": "/spec/containers", "value": own},
            {"op": "add", "path": "/spec/volumes", "value": volumes(spec)},
        ]))
    }

    fn intercept_container(&self) -> Value {
        let user = format!("--user={SIDECAR_USER}");
        let mut args =
            Vec::from(["intercept", &user, "--all", "--all-ports", "--no-dns"].map(String::from));
        let Annotations { skip_inbound_ports, skip_outbound_ports, .. } = self.annotations;
        for (direction, ports) in
            [("inbound", skip_inbound_ports), ("outbound", skip_outbound_ports)]
        {
            args.extend((!ports.is_empty()).then(|| format!("--skip-{direction}-ports={ports}")));
        }
        if self.annotations.cni.unwrap_or(self.template.uses_cni) {
            args.push("--cni".into());
            return self.container(INTERCEPT_CONTAINER, &args, SIDECAR_USER, &[]);
        }
        self.container(INTERCEPT_CONTAINER, &args, 0, &["NET_ADMIN"])
    }

    fn sidecar_args(&self) -> Vec<String> {
        let mut args = vec![
            "sidecar".into(),
            "--transparent".into(),
            format!("--service-account-token={TOKEN_DIRECTORY}/token"),
            format!("--admin={}:{ADMIN_PORT}", self.family.any_host()),
            format!("--data-dir={STATE_DIRECTORY}"),
        ];
        if let Some((collector, percent)) = &self.template.traces {
            args.extend([format!("--otlp={collector}"), format!("--trace-percent={percent}")]);
        }
        if self.annotations.access_log.unwrap_or(self.template.has_access_log) {
            args.push("--access-log=-".into());
        }
        args.extend(self.annotations.log_level.map(|level| format!("--log-level={level}")));
        args
    }

    fn sidecar_container(&self, probes: &ProbeTable) -> Value {
        let mut container =
            self.container(SIDECAR_CONTAINER, &self.sidecar_args(), SIDECAR_USER, &[]);
        container["restartPolicy"] = "Always".into();
        let mut env = vec![json!({"name": JOIN_VARIABLE, "value": self.join})];
        if !probes.is_empty() {
            // The kubelet expands `$(NAME)` and `$$` in a variable.
            let table = json!(probes).to_string().replace('$', "\\u0024");
            env.push(json!({"name": PROBES_VARIABLE, "value": table}));
        }
        container["env"] = env.into();
        container["volumeMounts"] = json!([
            {"name": TOKEN_VOLUME, "mountPath": TOKEN_DIRECTORY, "readOnly": true},
            {"name": STATE_VOLUME, "mountPath": STATE_DIRECTORY},
        ]);
        let request = json!({"path": "/readyz", "port": ADMIN_PORT});
        container["startupProbe"] =
            json!({"httpGet": request, "periodSeconds": 1, "failureThreshold": 300});
        container["readinessProbe"] = json!({"httpGet": request});
        container
    }

    fn container(&self, name: &str, args: &[String], user: u32, capabilities: &[&str]) -> Value {
        json!({
            "name": name,
            "image": self.template.image,
            "command": ["corelane"],
            "args": args,
            // The image's own directory belongs to another user.
            "workingDir": "/",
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

/// The pod's volumes plus those that the sidecar needs. A pod copied from an injected one may
/// already have the sidecar's volumes.
fn volumes(spec: &Value) -> Vec<Value> {
    let token =
        json!({"audience": TOKEN_AUDIENCE, "expirationSeconds": TOKEN_SECONDS, "path": "token"});
    let added = [
        json!({"name": TOKEN_VOLUME, "projected": {"sources": [{"serviceAccountToken": token}]}}),
        json!({"name": STATE_VOLUME, "emptyDir": {"medium": "Memory"}}),
    ];
    let own =
        items(&spec["volumes"]).filter(|it| added.iter().all(|new| new["name"] != it["name"]));
    own.chain(&added).cloned().collect()
}
