//! A member's background tasks: status reports, certificate renewal and, on the leader, promotion
//! of voters.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Instant;

use raft::peer::{Authority, Peer, is_removed};
use raft::{GroupStatus, NodeId, now_ms};
use tokio::runtime::Handle;

use super::member::{AUTHORITIES, Member, REPORT, SHORT, lock};
use super::member_reports::{INTERVAL, MAX_VOTER_LAG, voters_wanted};
use super::relocation::locate_silent_members;
use super::resignation::resign_while_unfit;
use super::voter_spread::{Location, spread_voters};
use super::{AUTOMATIC_VOTERS, NODES};

/// Spawns a member's background tasks.
pub(super) fn start(runtime: &Handle, member: &Arc<Member>, seed: Option<String>) {
    let endpoint = &member.endpoint;
    runtime.spawn(endpoint.until_closed(report(member.clone())));
    runtime.spawn(endpoint.until_closed(maintain_membership(member.clone())));
    runtime.spawn(endpoint.until_closed(locate_silent_members(member.clone(), seed)));
    runtime.spawn(endpoint.until_closed(resign_while_unfit(member.clone())));
    let poller = member.clone();
    runtime.spawn(async move { poller.poll_levels().await });
    if let Some(data_plane) = member.own.data_plane.clone() {
        super::data_plane::start(runtime, member, data_plane);
    }
}

/// Sends this node's report to the leader: periodically, and at once when the served revision
/// changes.
async fn report(member: Arc<Member>) {
    let mut served = member.own.served.clone();
    let mut leader: Option<(NodeId, String, Peer)> = None;
    let mut refused = false;
    loop {
        let status = member.group.status();
        let report = member.report();
        let body = serde_json::to_vec(&report).unwrap_or_default();
        // On other nodes this forgets the progress from an earlier term.
        lock(&member.reports).observe(&status);

        match status.leader {
            Some(node) if node == member.id() => {
                lock(&member.reports).receive(node, report, now_ms());
            }
            Some(node) => {
                // A new member may hear from the leader before it knows the leader's address.
                if let Some(address) = status.members.get(&node)
                    && leader.as_ref().is_none_or(|(known, at, _)| (*known, at) != (node, address))
                {
                    let peer = Peer::new(member.endpoint.clone(), node, address);
                    leader = Some((node, address.clone(), peer));
                }
                if let Some((_, _, peer)) = leader.as_mut().filter(|(known, ..)| *known == node) {
                    let report_result = peer.call(NODES, REPORT, &body, SHORT).await;
                    member.record_contact(&report_result);
                    if let Ok(response) = &report_result {
                        // An older leader has no verdict, and responds with `null`.
                        let verdict = serde_json::from_slice(response).unwrap_or_default();
                        lock(&member.verdict).set(verdict, Instant::now());
                    }

                    let error = report_result
                        .err()
                        .filter(|error| error.kind() == ErrorKind::Other && !is_removed(error));
                    if let Some(error) = &error
                        && !refused
                    {
                        tracing::error!("the leader does not listen: {error}");
                    }
                    refused = error.is_some();
                }
            }
            None => {}
        }
        // Keep looping without a leader too, since one will be elected.
        if let Ok(Err(_)) = tokio::time::timeout(INTERVAL, served.changed()).await {
            return; // the node ends
        }
    }
}

async fn maintain_membership(member: Arc<Member>) {
    let mut addresses = BTreeMap::new();
    let mut leaving = super::removal::LeavingNodes::default();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let status = member.group.status();
        if status.leader.is_none() {
            member.check_removal(&status).await;
        }
        if let Some(reason) = &status.failed {
            tracing::error!("this node has left the cluster: {reason}");
            return;
        }
        member.follow_addresses(&status, &mut addresses).await;
        if member.leads(&status) {
            promote_voters(&member, &status).await;
            member.advance_rotation(&status).await;
            leaving.expire(&member).await;
        }
        if let Err(reason) = fetch_authorities(&member, &status).await {
            tracing::debug!("the authority's key is still missing: {reason}");
        }
        if let Err(reason) = member.renew(&status).await {
            tracing::warn!("the certificate for other nodes could not be renewed yet: {reason}");
        }
    }
}

async fn promote_voters(member: &Member, status: &GroupStatus) {
    let removed = member.replicated.borrow().removed.clone();
    let proxy_only = member.proxy_only_nodes();
    let wanted = {
        let reports = lock(&member.reports);
        voters_wanted(status, |node| {
            reports.judge(node, status).is_none()
                && !removed.contains(&node)
                && !proxy_only.contains(&node)
        })
    };
    let Some(voters) = wanted.or_else(|| better_spread_voters(member, status)) else { return };
    let names: Vec<String> = voters.iter().map(NodeId::to_string).collect();
    match member.promote(voters, status).await {
        Ok(()) => tracing::info!("nodes {} vote from now on", names.join(", ")),
        Err(error) => tracing::warn!("cannot change the Raft voters: {error}"),
    }
}

/// Returns a Raft voter set that is spread better over availability zones and cache replica sets,
/// if there is one. `None` if an operator has added voters, while a node is missing or runs an
/// older release, or while the cache is rebalancing.
fn better_spread_voters(member: &Member, status: &GroupStatus) -> Option<BTreeSet<NodeId>> {
    let map = member.replica_map();
    let is_settled = map.as_ref().is_none_or(|map| map.is_balanced() && map.missing_copies() == 0);
    if status.voters.len() != AUTOMATIC_VOTERS || !is_settled {
        return None;
    }
    let removed = member.replicated.borrow().removed.clone();
    let proxy_only = member.proxy_only_nodes();
    let (own, reports) = (member.id(), lock(&member.reports));
    let location = |&node: &NodeId| {
        let is_current = node == own || *status.behind.get(&node)? <= MAX_VOTER_LAG;
        let is_leaving =
            removed.contains(&node) || map.as_ref().is_some_and(|map| map.draining.contains(&node));
        let set = map.as_ref().filter(|map| map.is_sharded()).and_then(|map| map.set_of(node));
        let works = reports.judge(node, status).is_none();
        let zone = reports.zone_of(node).filter(|_| works && is_current && !is_leaving)?;
        Some((node, Location { zone, set }))
    };
    let candidates = status.members.keys().filter(|node| !proxy_only.contains(node));
    let nodes = candidates.map(location).collect::<Option<_>>()?;
    spread_voters(&status.voters, own, &nodes)
}

/// Fetches the CA keys on a voter that lacks them, so that any voter can admit nodes and renew certificates.
async fn fetch_authorities(member: &Member, status: &GroupStatus) -> Result<(), String> {
    let own = member.id();
    if member.workload_signer().is_some() || !status.voters.contains(&own) {
        return Ok(());
    }

    // A node that was promoted during a restore has keys, but not the inherited one.
    let has_no_key = lock(&member.authorities).is_empty();
    let is_useful = |keys: &Vec<Authority>| {
        has_no_key && !keys.is_empty() || member.workload_signer_among(keys).is_some()
    };

    for node in status.voters.iter().filter(|node| **node != own) {
        let Some(address) = status.members.get(node) else { continue };
        let keys = member.ask::<Vec<Authority>>((*node, address), AUTHORITIES, &(), SHORT).await;
        if let Some(keys) = keys.ok().filter(is_useful) {
            return member.hold(keys);
        }
    }
    Err("no reachable voter has it".into())
}
