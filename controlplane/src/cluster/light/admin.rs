//! Admin operations on workers and sidecars: creating and revoking tokens, and listing instances.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use documents::light_member::{Claims, InvalidName, MemberName, Right, Role};
use documents::resources::is_server_name;
use net::light::RoleToken;
use net::runtime::random;
use raft::now_ms;
use raft::peer::Authority;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{MeshCommand, TokenList, TokenStatus};
use crate::cluster::features::{Feature, FeatureError};
use crate::cluster::machine::{Command, Response};
use crate::cluster::member::Member;
use crate::cluster::{Cluster, ClusterError};
use crate::mesh::AppProtocol;

const LIGHT_MEMBERS: Feature = Feature { name: "a token with a role", level: 1 };
const RIGHTS: Feature = Feature { name: "--share", level: 5 };
const TOKEN_IDS: Feature = Feature { name: "a token with an ID", level: 6 };
/// How long this node may take to apply a command that the leader has committed.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum length of a trust domain. It leaves room for a port, a name and a namespace in a TLS
/// server name.
const MAX_DOMAIN_BYTES: usize = 100;
/// Maximum number of other nodes whose addresses a token carries.
const MAX_TOKEN_NODES: usize = 4;

/// Body of `POST /api/v1/cluster/role-token`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RoleTokenRequest {
    /// The role that the token grants.
    pub role: Role,
    /// The service, or the name by which worker tokens are revoked.
    pub name: MemberName,
    /// Seconds for which members can join with the token; none for no limit.
    pub valid_seconds: Option<u64>,
    /// The cluster's trust domain. Only the first token can set it.
    #[serde(default)]
    pub trust_domain: Option<String>,
}

/// Body of `POST /api/v1/cluster/revoke`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RevokeRequest {
    /// The name in the tokens.
    pub name: MemberName,
    /// Revokes only these rights of the tokens of `cluster/NAME`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub share: Vec<Right>,
}

/// Body of `POST /api/v1/cluster/tokens/revoke`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RevokeTokenRequest {
    /// The ID of the token, as `GET /api/v1/cluster/tokens` lists it.
    pub id: String,
}

/// Body of `POST /api/v1/cluster/export`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ExportRequest {
    /// The name that this cluster is to have in other clusters.
    pub name: String,
    /// The rights of the token.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub share: Vec<Right>,
}

/// Response of `GET /api/v1/instances`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct InstanceList {
    /// The instances, sorted by service and address.
    pub items: Vec<InstanceStatus>,
}

/// One instance of a service.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct InstanceStatus {
    /// The service.
    pub service: MemberName,
    /// The instance's SPIFFE ID.
    pub identity: String,
    /// The inbound port of the instance's sidecar.
    pub address: SocketAddr,
    /// The ports of the Service that the instance serves.
    pub ports: BTreeMap<u16, AppProtocol>,
    /// Whether the instance's program passes the health check.
    pub ready: bool,
    /// The `--zone` of the instance's sidecar, if it has one.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub zone: String,
}

/// Why a token is not created or revoked.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RoleError {
    #[error("the name {0} is reserved for the nodes")]
    Reserved(MemberName),
    #[error("there has never been a token for {0}")]
    UnknownName(MemberName),
    #[error("there is no token with the ID {0:?}; `corelane cluster tokens` lists them")]
    UnknownId(String),
    #[error(
        "no token of {0} has ever had --share {1}; those of `cluster export NAME` are named cluster/NAME"
    )]
    UnknownRight(MemberName, Right),
    #[error(
        "--trust-domain: expected a DNS name of at most 100 lowercase characters, as in example.org"
    )]
    InvalidDomain,
    #[error("--trust-domain: the cluster already has the trust domain {0}, which cannot change")]
    OtherDomain(String),
    #[error("RemoteCluster {0}: spec.trustDomain: {1} is the trust domain of this cluster")]
    OwnDomain(String, String),
    #[error("expected a name of at most 63 lowercase letters, digits and dashes, as in east")]
    ClusterName(#[from] InvalidName),
    #[error("{0}")]
    Feature(#[from] FeatureError),
    #[error("{0}")]
    Cluster(ClusterError),
}

fn failed(reason: impl Into<String>) -> RoleError {
    RoleError::Cluster(ClusterError::Failed(reason.into()))
}

impl Member {
    async fn change_mesh(&self, command: MeshCommand) -> Result<Response, RoleError> {
        self.require_feature(LIGHT_MEMBERS).await?;
        self.commit_with_retry(&Command::Mesh(command)).await.map_err(RoleError::Cluster)
    }

    /// Returns the token anchor, the CA that signs role tokens. The first call creates it and sets
    /// the trust domain.
    async fn anchor(&self, domain: Option<&str>) -> Result<Authority, RoleError> {
        let is_valid =
            |it: &str| is_server_name(it) && it.len() <= MAX_DOMAIN_BYTES && !it.ends_with('.');
        if domain.is_some_and(|domain| !is_valid(domain)) {
            return Err(RoleError::InvalidDomain);
        }
        if self.replicated.borrow().mesh.is_unused() {
            let random = || format!("c{:012x}.corelane", random() >> 16);
            let domain = domain.map_or_else(random, str::to_owned);
            self.change_mesh(MeshCommand::Begin(Authority::create().map_err(failed)?, domain))
                .await?;
        }
        let mut replicated = self.replicated.clone();
        let applied = replicated.wait_for(|state| !state.mesh.is_unused());
        let _ = tokio::time::timeout(APPLY_TIMEOUT, applied).await;
        let mesh = self.replicated.borrow().mesh.clone();
        let anchor = mesh.anchor.clone().ok_or_else(|| failed("this node is behind; try again"))?;
        if domain.is_some_and(|domain| domain != mesh.trust_domain) {
            return Err(RoleError::OtherDomain(mesh.trust_domain.clone()));
        }
        Ok(anchor)
    }

    /// The generation that new tokens of `name` must carry. It comes from the leader, since this
    /// node may not have seen a revocation.
    async fn generation(&self, name: MemberName) -> Result<u64, RoleError> {
        match self.change_mesh(MeshCommand::Invite(name)).await? {
            Response::Revision(generation) => Ok(generation),
            _ => Err(failed("the leader does not know tokens with a role")),
        }
    }

    pub(super) async fn role_token(
        &self,
        request: &RoleTokenRequest,
        share: &[Right],
    ) -> Result<(RoleToken, String), RoleError> {
        let RoleTokenRequest { role, name, valid_seconds, trust_domain } = request.clone();
        if name == MemberName::gateway() {
            return Err(RoleError::Reserved(name));
        }
        let anchor = self.anchor(trust_domain.as_deref()).await?;
        let (generation, mut rights) = (self.generation(name.clone()).await?, BTreeMap::new());
        for right in share {
            self.require_feature(RIGHTS).await?;
            rights.insert(*right, self.generation(name.of_right(*right)).await?);
        }
        let expires = valid_seconds.map(|valid| now_ms().div_ceil(1_000).saturating_add(valid));
        let address = self.address_for_others().await.map_err(failed)?;
        // A RemoteCluster lists the addresses itself.
        let others = self.group.status().members.into_iter();
        let others = others.filter(|(node, _)| *node != self.id() && role != Role::Cluster);
        let nodes = others.map(|(_, address)| address).take(MAX_TOKEN_NODES).collect();

        let has_id = self.enable_feature(TOKEN_IDS).await;
        let id = has_id.then(|| format!("{:016x}", random()));
        let claims =
            Claims { role, name, generation, expires, nodes, rights, id, start_expires: None };
        if let Some(token) = TokenStatus::new(&claims, now_ms() / 1_000) {
            self.change_mesh(MeshCommand::AddToken(token)).await?;
        }

        Ok((RoleToken::sign(&anchor, claims), address))
    }
}

impl Cluster {
    /// Creates `TOKEN@HOST:PORT` for a light member.
    pub(crate) fn role_token(&self, request: &RoleTokenRequest) -> Result<String, RoleError> {
        let (token, address) = self.runtime.block_on(self.member.role_token(request, &[]))?;
        Ok(format!("{token}@{address}"))
    }

    /// Revokes all existing role tokens issued for a name.
    pub(crate) fn revoke(&self, name: &MemberName) -> Result<(), RoleError> {
        let revoke = self.member.change_mesh(MeshCommand::Revoke(name.clone()));
        match self.runtime.block_on(revoke)? {
            Response::Done => Ok(()),
            _ => Err(RoleError::UnknownName(name.clone())),
        }
    }

    /// The tokens that have an ID, as this node knows them.
    pub(crate) fn tokens(&self) -> TokenList {
        let tokens = self.member.replicated.borrow().mesh.tokens.clone();
        tokens.list(now_ms() / 1_000)
    }

    /// Revokes the token with this ID.
    pub(crate) fn revoke_token(&self, id: &str) -> Result<(), RoleError> {
        let response = self.runtime.block_on(async {
            self.member.require_feature(TOKEN_IDS).await?;
            self.member.change_mesh(MeshCommand::RevokeToken(id.into())).await
        })?;

        match response {
            Response::Done => Ok(()),
            _ => Err(RoleError::UnknownId(id.into())),
        }
    }

    /// Revokes one right of all tokens that were exported under a name.
    pub(crate) fn revoke_right(&self, name: &MemberName, right: Right) -> Result<(), RoleError> {
        let unknown = RoleError::UnknownRight(name.clone(), right);
        if name.namespace() != "cluster" {
            return Err(unknown);
        }
        self.revoke(&name.of_right(right)).map_err(|error| match error {
            RoleError::UnknownName(_) => unknown,
            error => error,
        })
    }

    /// The instances of all services, as this node knows them.
    pub(crate) fn instances(&self) -> InstanceList {
        let mesh = self.member.replicated.borrow().mesh.clone();
        let mut items = Vec::new();
        for (name, service) in
            mesh.services.iter().filter(|(name, _)| **name != MemberName::gateway())
        {
            items.extend(service.distinct_instances().into_iter().map(|instance| InstanceStatus {
                service: name.clone(),
                identity: name.spiffe_id(&mesh.trust_domain),
                address: instance.address,
                ports: instance.ports,
                ready: instance.ready,
                zone: instance.zone,
            }));
        }
        InstanceList { items }
    }
}
