//! Starts the API server, installs the chart, and runs the chart's Deployments.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use serde_json::{Value, json};

use super::process::public_binary;
use super::{Container, LIMIT, Process, SYSTEM};
use crate::http_node::Folder;
use crate::{eventually, machines, root, tools};

/// A Kubernetes API server that is private to one test.
pub struct ApiServer {
    server: Option<Process>,
    /// `kubectl proxy`, which gives the test plain HTTP with the rights of an administrator.
    proxy: Option<Process>,
    _etcd: Process,
    program: PathBuf,
    dir: Folder,
}

impl ApiServer {
    /// Starts etcd and the Kubernetes API server in the current network namespace, which must be
    /// that of the first simulated machine.
    pub fn start() -> Self {
        let dir = Folder::new();
        let etcd = Process::start(Command::new(tools::kubernetes("etcd")).arg("--unsafe-no-fsync"));
        let mut openssl = Command::new("openssl");
        openssl.args(["ecparam", "-genkey", "-noout", "-name", "prime256v1", "-out"]);
        tools::must(openssl.arg(dir.path("accounts.key")), LIMIT);
        dir.write("tokens", "admin,admin,1,system:masters\n");
        let program = public_binary(&dir);
        let mut api = Self { server: None, proxy: None, _etcd: etcd, program, dir };
        api.resume();
        api
    }

    /// Kills the API server. Its data stay in etcd.
    pub fn stop(&mut self) {
        (self.server, self.proxy) = (None, None);
    }

    /// Starts the API server, and waits until it is ready.
    pub fn resume(&mut self) {
        let (dir, host) = (self.dir.0.display(), machines::address(0));
        let flags = format!(
            "--etcd-servers=http://127.0.0.1:2379 --cert-dir={dir} --bind-address={host} \
             --advertise-address={host} --endpoint-reconciler-type=none --authorization-mode=RBAC \
             --service-cluster-ip-range=10.96.0.0/16 --token-auth-file={dir}/tokens \
             --service-account-key-file={dir}/accounts.key --enable-priority-and-fairness=false \
             --service-account-signing-key-file={dir}/accounts.key \
             --service-account-issuer=https://kubernetes.default.svc \
             --feature-gates=SizeBasedListCostEstimate=false"
        );
        let mut server = Command::new(tools::kubernetes("kube-apiserver"));
        server.args(flags.split_whitespace());
        // Startup is CPU-heavy, and the server exits if it is too slow. So start only one at a
        // time, and restart it if it exits.
        static STARTING: Mutex<()> = Mutex::new(());
        let _turn = STARTING.lock().unwrap_or_else(PoisonError::into_inner);
        eventually("the API server is ready", 2 * LIMIT, || {
            std::thread::sleep(Duration::from_millis(100));
            self.server.take_if(Process::has_ended);
            self.server.get_or_insert_with(|| Process::start(&server));
            // The server writes its certificate before it listens.
            if self.proxy.is_none() && std::net::TcpStream::connect((&*host, 6443)).is_ok() {
                self.proxy =
                    Some(Process::start(self.client("kubectl").args(["proxy", "--port=8001"])));
            }
            self.is_ready()
        });
    }

    /// Writes a file that every user may read.
    pub fn publish(&self, name: &str, text: &str) -> PathBuf {
        let file = self.dir.write(name, text);
        fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).expect("chmod");
        file
    }

    fn kubeconfig(&self, name: &str, token: &str) -> PathBuf {
        let certificate =
            fs::read_to_string(self.dir.path("apiserver.crt")).expect("a certificate");
        let cluster = json!({
            "server": format!("https://{}:6443", machines::address(0)),
            "certificate-authority": self.publish("ca.crt", &certificate),
        });
        let config = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "test",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        });
        self.publish(&format!("{name}.kubeconfig"), &config.to_string())
    }

    /// Builds a `kubectl` or `helm` command that runs as the administrator of this API server.
    pub fn client(&self, program: &str) -> Command {
        let mut command = Command::new(tools::kubernetes(program));
        command.env_clear().env("HOME", &self.dir.0);
        command.arg("--kubeconfig").arg(self.kubeconfig("admin", "admin"));
        command
    }

    /// Installs or upgrades a release of the chart in [`SYSTEM`]. `values` are as for `--set`.
    #[track_caller]
    pub fn install_chart(&self, release: &str, values: &[&str]) {
        let mut helm = self.client("helm");
        helm.args(["upgrade", "--install", "--create-namespace", "--namespace", SYSTEM, release]);
        helm.arg(root().join("packaging/helm/corelane"));
        tools::must(helm.args(values.iter().flat_map(|value| ["--set", value])), LIMIT);
    }

    /// Installs CRDs for kinds of the Gateway API. They accept any content and set no defaults, unless
    /// `CORELANE_GATEWAY_CRDS` names a folder with the official ones.
    #[track_caller]
    pub fn install_gateway_api(&self, kinds: &[&str]) {
        for kind in kinds {
            let plural = super::objects::plural(kind);
            let name = format!("{plural}.gateway.networking.k8s.io");
            let definition = match std::env::var("CORELANE_GATEWAY_CRDS") {
                Ok(dir) => {
                    fs::read_to_string(format!("{dir}/gateway.networking.k8s.io_{plural}.yaml"))
                        .expect("the official CRD")
                }
                Err(_) => open_definition(&name, kind, &plural).to_string(),
            };
            self.apply_text("CustomResourceDefinition", &name, &definition);
            self.wait_for("CustomResourceDefinition", &name, "Established=True");
            // Helm looks up kinds through API discovery.
            eventually("discovery has the kind", LIMIT, || {
                self.send("GET", "/apis/gateway.networking.k8s.io/v1", "")
                    .1
                    .contains(&format!("\"{plural}\""))
            });
        }
    }

    /// The only container of a Deployment in the chart's namespace ([`SYSTEM`]), with a kubeconfig
    /// for its ServiceAccount.
    #[track_caller]
    pub fn container_of(&self, deployment: &str) -> Container {
        let pod =
            &self.get("Deployment", &format!("{SYSTEM}/{deployment}"))["spec"]["template"]["spec"];
        let account = pod["serviceAccountName"].as_str().expect("a service account");
        let token = self.token(&format!("{SYSTEM}/{account}"), &json!({}));
        let mut container = Container::of(pod, "corelane");
        container.args.push(format!("--kubeconfig={}", self.kubeconfig(account, &token).display()));
        container
    }

    /// Runs a container's command as a plain process, in the calling thread's network namespace.
    pub fn run(&self, container: &Container) -> Process {
        container.run(&self.program)
    }
}

fn open_definition(name: &str, kind: &str, plural: &str) -> Value {
    let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": name, "annotations": {"api-approved.kubernetes.io": "unapproved"}},
        "spec": {
            "group": "gateway.networking.k8s.io",
            "scope": if kind == "GatewayClass" { "Cluster" } else { "Namespaced" },
            "names": {"kind": kind, "plural": plural},
            "versions": [{
                "name": "v1",
                "served": true,
                "storage": true,
                "subresources": {"status": {}},
                "schema": {"openAPIV3Schema": schema},
            }],
        },
    })
}
