//! Joining a cluster: a node presents a token or proves the shared secret, and gets a node ID and a
//! certificate.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, TcpListener};
use std::path::Path;
use std::str::FromStr;
use std::time::Duration;

use documents::configuration::{AuditEntry, Writer};
use net::light::LightJoin;
use raft::now_ms;
use raft::peer::{
    Caller, Fingerprint, Identity, JoinToken, NodeKey, SharedSecret, call_before_joining,
    fingerprint, is_cluster_at,
};
use serde::{Deserialize, Serialize};

use super::NODES;
use super::advertised;
use super::features::PROXY_ONLY;
use super::files::{Files, Saved};
use super::machine::{Command, Response};
use super::member::{JOIN, JOIN_PROXY_ONLY, Member, ONLY_MEMBERS, lock};

/// How long the cluster may take to admit a node.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of checking whether a join token belongs to another cluster. It is short because the
/// check delays the startup of a member that still has an old token in its flags.
const SHORT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum nodes contacted while following redirections to the leader.
const HOPS: usize = 4;

/// A join token with a member's address: `TOKEN@HOST:PORT`, as `corelane cluster token` prints it.
#[derive(Clone, PartialEq, Eq)]
pub struct Join {
    token: JoinToken,
    address: String,
}

impl Join {
    /// The address of the node that printed the token.
    pub(crate) fn address(&self) -> &str {
        &self.address
    }
}

/// Hides the token from logs.
impl fmt::Debug for Join {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "...@{}", self.address)
    }
}

impl FromStr for Join {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || "expected TOKEN@HOST:PORT, as `corelane cluster token` prints it".to_owned();
        if let Ok(LightJoin { token, .. }) = text.parse() {
            return Err(format!(
                "this token is for a {}, not for a node; `corelane cluster token` without a role makes one",
                token.role()
            ));
        }
        let (token, address) = text.split_once('@').ok_or_else(wrong)?;
        let port = address.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
        if port.is_none() {
            return Err(wrong());
        }
        Ok(Self { token: token.parse()?, address: address.into() })
    }
}

/// A new node's request to join.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct JoinRequest {
    token: String,
    public_key: Vec<u8>,
    /// The IP address that the joining node advertises to its peers; `None` to use the source
    /// address of its connection.
    ip: Option<IpAddr>,
    port: u16,
    /// The host name that other nodes should use instead of an IP address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    host: Option<String>,
    /// The joining node's feature level (compatibility version). Older releases omit it, which
    /// reads as 0.
    #[serde(default)]
    feature_level: u32,
    /// A MAC of this request under the cluster's shared secret, sent instead of a token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    proof: Option<Vec<u8>>,
}

impl JoinRequest {
    /// The address covered by the MAC in `proof`.
    fn signed_address(&self) -> String {
        advertised(self.host.as_deref(), self.ip.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), self.port)
    }
}

/// A node that wants to join.
pub(crate) struct Applicant<'a> {
    /// The node's peer port.
    pub(crate) listener: &'a TcpListener,
    /// The host name that other nodes should use instead of an IP address.
    pub(crate) host: Option<String>,
    pub(crate) is_proxy_only: bool,
}

/// The credential with which a node joins.
pub(super) enum Credential<'a> {
    Token(&'a JoinToken),
    Secret(&'a SharedSecret),
}

/// The response to a [`JoinRequest`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Admission {
    /// The node is now a member.
    Admitted {
        /// The new node's ID.
        node: u64,
        authorities: Vec<Vec<u8>>,
        certificate: Vec<u8>,
        until_ms: u64,
        address: String,
        /// The sequence number of the cluster's latest CA rotation step.
        trust: u64,
    },
    /// Redirects to the leader at this address.
    Ask(String),
}

impl Member {
    /// Admits a new node, or redirects it to the leader.
    pub(super) async fn admit(
        &self,
        caller: Caller,
        request: JoinRequest,
        is_proxy_only: bool,
    ) -> Result<Admission, String> {
        self.authorize(&request)?;
        let status = self.group.status();
        if !self.leads(&status) {
            let leader = status.leader.filter(|leader| *leader != self.id());
            let address = leader.and_then(|leader| status.members.get(&leader));
            return address
                .cloned()
                .map(Admission::Ask)
                .ok_or_else(|| "the cluster has no leader just now; try again, or see `corelane status` on a member".to_owned());
        }
        if request.feature_level < self.replicated.borrow().feature_level {
            return Err(
                "the cluster uses features that this version of Corelane lacks; upgrade it".into(),
            );
        }
        if is_proxy_only {
            self.require_feature(PROXY_ONLY).await.map_err(|error| error.to_string())?;
        }
        if status.members.len() == 1 {
            self.take_address(caller.reached).await?;
        }
        let ip = request.ip.unwrap_or(caller.from);
        let address = advertised(request.host.as_deref(), ip, request.port);
        if request.proof.is_some() {
            self.remove_predecessors(&address, &status).await?;
        }
        let new_node = if is_proxy_only { Command::NewProxyNode } else { Command::NewNode };
        let response =
            self.commit_with_retry(&new_node).await.map_err(|error| error.to_string())?;
        let Response::Node(node) = response else {
            return Err("the cluster gives no number".into());
        };
        let (certificate, until_ms) = self.certify(node, &request.public_key)?;
        self.group.add(node, &address).await.map_err(|error| error.to_string())?;
        tracing::info!("node {node} at {address} joins the cluster");
        let name = if request.proof.is_some() { "cluster secret" } else { "join token" };
        let writer = Writer { name: name.into(), from: caller.from.to_string() };
        let entry = AuditEntry::new(&writer, now_ms(), format!("cluster join {node} at {address}"));
        // The node is already a member, so it gets its certificate even if this fails.
        if let Err(error) = self.commit_with_retry(&Command::Record(entry)).await {
            tracing::warn!("cannot write the join of node {node} to the audit log: {error}");
        }
        let (authorities, trust) = {
            let saved = lock(&self.saved);
            (saved.identity.authorities.clone(), saved.trust)
        };
        Ok(Admission::Admitted { node, authorities, certificate, until_ms, address, trust })
    }

    fn authorize(&self, request: &JoinRequest) -> Result<(), String> {
        let Some(proof) = &request.proof else {
            let token: JoinToken = request.token.parse()?;
            let authority = self.signer().ok_or("this node has no vote; ask a voter")?;
            return token.check(&authority, now_ms()).map_err(|error| error.to_string());
        };
        let secret = self.endpoint.shared_secret().ok_or("this node has no cluster secret")?;
        let address = request.signed_address();
        match secret.verify(&[b"join", &request.public_key, address.as_bytes()], proof) {
            true => Ok(()),
            false => Err("this node has another cluster secret".into()),
        }
    }

    /// Changes this node's advertised peer address to `ip`. The node that bootstrapped the cluster
    /// uses this to adopt, for example, the address at which the first joining node reached it.
    pub(super) async fn take_address(&self, ip: IpAddr) -> Result<(), String> {
        let saved = {
            let mut saved = lock(&self.saved);
            let address = advertised(saved.host.as_deref(), ip, saved.listen.port());
            if saved.address == address {
                return Ok(());
            }
            saved.address = address;
            saved.clone()
        };
        self.group
            .set_address(saved.identity.node, &saved.address)
            .await
            .map_err(|e| e.to_string())?;
        self.files.save(&saved).map_err(|error| error.to_string())
    }
}

/// Checks `--join` on a node that is already a member. The flag is ignored, so that restarts can
/// keep the first command line.
///
/// # Errors
/// If the token belongs to another cluster that is reachable.
pub(crate) fn check_join(directory: &Path, join: &Join, saved: &Saved) -> Result<(), String> {
    let is_ours = |authority: &Vec<u8>| fingerprint(authority) == join.token.authority;
    if saved.identity.authorities.iter().any(is_ours) {
        return Ok(());
    }
    // The token is from another cluster, or from before a CA rotation.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| error.to_string())?;
    let leave = format!("corelane cluster leave {}", directory.display());
    if runtime.block_on(is_cluster_at(&join.address, join.token.authority, SHORT_TIMEOUT)) {
        return Err(format!(
            "this node belongs to another cluster; `{leave}` takes it out of that one, and moves its \
             configuration aside"
        ));
    }
    tracing::warn!(
        "--join has no effect: this node belongs to a cluster already. To let it join another one, stop it and \
         run `{leave}`"
    );
    Ok(())
}

/// Joins a cluster and stores the new identity.
///
/// # Errors
/// If the cluster is unreachable or rejects the token.
pub(crate) fn join(
    directory: &Path,
    join: &Join,
    applicant: &Applicant<'_>,
) -> Result<Saved, String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let (member, token) =
        ((join.address.clone(), join.token.authority), Credential::Token(&join.token));
    runtime
        .map_err(|error| error.to_string())?
        .block_on(request_admission(directory, member, token, applicant))
}

/// Joins through the member at `address`, whose CA has the fingerprint `authority`.
pub(super) async fn request_admission(
    directory: &Path,
    (mut address, authority): (String, Fingerprint),
    credential: Credential<'_>,
    applicant: &Applicant<'_>,
) -> Result<Saved, String> {
    let host = applicant.host.clone();
    let proxy_only = applicant.is_proxy_only;
    let rpc = if proxy_only { JOIN_PROXY_ONLY } else { JOIN };

    let text = |error: std::io::Error| error.to_string();
    let listen = applicant.listener.local_addr().map_err(text)?;
    let key = NodeKey::create()?;
    let mut request = JoinRequest {
        token: String::new(),
        proof: None,
        public_key: key.public(),
        ip: Some(listen.ip()).filter(|ip| !ip.is_unspecified()),
        port: listen.port(),
        host: host.clone(),
        feature_level: super::features::LEVEL,
    };
    match credential {
        Credential::Token(token) => request.token = token.to_string(),
        Credential::Secret(secret) => {
            let own = request.signed_address();
            request.proof = Some(secret.sign(&[b"join", &request.public_key, own.as_bytes()]));
        }
    }
    let body = serde_json::to_vec(&request).map_err(|error| error.to_string())?;
    for hop in 0..HOPS {
        let call = call_before_joining(&address, authority, (NODES, rpc), &body, TIMEOUT);
        let response = call.await.map_err(|error| match error.to_string() {
            reason if reason.contains(ONLY_MEMBERS) => {
                format!("--proxy-only needs a newer version of Corelane at {address}; upgrade all nodes first")
            }
            // A response of the leader has no kind.
            reason if hop > 0 && error.kind() != std::io::ErrorKind::Other => format!(
                "the cluster's last leader does not respond at {address}: {reason}. A join needs a \
                 quorum; see `corelane status` on a member"
            ),
            reason => format!("{address}: {reason}"),
        })?;
        match serde_json::from_slice(&response).map_err(|error| error.to_string())? {
            Admission::Ask(leader) => address = leader,
            Admission::Admitted { node, authorities, certificate, until_ms, address, trust } => {
                let key = key.to_der();
                let identity = Identity { node, authorities, certificate, until_ms, key };
                let saved = Saved { identity, listen, address, trust, host, proxy_only };
                super::stopped::archive_interrupted_bootstrap(directory).map_err(text)?;
                Files::new(directory).and_then(|files| files.save(&saved)).map_err(text)?;

                warn_about_own_tasks(directory);
                return Ok(saved);
            }
        }
    }
    Err("the cluster changes its leader too often; try again".into())
}

/// A cluster adopts only the tasks of its first node. Those of a joining node stay in its own log.
fn warn_about_own_tasks(directory: &Path) {
    let tasks = jobs::count_standalone_tasks(directory);
    if tasks > 0 {
        tracing::warn!(
            tasks,
            "the cluster does not run the tasks that this node had before it joined. To run them, \
             remove and stop the node, run `corelane cluster leave {}`, and start it alone with \
             their jobs",
            directory.display()
        );
    }
}
