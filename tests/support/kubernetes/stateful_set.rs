//! Runs the container of a rendered StatefulSet as a process, since no kubelet runs in the tests.

use std::fs;
use std::os::unix::fs::chown;
use std::process::Command;

use serde_json::Value;

use super::{LIMIT, Process};
use crate::http_node::Folder;
use crate::machines::Machines;
use crate::node::binary;
use crate::tools;

/// A shell script that bind-mounts a pod's hosts file and the binary, whose original path the pod's
/// user may be unable to access.
const ENTER: &str =
    r#"mount --bind "$1" /etc/hosts && mount --bind "$2" "$3" && shift 3 && exec "$@""#;

/// The Kubernetes objects of a Helm release with a StatefulSet, and the files that its pods mount.
pub struct StatefulSet {
    objects: Vec<Value>,
    dir: Folder,
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("no string: {value}"))
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

impl StatefulSet {
    /// Prepares the volumes of the StatefulSet among the rendered `objects` of a release.
    pub fn new(objects: Vec<Value>) -> Self {
        let set = Self { objects, dir: Folder::new() };
        set.dir.write("corelane", "");
        set.dir.write("hosts", "");
        for volume in items(&set.pod_spec()["volumes"]) {
            let name = text(&volume["name"]);
            fs::create_dir(set.dir.path(name)).expect("a folder");
            let secret = volume["secret"]["secretName"].as_str();
            let object = match secret {
                Some(secret) => set.object("Secret", secret),
                None => set.object("ConfigMap", text(&volume["configMap"]["name"])),
            };
            for (key, value) in object["data"].as_object().expect("data") {
                let file = set.dir.write(&format!("{name}/{key}"), text(value));
                if secret.is_some() {
                    let mut decode = Command::new("base64");
                    let plain = tools::must(decode.arg("-d").arg(&file), LIMIT);
                    fs::write(file, plain).expect("write");
                }
            }
        }
        // The pod's user must read the files, whatever the umask is.
        tools::must(Command::new("chmod").args(["-R", "a+rX"]).arg(&set.dir.0), LIMIT);
        set
    }

    pub fn object(&self, kind: &str, name: &str) -> &Value {
        let found =
            self.objects.iter().find(|it| it["kind"] == kind && it["metadata"]["name"] == name);
        found.unwrap_or_else(|| panic!("the release has no {kind} {name}"))
    }

    fn manifest(&self) -> &Value {
        self.objects.iter().find(|it| it["kind"] == "StatefulSet").expect("a StatefulSet")
    }

    fn pod_spec(&self) -> &Value {
        &self.manifest()["spec"]["template"]["spec"]
    }

    fn container(&self) -> &Value {
        &self.pod_spec()["containers"][0]
    }

    fn pod_name(&self, ordinal: usize) -> String {
        format!("{}-{ordinal}", text(&self.manifest()["metadata"]["name"]))
    }

    /// A file of a Secret or ConfigMap, as in `secret/password`.
    pub fn file(&self, path: &str) -> String {
        fs::read_to_string(self.dir.path(path)).expect("a mounted file")
    }

    /// The port and path of a probe, such as `readinessProbe`.
    pub fn probe(&self, kind: &str) -> (u16, &str) {
        let request = &self.container()[kind]["httpGet"];
        let port =
            items(&self.container()["ports"]).iter().find(|it| it["name"] == request["port"]);
        let port = port.and_then(|port| port["containerPort"].as_u64()).expect("a named port");
        (port as u16, text(&request["path"]))
    }

    /// Publishes the pods' addresses under the names that the headless Service gives them.
    pub fn publish(&self, addresses: &[String]) {
        let service = self.object("Service", text(&self.manifest()["spec"]["serviceName"]));
        assert_eq!(service["spec"]["clusterIP"], "None");
        assert_eq!(service["spec"]["publishNotReadyAddresses"], true);
        let [name, namespace] =
            ["name", "namespace"].map(|field| text(&service["metadata"][field]));
        let line = |(n, address): (usize, &String)| {
            format!("{address} {}.{name}.{namespace}.svc.cluster.local\n", self.pod_name(n))
        };
        let hosts: String = addresses.iter().enumerate().map(line).collect();
        fs::write(self.dir.path("hosts"), hosts).expect("write");
    }

    /// Deletes the persistent volume of a stopped pod.
    pub fn delete_volume(&self, ordinal: usize) {
        fs::remove_dir_all(self.dir.path(&self.pod_name(ordinal))).expect("remove the volume");
    }

    /// Starts a pod in the network namespace of `machine`. Mount paths in its arguments are
    /// replaced by local directories.
    pub fn start(&self, ordinal: usize, machines: &Machines, machine: usize) -> Process {
        let (name, container) = (self.pod_name(ordinal), self.container());
        let user = self.pod_spec()["securityContext"]["runAsUser"].as_u64().expect("a user");
        let volume = self.dir.path(&name);
        fs::create_dir_all(volume.join("lost+found")).expect("a volume");
        chown(&volume, Some(user as u32), None).expect("chown");

        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", ENTER, "sh"]).arg(self.dir.path("hosts"));
        command.arg(fs::canonicalize(binary()).expect("the binary")).arg(self.dir.path("corelane"));
        command.args(["setpriv", "--clear-groups", "--no-new-privs"]);
        command.args([format!("--reuid={user}"), format!("--regid={user}")]);
        command.args(["env", "--chdir=/"]).arg(self.dir.path(text(&container["command"][0])));
        let mut replacements = Vec::new();
        for variable in items(&container["env"]) {
            let value = match text(&variable["valueFrom"]["fieldRef"]["fieldPath"]) {
                "metadata.name" => name.clone(),
                "metadata.labels['topology.kubernetes.io/zone']" => String::new(),
                other => panic!("the stand-in for the kubelet lacks {other}"),
            };
            command.env(text(&variable["name"]), &value);
            replacements.push((format!("$({})", text(&variable["name"])), value));
        }
        let claim = &self.manifest()["spec"]["volumeClaimTemplates"][0]["metadata"]["name"];
        for mount in items(&container["volumeMounts"]) {
            let dir = if mount["name"] == *claim { &name } else { text(&mount["name"]) };
            let path = self.dir.path(dir).display().to_string();
            replacements.push((format!("={}", text(&mount["mountPath"])), format!("={path}")));
        }
        for arg in items(&container["args"]) {
            let replace = |arg: String, (from, to): &(String, String)| arg.replace(from, to);
            command.arg(replacements.iter().fold(text(arg).to_owned(), replace));
        }
        machines.on(machine, || Process::start(&command))
    }
}
