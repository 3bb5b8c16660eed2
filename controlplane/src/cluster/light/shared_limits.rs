//! Carries the calls between clusters that share rate limits. Their bodies belong to the data
//! plane; this module only checks the right, and knows where each RemoteCluster is.
//!
//! A response carries the other cluster's usage, too. So the caller also checks the right of the
//! token that the other cluster holds, or a revocation would end only half of the exchange.
//!
//! ```text
//! request    the caller's trust domain, as a line of JSON | body
//! response   the claims of the token for that trust domain, as a line of JSON | body
//! ```

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use documents::light_member::{Claims, Right};
use net::light::{LightClient, LightError, LightJoin, calls};
use net::runtime::random;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};

use super::catalog::Catalog;
use super::session::Session;
use crate::cluster::member::lock;
use crate::mesh::RemoteSpec;

const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of a request of a cluster that may share limits.
pub(super) const MAX_REQUEST_BYTES: u32 = 4 << 20;

/// Receives the response to a call between clusters.
pub type CallCompletion = Box<dyn FnOnce(io::Result<Vec<u8>>) + Send>;

/// Calls RemoteClusters about shared limits, on one connection to each.
#[derive(Clone, Debug)]
pub struct RemoteLimits {
    runtime: Handle,
    catalog: watch::Receiver<Arc<Catalog>>,
    /// The clients that have no call in flight, each with the document that it was made from.
    idle: Arc<Mutex<BTreeMap<String, (RemoteSpec, LightClient)>>>,
}

impl RemoteLimits {
    /// Must be called on the runtime that is to make the calls.
    pub(super) fn new(catalog: watch::Receiver<Arc<Catalog>>) -> Self {
        Self { runtime: Handle::current(), catalog, idle: Arc::default() }
    }

    /// Starts a call to the RemoteCluster `name`, without blocking.
    pub fn call(&self, name: &str, request: Vec<u8>, complete: CallCompletion) {
        let (remotes, name) = (self.clone(), name.to_owned());
        self.runtime.spawn(async move {
            complete(remotes.exchange(name, &request).await.map_err(io::Error::other));
        });
    }

    async fn exchange(&self, name: String, body: &[u8]) -> Result<Vec<u8>, LightError> {
        let (spec, mut client) = self.take_client(&name)?;
        self.catalog.borrow().add_reported_nodes(&name, &client);
        let request = with_header(&self.catalog.borrow().mesh.trust_domain, body)?;
        let response = client.call(calls::SHARE_LIMITS, &request, CALL_TIMEOUT).await;
        lock(&self.idle).insert(name, (spec, client));
        let response = response?;
        let (claims, body): (Claims, _) = split_header(&response)?;
        let mesh = self.catalog.borrow().mesh.clone();
        mesh.check_revocation(&claims)
            .and_then(|()| mesh.check_right(&claims, Right::Limits))
            .map_err(|error| {
                LightError::Failed(format!("this cluster rejects its token: {error}"))
            })?;
        Ok(body.into())
    }

    fn take_client(&self, name: &str) -> Result<(RemoteSpec, LightClient), LightError> {
        let spec = self.catalog.borrow().remote_specs().get(name).cloned();
        match (lock(&self.idle).remove(name), spec) {
            (Some((old, client)), Some(spec)) if old == spec => Ok((spec, client)),
            // After a failed call, the data plane sends all buckets again.
            (Some((old, _)), Some(spec)) if old.trust_domain != spec.trust_domain => {
                Err(LightError::Unavailable("its RemoteCluster names another cluster now".into()))
            }
            (_, spec) => spec.and_then(connect).ok_or_else(|| {
                LightError::Failed(format!(
                    "there is no RemoteCluster {name} with a token from `corelane cluster export --share limits`"
                ))
            }),
        }
    }
}

fn with_header(header: &impl Serialize, body: &[u8]) -> Result<Vec<u8>, LightError> {
    Ok([&serde_json::to_vec(header)?, &b"\n"[..], body].concat())
}

fn split_header<T: DeserializeOwned>(message: &[u8]) -> Result<(T, &[u8]), LightError> {
    let mut parts = message.splitn(2, |byte| *byte == b'\n');
    let header = serde_json::from_slice(parts.next().unwrap_or_default())?;
    Ok((header, parts.next().unwrap_or_default()))
}

/// Creates a client that starts with a random node, so that the calls of all nodes are spread.
fn connect(spec: RemoteSpec) -> Option<(RemoteSpec, LightClient)> {
    let first = spec.addresses.get(random() as usize % spec.addresses.len().max(1))?;
    let mut addresses = spec.addresses.clone();
    addresses.insert(0, first.clone());
    let client = LightClient::new(&LightJoin { token: spec.token.clone()?, addresses });
    Some((spec, client))
}

impl Session<'_> {
    /// Serves `SHARE_LIMITS`.
    pub(super) async fn share_limits(&self, request: &[u8]) -> Result<Vec<u8>, LightError> {
        let member = &self.server.member;
        member.replicated.borrow().mesh.check_right(&self.claims, Right::Limits)?;
        let (trust_domain, request): (String, _) = split_header(request)?;
        let own_claims = self.claims_for(&trust_domain).ok_or_else(|| {
            LightError::Failed(
                "it has no token of this cluster; apply the output of `corelane cluster export NAME \
                 --share limits` there".into(),
            )
        })?;
        let unavailable = || LightError::Unavailable("the node does not serve limits".into());
        let data_plane = member.own.data_plane.as_ref().ok_or_else(unavailable)?;
        let (sender, response) = oneshot::channel();
        data_plane
            .share_limits(request.into(), Box::new(move |response| drop(sender.send(response))));
        let response = response.await.map_err(|_| unavailable())?;
        with_header(&own_claims, &response.map_err(|error| LightError::Failed(error.to_string()))?)
    }

    /// The claims of the token with which this cluster shares limits with `trust_domain`.
    fn claims_for(&self, trust_domain: &str) -> Option<Claims> {
        let catalog = self.server.catalog.borrow();
        let specs = catalog.remote_specs().values().filter(|it| it.trust_domain == trust_domain);
        let mut tokens = specs.filter_map(|spec| spec.token.as_ref());
        Some(tokens.find(|token| token.claims_right(Right::Limits))?.claims().clone())
    }
}
