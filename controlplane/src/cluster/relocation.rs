//! Finds members whose address has changed, for example after a restart.
//!
//! ```text
//! member that hears no leader --LOCATE--> voters: the old address is silent, the new one answers
//! leader that hears no member --LOCATE--> that member                     |
//!                                          leader: writes the new address for all
//! ```
//! A new address is accepted only if the node responds there with its certificate. Where all
//! addresses change at the same time, nodes find each other by host names or by the address in `--join`.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use raft::peer::{Caller, Peer};
use raft::{GroupStatus, NodeId};
use serde::{Deserialize, Serialize};

use super::member::{LOCATE, Member, PING, SHORT, lock};
use super::{NODES, advertised, own_address};

/// Time without a message from the Raft leader after which a member checks whether the other
/// members' addresses have changed. Much longer than an election.
const SILENCE: Duration = Duration::from_secs(3);
/// Interval between attempts to find the current addresses of members that do not respond.
const INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of a `LOCATE` RPC (an exchange of member addresses), during which the other node probes
/// two addresses.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The body of a `LOCATE` RPC, with which a member announces its current peer address.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Location {
    /// The node's IP address; `None` for the source address of the connection.
    ip: Option<IpAddr>,
    port: u16,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    host: Option<String>,
    /// The random instance ID of the calling process; `None` from older releases.
    #[serde(default)]
    instance: Option<u64>,
}

/// Exchanges addresses with silent members until they respond again.
pub(super) async fn locate_silent_members(member: Arc<Member>, seed: Option<String>) {
    let mut logged_reason = None;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let status = member.group.status();
        let silent = member.silent(&status);
        // A leader that restarts resumes its term, although it may reach nobody.
        let is_connected_leader =
            status.leader == Some(member.id()) && silent.len() + 1 < status.members.len();
        if let Some(seed) = seed.as_ref().filter(|_| !is_connected_leader) {
            // At most one of them answers there with its certificate.
            join_all(silent.iter().map(|(node, _)| member.locate(*node, seed.clone()))).await;
        }
        let calls = silent.iter().map(|(node, address)| member.exchange_addresses(*node, address));
        let reason = join_all(calls).await.into_iter().find_map(Result::err);
        if let Some(reason) =
            reason.as_ref().filter(|reason| logged_reason.as_ref() != Some(*reason))
        {
            tracing::warn!("this node gets no changes of its cluster: {reason}");
        }
        if reason.is_some() || silent.is_empty() {
            logged_reason = reason;
        }
    }
}

impl Member {
    /// The cluster members that have gone silent, because their address may have changed or they
    /// may not know this node's address.
    fn silent(&self, status: &GroupStatus) -> Vec<(NodeId, String)> {
        let own = self.id();
        let leads = status.leader == Some(own);
        let is_silent = |node: NodeId| match leads {
            true => !lock(&self.reports).is_here(node),
            false => self.group.silence() > SILENCE && status.voters.contains(&node),
        };
        let others = status.members.iter().filter(|(node, _)| **node != own);
        others.filter(|(node, _)| is_silent(**node)).map(|(id, at)| (*id, at.clone())).collect()
    }

    /// Sends this node's address to `node` and adopts the addresses that it returns. Fails if that
    /// node responds but cannot reach this one.
    async fn exchange_addresses(&self, node: NodeId, address: &str) -> Result<(), String> {
        let (listen, host) = {
            let saved = lock(&self.saved);
            (saved.listen, saved.host.clone())
        };
        let ip = Some(listen.ip()).filter(|ip| !ip.is_unspecified());
        let location = Location { ip, port: listen.port(), host, instance: Some(self.instance) };
        let pending_response = self.ask::<Result<BTreeMap<NodeId, String>, String>>(
            (node, address),
            LOCATE,
            &location,
            TIMEOUT,
        );
        let Ok(response) = pending_response.await else { return Ok(()) };
        let own = self.id();
        for (node, address) in response? {
            if node == own {
                self.endpoint.set_address(own, &address);
            } else {
                // A node that is silent at both addresses is tried again in the next round.
                let _ = self.locate(node, address).await;
            }
        }
        Ok(())
    }

    /// Handles `LOCATE`: verifies the caller's address, and returns those of all members.
    pub(super) async fn answer_location(
        &self,
        node: NodeId,
        caller: Caller,
        location: &Location,
    ) -> Result<BTreeMap<NodeId, String>, String> {
        // A copy that is older than the last election does not report to the leader, but calls here.
        location
            .instance
            .map_or(Ok(()), |instance| self.reject_duplicate(node, instance, caller))?;
        let ip = location.ip.unwrap_or(caller.from);
        let address = advertised(location.host.as_deref(), ip, location.port);
        // The address of this node may have changed at the same time.
        let own = {
            let saved = lock(&self.saved);
            advertised(saved.host.as_deref(), caller.reached, saved.listen.port())
        };
        tokio::join!(self.locate(node, address), self.locate(self.id(), own)).0?;
        let members = self.group.status().members.into_iter();
        let newest = |(node, address)| (node, self.endpoint.address_of(node).unwrap_or(address));
        Ok(members.map(newest).collect())
    }

    /// Switches to `address` for `node`, if the node responds there and not at its known address.
    async fn locate(&self, node: NodeId, address: String) -> Result<(), String> {
        let status = self.group.status();
        let written = status.members.get(&node).cloned();
        let known = self.endpoint.address_of(node).or(written).unwrap_or_default();
        // Only the leader knows that a node should be receiving its messages.
        if known == address && !self.leads(&status) || self.responds_at(node, &known).await {
            return Ok(());
        }
        if known == address || !self.responds_at(node, &address).await {
            let own = self.id();
            return Err(format!("node {own} cannot connect to node {node} at {address}"));
        }
        if !known.is_empty() {
            tracing::info!("node {node} has moved from {known} to {address}");
        }
        self.endpoint.set_address(node, &address);
        Ok(())
    }

    pub(super) async fn responds_at(&self, node: NodeId, address: &str) -> bool {
        let mut peer = Peer::at(self.endpoint.clone(), node, address);
        peer.call(NODES, PING, b"null", SHORT).await.is_ok()
    }

    /// Switches to the member addresses committed in Raft. On the leader, also commits newly
    /// discovered addresses. `seen` holds the committed addresses as of the previous call.
    pub(super) async fn follow_addresses(
        &self,
        status: &GroupStatus,
        seen: &mut BTreeMap<NodeId, String>,
    ) {
        for (node, address) in &status.members {
            if seen.get(node) != Some(address) {
                self.endpoint.set_address(*node, address);
            }
        }
        seen.clone_from(&status.members);
        if !self.leads(status) {
            return;
        }
        for (node, written) in &status.members {
            // A member has got a host name since it joined.
            let name = lock(&self.reports).host_address(*node).filter(|name| name != written);
            if let Some(name) = name
                && self.responds_at(*node, &name).await
            {
                self.endpoint.set_address(*node, &name);
            }
            if let Some(found) = self.endpoint.address_of(*node).filter(|found| found != written)
                && let Err(error) = self.group.set_address(*node, &found).await
            {
                tracing::warn!(
                    "the new address {found} of node {node} is not written yet: {error}"
                );
            }
        }
    }

    /// Returns this node's current address for a join token. It is checked first, because in a
    /// single-node cluster no peer would notice an address change.
    pub(super) async fn address_for_others(&self) -> Result<String, String> {
        let status = self.group.status();
        let (own, listen, saved, has_name) = {
            let saved = lock(&self.saved);
            (saved.identity.node, saved.listen, saved.address.clone(), saved.host.is_some())
        };
        let address = status.members.get(&own).cloned().unwrap_or(saved);
        if status.members.len() > 1 {
            return Ok(address);
        }
        let known = address.parse().map(|known: SocketAddr| known.ip()).ok();
        let ip = match listen.ip() {
            // With a host name, the IP address is not advertised.
            ip if has_name || !ip.is_unspecified() => Some(ip),
            _ if known.is_some_and(|ip| !ip.is_loopback() && is_own(ip)) => known,
            _ => own_address().map(IpAddr::from).or(known),
        };
        self.take_address(ip.ok_or("this node has no address")?).await?;
        Ok(lock(&self.saved).address.clone())
    }
}

/// Whether `ip` is one of this machine's addresses.
fn is_own(ip: IpAddr) -> bool {
    std::net::UdpSocket::bind((ip, 0)).is_ok()
}
