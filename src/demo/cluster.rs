//! Starts the nodes and sidecars of the demo, and applies its documents.

use std::fs;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::time::{Duration, Instant};

use controlplane::api::{
    CallError, Client, Invitation, ServerAddress, Status, TOKEN_FILE, Written,
};
use documents::light_member::Role;
use jobs::{JobList, JobRequest, JobResponse, NewTask};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::runtime::Handle;

use super::process::{Launcher, Process};
use super::services::{self, Instance, SERVICES};
use super::{DemoError, cache_traffic};

/// The index of the demo node that becomes the cache's first primary. It is not node 0, which
/// serves the web console, so that the console stays reachable when the user kills the primary.
const FIRST_PRIMARY: usize = 1;

const START_ATTEMPTS: u32 = 4;
const RETRY_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_DELAY: Duration = Duration::from_millis(100);

const ACCESS_FILE: &str = "admin-access";
const SHOP: &str = include_str!("shop.yaml");
const JOBS: &str = include_str!("jobs.yaml");
/// Number of tasks in the demo's queue, which last for over an hour at its rate.
const MAIL_TASKS: usize = 500;
const KEYSPACE: &str = include_str!("keyspace.yaml");

pub(super) struct Node {
    /// The node's ID in the cluster. IDs may have gaps, because a retried join uses up one.
    pub(super) number: u64,
    pub(super) process: Process,
    pub(super) resp: SocketAddr,
    pub(super) http: SocketAddr,
    pub(super) admin: SocketAddr,
}

pub(super) struct Cluster {
    pub(super) nodes: Vec<Node>,
    /// The node ID of the cache's initial primary.
    pub(super) primary: u64,
    sidecars: Vec<Process>,
}

fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

fn words(line: &str) -> Vec<String> {
    line.split_whitespace().map(str::to_owned).collect()
}

impl Node {
    /// Starts the node with the given index, on its default ports where they are free.
    fn start(
        launcher: &Launcher,
        index: u16,
        join: Option<&str>,
        free_ports: bool,
    ) -> Result<Self, DemoError> {
        let name = format!("node-{}", index + 1);
        let access = join.map_or(String::new(), |_| format!("--admin-access {ACCESS_FILE}"));
        let arguments = |[resp, http, admin]: [SocketAddr; 3]| {
            words(&format!(
                "serve --shards 1 --data-dir {name} --resp {resp} --http {http} --admin {admin} \
                 --cluster off --peer 127.0.0.1:0 {access}"
            ))
        };
        let address = |first_port: u16| {
            let default = loopback(first_port + index);
            if !free_ports && TcpListener::bind(default).is_ok() { default } else { loopback(0) }
        };
        let mut wanted = [6379, 8080, 9901].map(address);
        let mut attempt = 1;
        let (mut process, log) = loop {
            let mut process = launcher.spawn(&name, arguments(wanted), join.map(str::to_owned))?;
            match process.wait_until_ready(launcher) {
                // Another program may have taken a port since the probe, or the leader was too busy.
                Err(DemoError::Start { .. }) if attempt < START_ATTEMPTS => {
                    (wanted, attempt) = ([loopback(0); 3], attempt + 1);
                }
                log => break (process, log?),
            }
        };
        let [resp, http, admin] =
            [log.address("resp")?, log.address("http")?, log.address("admin")?];
        process.restart_with(arguments([resp, http, admin]));
        let stats: Value =
            Client::new(ServerAddress::Plain(admin), None, None)?.get("/api/v1/stats")?;
        // The first node has no number until it founds the cluster.
        let number = stats["node"].as_str().and_then(|name| name.parse().ok());
        Ok(Self { number: number.unwrap_or(u64::from(index) + 1), process, resp, http, admin })
    }
}

impl Cluster {
    pub(super) fn start(
        launcher: &Launcher,
        free_ports: bool,
        runtime: &Handle,
    ) -> Result<Self, DemoError> {
        let mut nodes = vec![Node::start(launcher, 0, None, free_ports)?];
        let client = Client::new(ServerAddress::Plain(nodes[0].admin), None, None)?;
        let api = Api { client, launcher };
        let Invitation { join, .. } = api.post("/api/v1/cluster/token", &())?;
        share_token(launcher.directory())?;
        for index in 1..3 {
            nodes.push(Node::start(launcher, index, Some(&join), free_ports)?);
        }
        // The only node that has keys becomes the primary.
        cache_traffic::fill(nodes[FIRST_PRIMARY].resp)?;

        let job_server = services::start_job_server(runtime)?;
        api.apply("shop.yaml", SHOP)?;
        let sidecars = start_sidecars(launcher, &api, runtime)?;
        api.apply("keyspace.yaml", KEYSPACE)?;
        api.apply("jobs.yaml", &JOBS.replace("JOB_SERVER", &job_server.to_string()))?;
        // A change for the console's history.
        api.apply("shop.yaml", &SHOP.replace("rate: 2, burst: 5", "rate: 5, burst: 10"))?;
        for job in ["export-orders", "sync-rates"] {
            api.post::<JobResponse>("/api/v1/jobs", &JobRequest::Run(job.into()))?;
        }
        let mail = |number| NewTask {
            id: Some(format!("customer-{number}")),
            body: Some(format!("Welcome, customer {number}!")),
            ..NewTask::default()
        };
        let tasks = (1..=MAIL_TASKS).map(mail).collect();
        api.post::<JobResponse>(
            "/api/v1/jobs",
            &JobRequest::Enqueue { job: "welcome-mail".into(), tasks },
        )?;
        let primary = api.wait_for_replicas(nodes.len())?;
        // The failed first run stays in the history, and the demo starts without a problem.
        api.wait_for_runs("sync-rates")?;
        api.post::<JobResponse>("/api/v1/jobs", &JobRequest::Run("sync-rates".into()))?;
        api.wait_for_runs("sync-rates")?;
        Ok(Self { primary, nodes, sidecars })
    }

    pub(super) fn processes(&mut self) -> impl Iterator<Item = &mut Process> {
        self.nodes.iter_mut().map(|node| &mut node.process).chain(&mut self.sidecars)
    }
}

/// Writes the hash of the first demo node's admin token into the other nodes' credentials file, so
/// that the token works in all web consoles.
fn share_token(directory: &Path) -> io::Result<()> {
    let token = fs::read_to_string(directory.join("node-1").join(TOKEN_FILE))?;
    let hash = hex::encode(Sha256::digest(token.trim()));
    fs::write(directory.join(ACCESS_FILE), format!("demo admin sha256:{hash}\n"))
}

/// A client for the admin API of the first demo node.
struct Api<'a> {
    client: Client,
    launcher: &'a Launcher,
}

impl Api<'_> {
    /// Sends a POST request. Retries, since on a busy machine the new cluster may lack a leader or
    /// its voters.
    fn post<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> Result<T, DemoError> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        while !self.launcher.is_interrupted() {
            match self.client.post(path, body) {
                Err(CallError::Refused(rejection)) if !rejection.errors.is_empty() => {
                    let errors: Vec<_> =
                        rejection.errors.into_iter().map(|error| error.text).collect();
                    return Err(DemoError::Documents(errors.join("; ")));
                }
                Err(_) if Instant::now() < deadline => std::thread::sleep(RETRY_DELAY),
                result => return Ok(result?),
            }
        }
        Err(DemoError::Interrupted)
    }

    /// Waits until `copies` nodes hold the cache's keys, so that it survives the loss of a node.
    /// Returns the primary's node ID.
    fn wait_for_replicas(&self, copies: usize) -> Result<u64, DemoError> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        while !self.launcher.is_interrupted() {
            let Status { nodes, .. } = self.client.get("/api/v1/status").unwrap_or_default();
            let mut caches = nodes.into_iter().filter_map(|node| node.cache);
            match caches.find(|cache| cache.copies >= copies).and_then(|cache| cache.primary) {
                Some(primary) => return Ok(primary),
                None if Instant::now() > deadline => return Err(DemoError::Replication),
                None => std::thread::sleep(RETRY_DELAY),
            }
        }
        Err(DemoError::Interrupted)
    }

    /// Waits until a job has no active run, or until the retry timeout.
    fn wait_for_runs(&self, job: &str) -> Result<(), DemoError> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        while !self.launcher.is_interrupted() {
            let list = self.client.get::<JobList>(&format!("/api/v1/jobs?job={job}"));
            if list.is_ok_and(|list| list.jobs.iter().all(|job| job.active == 0))
                || Instant::now() > deadline
            {
                return Ok(());
            }
            std::thread::sleep(RETRY_DELAY);
        }
        Err(DemoError::Interrupted)
    }

    fn apply(&self, file: &str, text: &str) -> Result<(), DemoError> {
        let request = json!({"files": [{"name": file, "text": text}]});
        self.post::<Written>("/api/v1/apply", &request).map(drop)
    }
}

fn sidecar_arguments(instance: &Instance, upstream_ports: &[u16]) -> Vec<String> {
    let port = instance.address.port();
    let mut line = format!("sidecar --inbound 127.0.0.1:0 --admin off --port 80:{port}/http");
    for (callee, port) in instance.service.callees().zip(upstream_ports) {
        line += &format!(" --upstream {port}={callee}");
    }
    words(&line)
}

fn start_sidecars(
    launcher: &Launcher,
    api: &Api<'_>,
    runtime: &Handle,
) -> Result<Vec<Process>, DemoError> {
    let mut starting = Vec::new();
    for service in &SERVICES {
        let request = json!({"role": Role::Service, "name": service.name});
        let Invitation { join, .. } = api.post("/api/v1/cluster/role-token", &request)?;
        for number in 1..=service.instances {
            let instance = Instance::start(service, runtime)?;
            let arguments = sidecar_arguments(&instance, &vec![0; service.calls.len()]);
            let name = format!("sidecar-{}-{number}", service.name);
            starting.push((launcher.spawn(&name, arguments, Some(join.clone()))?, instance));
        }
    }
    let connect = |(mut sidecar, instance): (Process, Instance)| {
        let log = sidecar.wait_until_ready(launcher)?;
        let upstreams =
            instance.service.callees().map(|name| log.address(&format!("upstream {name}")));
        let upstreams = upstreams.collect::<Result<Vec<_>, _>>()?;
        let ports: Vec<_> = upstreams.iter().map(SocketAddr::port).collect();
        sidecar.restart_with(sidecar_arguments(&instance, &ports));
        instance.set_upstreams(upstreams);
        Ok(sidecar)
    };
    starting.into_iter().map(connect).collect()
}
