//! A node's membership in the Raft group `jobs`, and the handler for calls from other nodes.
//!
//! The group's leader keeps its members and voters in sync with the configuration group.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use net::peer_services::JOB_CALLS;
use raft::peer::{Body, CallRejection, Caller, Endpoint, Peer, Service};
use raft::{Group, GroupStatus, NodeId, ProposeError};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::runtime::Handle;

use super::clocks::{CLOCK, VoterClocks};
use super::group::JobsMachine;
use crate::calls::Reply;
use crate::disk_budget::MAKE_ROOM;
use crate::job_state::{JobState, SchedulerLocation};
use crate::protocol::{
    ASK, FLEET_SIZE, HAND_OVER, HEARTBEAT, LIGHT_OUTPUT, OUTPUT, POLL, ProtocolError, RELAY_ALIVE,
    RELAY_COLLECT, RELAY_SUBMIT,
};
use crate::scheduler::RequestError;
use crate::state::WorkerId;
use crate::tasks::TaskError;
use crate::tasks::memory::reserve_request;

const LOG_TARGET: &str = "controlplane::jobs::member";

/// How often the members of the `jobs` group are compared with those of the configuration group.
const INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of Raft log entries by which a member may lag and still be promoted to voter. A
/// lagging voter would delay commits.
const BEHIND: u64 = 100;

/// This node as a member of the Raft group `jobs`.
pub(crate) struct Member {
    pub(crate) node: NodeId,
    /// The Raft group `jobs`.
    pub(crate) group: Arc<Group>,
    /// The runtime of the group's thread.
    pub(crate) runtime: Handle,
    pub(crate) machine: JobsMachine,
    /// The configuration group, which defines the cluster's members.
    pub(crate) config: Arc<Group>,
    pub(crate) endpoint: Arc<Endpoint>,
    pub(crate) clocks: VoterClocks,
    pub(crate) has_old_members: Box<dyn Fn() -> bool + Send + Sync>,
}

impl Member {
    /// The group's leader, if that is another node.
    pub(crate) fn leader(&self) -> Option<SchedulerLocation> {
        let GroupStatus { leader, members, .. } = self.group.status();
        let leader = leader.filter(|leader| *leader != self.node)?;
        Some(SchedulerLocation::There(leader, members.get(&leader)?.clone()))
    }

    /// Bootstraps the Raft group `jobs` on the cluster's first node, and keeps the group's members
    /// equal to the cluster's.
    pub(crate) async fn maintain(self: Arc<Self>, is_founder: impl Fn() -> bool + Send) {
        tokio::spawn(self.clone().watch_clocks());
        loop {
            let (own, cluster) = (self.group.status(), self.config.status());
            if let Some(reason) = &own.failed {
                tracing::error!(target: LOG_TARGET, "job replication has stopped on this node: {reason}");
                return;
            }
            let done = match own.leader {
                _ if own.members.is_empty() && is_founder() => self.found(&cluster).await,
                // Add no members before the first node's jobs are adopted.
                Some(leader) if leader == self.node && self.machine.epoch() == 0 => Ok(()),
                Some(leader) if leader == self.node => self.match_members(&own, &cluster).await,
                Some(leader) => self.replace(leader, &own, &cluster).await,
                None => Ok(()),
            };
            if let Err(reason) = &done {
                tracing::debug!(target: LOG_TARGET, "cannot update the members of the jobs group: {reason}");
            }
            let is_settled = done.is_ok() && own.members.len() == cluster.members.len();
            tokio::time::sleep(if is_settled { INTERVAL } else { INTERVAL / 10 }).await;
        }
    }

    async fn found(&self, cluster: &GroupStatus) -> Result<(), String> {
        let address = cluster.members.get(&self.node).ok_or("the own address is not known yet")?;
        self.group.found(self.node, address).await
    }

    async fn match_members(&self, own: &GroupStatus, all: &GroupStatus) -> Result<(), String> {
        let text = |error: ProposeError| error.to_string();
        if !all.members.contains_key(&self.node) {
            return Ok(()); // this node was removed; the next leader takes over
        }
        for (node, address) in &all.members {
            match own.members.get(node) {
                None => self.group.add(*node, address).await.map_err(text)?,
                Some(known) if known != address => {
                    self.group.set_address(*node, address).await.map_err(text)?;
                }
                Some(_) => {}
            }
        }
        let is_ready = |node: &NodeId| {
            own.voters.contains(node)
                || own.behind.get(node).is_some_and(|behind| *behind <= BEHIND)
        };
        if own.voters != all.voters && all.voters.iter().all(is_ready) {
            self.group.set_voters(all.voters.clone()).await.map_err(text)?;
        } else {
            // Drop removed nodes from the voters, even while a new voter is catching up.
            let left: BTreeSet<NodeId> =
                own.voters.iter().filter(|node| all.members.contains_key(node)).copied().collect();
            if left != own.voters && !left.is_empty() {
                self.group.set_voters(left).await.map_err(text)?;
            }
        }
        let voters = self.group.status().voters;
        let gone = own.members.keys().filter(|node| !all.members.contains_key(node));
        for node in gone.filter(|node| !voters.contains(node)) {
            self.group.remove(*node).await.map_err(text)?;
        }
        Ok(())
    }

    /// If the `leader` of the jobs Raft group has been removed from the cluster without noticing,
    /// asks it to transfer the leadership to this node. Only the first remaining voter does so.
    async fn replace(
        &self,
        leader: NodeId,
        own: &GroupStatus,
        all: &GroupStatus,
    ) -> Result<(), String> {
        let is_next = own.voters.iter().find(|node| all.members.contains_key(node));
        if all.members.contains_key(&leader) || is_next != Some(&self.node) {
            return Ok(());
        }
        let address = own.members.get(&leader).ok_or("its address is not known")?;
        let mut peer = Peer::new(self.endpoint.clone(), leader, address);
        let hand_over_result = peer.call(JOB_CALLS, HAND_OVER, b"null", INTERVAL).await;
        hand_over_result.map(drop).map_err(|error| error.to_string())
    }
}

impl JobState {
    async fn answer_call(
        &self,
        caller: Caller,
        call: u8,
        body: &[u8],
    ) -> Result<Vec<u8>, CallRejection> {
        let node = caller.node.ok_or("only members of the cluster may ask for this")?;
        let member = self.member.get().ok_or("this node is in no cluster")?;
        if !member.config.status().members.contains_key(&node) {
            // The removed node then stops its attempts, which are restarted elsewhere.
            return Err(CallRejection::Removed(format!("node {node} is no member of the cluster")));
        }
        Ok(self.answer_member(member, node, call, body).await?)
    }

    async fn answer_member(
        &self,
        member: &Member,
        node: NodeId,
        call: u8,
        body: &[u8],
    ) -> Result<Vec<u8>, String> {
        let worker = WorkerId(node);
        match call {
            HEARTBEAT => respond(self.heartbeat(worker, read(body)?).await),
            POLL => respond(self.outboxes.poll(worker, read(body)?).await),
            RELAY_SUBMIT => respond(self.submit_relayed(read(body)?)),
            RELAY_COLLECT => respond(self.collect_relayed(read(body)?).await),
            RELAY_ALIVE => {
                self.queued_heartbeats.add_remote(read(body)?);
                written(&())
            }
            FLEET_SIZE => written(&self.fleet_size()),
            LIGHT_OUTPUT => written(&self.request_output(read(body)?).await),
            CLOCK => written(&jiff::Timestamp::now().as_millisecond()),
            MAKE_ROOM => written(&self.disk.release_spare()),
            ASK => written(&self.answer_other(read(body)?).await?),
            OUTPUT => {
                let read = self.output_space.read_async(read(body)?).await;
                read.map_err(|error| error.to_string())
            }
            HAND_OVER => member.group.transfer(node).await.map(|()| Vec::new()),
            _ => Err(format!("there is no call {call} in this version")),
        }
    }
}

impl Service for JobState {
    fn respond(
        &self,
        caller: Caller,
        call: u8,
        body: Vec<u8>,
    ) -> BoxFuture<'_, Result<Vec<u8>, CallRejection>> {
        async move { self.answer_call(caller, call, &body).await }.boxed()
    }

    /// Asks for room before it reads a long request that another node has forwarded.
    fn receive<'a>(
        &'a self,
        caller: Caller,
        call: u8,
        body: Body<'a>,
    ) -> BoxFuture<'a, io::Result<Result<Vec<u8>, CallRejection>>> {
        async move {
            let request_bytes = if call == ASK { body.length() as usize } else { 0 };

            let Some(_reservation) = reserve_request(request_bytes) else {
                body.discard().await?;

                let reply: Reply = Err(RequestError::Task(TaskError::OutOfMemory).into());
                return Ok(written(&reply).map_err(CallRejection::from));
            };

            Ok(self.respond(caller, call, body.read().await?).await)
        }
        .boxed()
    }
}

fn read<T: DeserializeOwned>(body: &[u8]) -> Result<T, String> {
    serde_json::from_slice(body)
        .map_err(|error| ProtocolError::UnknownRequest(error.to_string()).to_string())
}

fn respond(response: Result<impl Serialize, ProtocolError>) -> Result<Vec<u8>, String> {
    written(&response.map_err(|error| error.to_string())?)
}

fn written(response: &impl Serialize) -> Result<Vec<u8>, String> {
    serde_json::to_vec(response).map_err(|error| error.to_string())
}
