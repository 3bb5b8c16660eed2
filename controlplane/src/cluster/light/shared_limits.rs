//! Carries the calls between clusters that share rate limits. Their bodies belong to the data
//! plane; this module only checks the right, and knows where each RemoteCluster is.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use documents::light_member::Right;
use net::light::{LightClient, LightError, LightJoin, calls};
use net::runtime::random;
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
#[derive(Debug)]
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
        let (catalog, idle, name) = (self.catalog.clone(), self.idle.clone(), name.to_owned());
        self.runtime.spawn(async move {
            let spec = catalog.borrow().remote_specs().get(&name).cloned();
            let known = lock(&idle).remove(&name).filter(|(old, _)| Some(old) == spec.as_ref());
            let Some((spec, mut client)) = known.or_else(|| connect(spec?)) else {
                let reason = format!(
                    "there is no RemoteCluster {name} with a token from `corelane cluster export --share limits`"
                );
                return complete(Err(io::Error::other(reason)));
            };
            let response = client.call(calls::SHARE_LIMITS, &request, CALL_TIMEOUT).await;
            lock(&idle).insert(name, (spec, client));
            complete(response.map_err(io::Error::other));
        });
    }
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
        let unavailable = || LightError::Unavailable("the node does not serve limits".into());
        let data_plane = member.own.data_plane.as_ref().ok_or_else(unavailable)?;
        let (sender, response) = oneshot::channel();
        data_plane
            .share_limits(request.into(), Box::new(move |response| drop(sender.send(response))));
        let response = response.await.map_err(|_| unavailable())?;
        response.map_err(|error| LightError::Failed(error.to_string()))
    }
}
