//! A test's namespace in the shared cluster, and the objects that tests create in it.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::sync::{PoisonError, RwLock};
use std::time::Duration;

use serde_json::{Value, json};
use support::{comes_about, tools};

/// Timeout of each wait, before scaling by [`support::BUSY`].
const LIMIT: Duration = Duration::from_secs(30);
/// The namespace of the chart's release.
pub(crate) const SYSTEM: &str = "corelane-system";
/// The host name of the gateway's Service.
pub(crate) const GATEWAY: &str = "corelane.corelane-system";

/// A connection to a Service that kube-proxy does not know yet is never answered, so connecting has
/// a short timeout.
const CURL: &str = "curl --silent --connect-timeout 3 --max-time 20 --header Connection:close";

/// A lock on the shared Corelane installation. Tests that stop, restart or scale one of its components hold
/// it for writing, and all others for reading.
static CONTROL_PLANE: RwLock<()> = RwLock::new(());

/// The directory of the test's Kubernetes cluster, which has a copy of the Helm chart.
pub(crate) fn directory() -> PathBuf {
    std::env::var_os("CORELANE_CLUSTER").expect("run `./test pods`").into()
}

/// Builds a command that runs a program on the Kubernetes node.
pub(crate) fn on_node(words: &str) -> Command {
    let mut command = Command::new(directory().join("cluster"));
    command.arg("in").arg(directory()).args(words.split_whitespace());
    command
}

#[track_caller]
pub(crate) fn must(command: &mut Command) -> String {
    tools::must(command, LIMIT)
}

/// The standard output of a command, even if the command fails.
pub(crate) fn stdout_of(command: &mut Command) -> String {
    String::from_utf8_lossy(&tools::run(command, LIMIT).stdout).trim().into()
}

/// Runs kubectl in the namespace of the release.
#[track_caller]
pub(crate) fn in_system(words: &str) -> String {
    must(&mut on_node(&format!("kubectl --namespace {SYSTEM} {words}")))
}

/// Evaluates the JSONPath `path` for each pod of a component of the Helm release, including
/// terminating pods.
pub(crate) fn system_pods(component: &str, path: &str) -> Vec<String> {
    let selector = format!("--selector=app.kubernetes.io/component={component}");
    let values = in_system(&format!("get pods {selector} --output=jsonpath={{.items[*]{path}}}"));
    values.split_whitespace().map(String::from).collect()
}

/// Waits for rollouts that replace several pods, one after the other.
#[track_caller]
pub(crate) fn await_rollout(namespace: &str, objects: &str) {
    let mut kubectl = on_node(&format!("kubectl --namespace {namespace} rollout status {objects}"));
    tools::must(&mut kubectl, 3 * LIMIT);
}

/// Scales a Deployment of the release, and waits until the pods that it no longer needs have ended.
#[track_caller]
pub(crate) fn scale(deployment: &str, component: &str, replicas: usize) {
    in_system(&format!("scale deployment/{deployment} --replicas={replicas}"));
    in_system(&format!("rollout status deployment/{deployment}"));
    let count = || system_pods(component, ".metadata.name").len().to_string();
    await_result(deployment, &replicas.to_string(), count);
}

/// The HTTP status of a GET from the Kubernetes node, or 000. `url` may be followed by options of curl.
pub(crate) fn status_from_node(url: &str) -> String {
    stdout_of(&mut on_node(&format!("{CURL} --output /dev/null --write-out %{{http_code}} {url}")))
}

/// Repeats `attempt` until it gives `expected`.
#[track_caller]
pub(crate) fn await_result(what: &str, expected: &str, mut attempt: impl FnMut() -> String) {
    let mut last = String::new();
    let is_reached = comes_about(LIMIT, || {
        last = attempt();
        last == expected || {
            std::thread::sleep(Duration::from_millis(500));
            false
        }
    });
    assert!(is_reached, "{what}: expected {expected:?}, got {last:?}");
}

/// A test's Kubernetes namespace. Its pods are deleted on drop.
pub(crate) struct Namespace(&'static str);

impl Namespace {
    /// Runs a test concurrently with other tests that share the control plane.
    pub(crate) fn shared(name: &'static str, test: impl FnOnce(&Self)) {
        let _guard = CONTROL_PLANE.read().unwrap_or_else(PoisonError::into_inner);
        test(&Self::create(name));
    }

    /// Runs a test with exclusive use of the control plane.
    pub(crate) fn exclusive(name: &'static str, test: impl FnOnce(&Self)) {
        let _guard = CONTROL_PLANE.write().unwrap_or_else(PoisonError::into_inner);
        test(&Self::create(name));
    }

    /// Runs a test that needs neither the gateway nor the mesh, concurrently with any other.
    pub(crate) fn standalone(name: &'static str, test: impl FnOnce(&Self)) {
        let namespace = Self(name);
        namespace.apply(&[object("v1", "Namespace", name, json!({}))]);
        test(&namespace);
    }

    /// Creates a namespace with sidecar injection, and waits until injection works.
    fn create(name: &'static str) -> Self {
        let mut object = object("v1", "Namespace", name, json!({}));
        object["metadata"]["labels"] = json!({"corelane.dev/inject": "true"});
        let account = |name| json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": name}});
        let namespace = Self(name);
        namespace.apply(&[object, account("app"), account("web")]);
        // kube-proxy and the API server follow a new or restarted control plane with a delay.
        await_result("the webhook", "corelane-intercept corelane-sidecar", || {
            let trial =
                "run trial --image=none --dry-run=server --annotations=corelane.dev/cni=false";
            let names = "--output=jsonpath={.spec.initContainers[*].name}";
            stdout_of(namespace.command(trial).arg(names))
        });
        namespace
    }

    fn command(&self, words: &str) -> Command {
        on_node(&format!("kubectl --namespace {} {words}", self.0))
    }

    #[track_caller]
    pub(crate) fn kubectl(&self, words: &str) -> String {
        must(&mut self.command(words))
    }

    #[track_caller]
    pub(crate) fn apply(&self, objects: &[Value]) {
        let file = directory().join(format!("{}.json", self.0));
        let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
        std::fs::write(&file, list.to_string()).expect("write the objects");
        std::fs::set_permissions(&file, PermissionsExt::from_mode(0o644)).expect("chmod");
        // The API server may still try a replica of the webhook that has ended.
        await_result("the errors of kubectl apply", "", || {
            let mut kubectl = self.command("apply --validate=false --filename");
            let Output { status, stderr, .. } = tools::run(kubectl.arg(&file), LIMIT);
            let error = || format!("{status}: {}", String::from_utf8_lossy(&stderr));
            if status.success() { String::new() } else { error() }
        });
    }

    /// Creates objects, and waits until all pods of the namespace are ready.
    #[track_caller]
    pub(crate) fn start(&self, objects: &[Value]) {
        self.apply(objects);
        self.kubectl("wait --for=condition=Ready --timeout=170s pod --all");
    }

    /// The value of a JSONPath expression, such as `.status.podIP`.
    #[track_caller]
    pub(crate) fn field(&self, object: &str, path: &str) -> String {
        self.kubectl(&format!("get {object} --output=jsonpath={{{path}}}"))
    }

    /// Waits until a JSONPath expression has the value `expected`.
    #[track_caller]
    pub(crate) fn await_field(&self, object: &str, path: &str, expected: &str) {
        let get = format!("get {object} --output=jsonpath={{{path}}}");
        await_result(&get, expected, || stdout_of(&mut self.command(&get)));
    }

    /// The log of a pod's sidecar; empty until the sidecar has started.
    pub(crate) fn sidecar_log(&self, pod: &str) -> String {
        stdout_of(&mut self.command(&format!("logs {pod} --container corelane-sidecar")))
    }

    /// The standard output of a command in a pod, even if the command fails.
    pub(crate) fn exec(&self, pod: &str, command: &[&str]) -> String {
        let mut kubectl = self.command(&format!("exec {pod} --container app --"));
        stdout_of(kubectl.args(command))
    }

    /// Sends GET requests from `pod` for a URL with curl's globbing, each on a new connection, and
    /// returns the distinct outcomes. An outcome names the responding pod and the caller identity
    /// that it saw, or else is the HTTP status (000 without a response).
    pub(crate) fn get(&self, pod: &str, url: &str) -> String {
        let curl = format!(r"{CURL} --fail --write-out %{{http_code}}\n {url}");
        // curl always prints a status, so without output `kubectl exec` has failed.
        let mut output = String::new();
        await_result("kubectl exec", "true", || {
            output = self.exec(pod, &Vec::from_iter(curl.split(' ')));
            (!output.is_empty()).to_string()
        });
        let outcomes: BTreeSet<_> = output.lines().filter(|line| *line != "200").collect();
        Vec::from_iter(outcomes).join(", ")
    }

    #[track_caller]
    pub(crate) fn await_get(&self, pod: &str, url: &str, expected: &str) {
        await_result(&format!("{url} from {pod}"), expected, || self.get(pod, url));
    }

    /// Asserts that the first response is 403, once a policy is known to have arrived.
    #[track_caller]
    pub(crate) fn assert_denied(&self, pod: &str, url: &str) {
        let mut outcome = String::new();
        await_result(&format!("a response of {url}"), "true", || {
            outcome = self.get(pod, url);
            (outcome != "000").to_string()
        });
        assert_eq!(outcome, "403", "{url} from {pod}");
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let logs = "logs --selector=!none --all-containers --prefix --ignore-errors --tail=15";
            for words in
                ["get pods --output=wide", "get events --field-selector=type=Warning", logs]
            {
                for namespace in [self.0, SYSTEM] {
                    let mut kubectl = on_node(&format!("kubectl --namespace {namespace} {words}"));
                    eprintln!("{}", stdout_of(&mut kubectl));
                }
            }
        }
        let all = "delete deployments,statefulsets,pods --all --wait=false --grace-period=1";
        tools::run(&mut self.command(all), LIMIT);
    }
}

pub(crate) fn object(api_version: &str, kind: &str, name: &str, spec: Value) -> Value {
    json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": name}, "spec": spec})
}

/// Builds a pod with the service account `app` that runs app.py with the Kubernetes node's Python.
/// Its label `app` is `name` up to the first dash. It declares no port, and installs the sidecar's
/// traffic redirect rules itself, without the CNI plugin.
pub(crate) fn pod(name: &str) -> Value {
    let container = json!({
        "name": "app",
        "image": "localhost/corelane:test",
        "command": ["python3", "-c", include_str!("app.py")],
        "volumeMounts": [{"name": "usr", "mountPath": "/usr", "readOnly": true}],
        "readinessProbe": {"tcpSocket": {"port": 8080}, "periodSeconds": 1, "timeoutSeconds": 20},
    });
    let volume = json!({"name": "usr", "hostPath": {"path": "/usr"}});
    let spec = json!({"serviceAccountName": "app", "containers": [container], "volumes": [volume]});
    let mut pod = object("v1", "Pod", name, spec);
    pod["metadata"]["labels"] = json!({"app": name.split('-').next()});
    pod["metadata"]["annotations"] = json!({"corelane.dev/cni": "false"});
    pod
}

/// Builds the manifest of the client pod `web`, whose service account is also named `web`.
pub(crate) fn client() -> Value {
    let mut pod = pod("web");
    pod["spec"]["serviceAccountName"] = "web".into();
    pod
}

pub(crate) fn pod_without_sidecar(name: &str) -> Value {
    let mut pod = pod(name);
    pod["metadata"]["labels"]["corelane.dev/inject"] = "false".into();
    pod
}

/// Builds a Service for the HTTP port of the pods labelled `app`. The port's protocol is given only
/// by its name, not by `appProtocol`.
pub(crate) fn service(name: &str, app: &str) -> Value {
    let ports = json!([{"name": "http-web", "port": 80, "targetPort": 8080}]);
    object("v1", "Service", name, json!({"selector": {"app": app}, "ports": ports}))
}

pub(crate) fn access_policy(name: &str, (kind, target): (&str, &str), mut spec: Value) -> Value {
    spec["targetRefs"] = json!([{"group": "", "kind": kind, "name": target}]);
    object("corelane.dev/v1", "AccessPolicy", name, spec)
}

/// An Ingress that sends all requests for a host to a Service.
pub(crate) fn ingress(host: &str, service: &str) -> Value {
    let backend = json!({"service": {"name": service, "port": {"number": 80}}});
    let paths = json!([{"path": "/", "pathType": "Prefix", "backend": backend}]);
    let spec = json!({"ingressClassName": "corelane", "rules": [{"host": host, "http": {"paths": paths}}]});
    object("networking.k8s.io/v1", "Ingress", service, spec)
}
