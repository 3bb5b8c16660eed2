//! openraft's RPCs: the client side, and the handler for incoming calls that bring no data.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::TypeConfigExt;
use openraft::{BasicNode, OptionalSend, RaftNetworkV2, StorageError};

use super::machine::Machine;
use super::messages::{AppendResponse, WireVoteRequest};
use super::snapshot::{self, Content, Snapshot, SnapshotData, SnapshotHandle, invalid};
use super::types::{LogId, NodeId, TypeConfig, Vote};
use super::wire::Wire;
use crate::disk_space::MAX_SNAPSHOT_DELAY;
use crate::memory_check::EarlyCompaction;
use crate::peer::{Endpoint, rejection_message, time_for};
use crate::pool::Pool;
use crate::reversion::Floor;

pub(super) type Raft = openraft::Raft<TypeConfig, Machine>;

pub(super) const APPEND: u8 = 1;
const VOTE: u8 = 2;
const PRE_VOTE: u8 = 3;
pub(super) const SNAPSHOT: u8 = 4;
const TRANSFER: u8 = 5;
const REVERTED: u8 = 6;

const BELOW_FLOOR: &str = "the candidate lacks entries that this member has acknowledged and lost";

/// Creates clients for the same Raft group on other nodes.
pub(super) struct Dialer {
    pub(super) endpoint: Arc<Endpoint>,
    /// The RPC service number of this Raft group, the same on all nodes.
    pub(super) service: u8,
    pub(super) pools: HashMap<NodeId, Arc<Pool>>,
    pub(super) floor: Arc<Floor>,
    pub(super) early_compaction: Arc<EarlyCompaction>,
}

impl RaftNetworkFactory<TypeConfig> for Dialer {
    type Network = Member;

    async fn new_client(&mut self, id: NodeId, node: &BasicNode) -> Member {
        let pool = self.pools.remove(&id).filter(|pool| pool.address == node.addr);
        let pool = pool.unwrap_or_else(|| {
            Arc::new(Pool::new(self.endpoint.clone(), id, &node.addr, self.service))
        });
        self.pools.insert(id, pool.clone());
        Member {
            pool,
            floor: self.floor.clone(),
            early_compaction: self.early_compaction.clone(),
            is_for_heartbeats: false,
        }
    }

    async fn new_heartbeat_client(&mut self, id: NodeId, node: &BasicNode) -> Member {
        Member { is_for_heartbeats: true, ..self.new_client(id, node).await }
    }
}

/// The RPC client for another member of the Raft group.
pub(super) struct Member {
    pool: Arc<Pool>,
    /// The floor of this node, not of the other member.
    floor: Arc<Floor>,
    early_compaction: Arc<EarlyCompaction>,
    is_for_heartbeats: bool,
}

/// Abandons a call after `limit`. openraft would wait for it, and send no further heartbeat meanwhile.
async fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, RPCError<TypeConfig>>>,
) -> Result<T, RPCError<TypeConfig>> {
    let response = tokio::time::timeout(limit, call).await;

    response.unwrap_or_else(|elapsed| Err(RPCError::Network(NetworkError::new(&elapsed))))
}

fn decode_response<A: Wire>(response: io::Result<Vec<u8>>) -> io::Result<A> {
    let unknown = || io::Error::new(io::ErrorKind::InvalidData, "an answer does not decode");
    A::from_bytes(&response?).ok_or_else(unknown)
}

impl Member {
    async fn ask<A: Wire>(
        &mut self,
        call: u8,
        request: &impl Wire,
    ) -> Result<A, RPCError<TypeConfig>> {
        let response = self.pool.call(call, request.to_bytes()).await;
        self.early_compaction.observe(&response);

        decode_response(response).map_err(|error| match error.kind() {
            // openraft backs off after `Unreachable`, but retries a timeout at once.
            io::ErrorKind::TimedOut => RPCError::Network(NetworkError::new(&error)),
            _ => RPCError::Unreachable(Unreachable::new(&error)),
        })
    }

    async fn campaign(
        &mut self,
        call: u8,
        request: VoteRequest<TypeConfig>,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        if !self.floor.admits(request.last_log_id) {
            return Err(Unreachable::new(&io::Error::other(BELOW_FLOOR)).into());
        }
        self.ask(call, &WireVoteRequest::from(request)).await
    }

    async fn append(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        // Read before the call, since only an earlier acknowledgement contradicts a conflict.
        let acknowledged = self.pool.acknowledged.last(request.vote);
        let response = self.ask(APPEND, &request).await?;

        match (&response, acknowledged) {
            (AppendResponse::Success, _) => {
                if let Some(last) = request.last_log_id() {
                    self.pool.acknowledged.record(request.vote, last);
                }
            }
            (AppendResponse::Conflict, Some(lost)) if request.prev_log_id <= Some(lost) => {
                self.report_reversion(lost).await?;
            }
            _ => {}
        }

        let impossible = || Unreachable::new(&invalid("a conflict before the first entry".into()));
        Ok(response.into_result(&request).ok_or_else(impossible)?)
    }

    /// Tells the member that it has lost the entries up to `lost`.
    async fn report_reversion(&self, lost: LogId) -> Result<(), RPCError<TypeConfig>> {
        let is_old_release = |error: &io::Error| {
            rejection_message(error).is_some_and(|message| message == unknown_call(REVERTED))
        };

        // A heartbeat that takes too long is dropped. The report must outlive it, since a distant
        // member or a slow disk would make every heartbeat fail in the same way.
        let pool = self.pool.clone();
        let report = tokio::spawn(async move {
            match pool.call(REVERTED, lost.to_bytes()).await {
                Err(error) if !is_old_release(&error) => return Err(error),
                _ => pool.acknowledged.clear(),
            }

            let address = &pool.address;
            tracing::warn!("the Raft log of the node at {address} has gone back; sending it again");
            Ok(())
        });

        let reported = report.await.unwrap_or_else(|error| Err(error.into()));
        reported.map_err(|error| Unreachable::new(&error).into())
    }
}

impl RaftNetworkV2<TypeConfig> for Member {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        if self.is_for_heartbeats {
            return within(option.hard_ttl(), self.append(request)).await;
        }
        self.append(request).await
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        within(option.hard_ttl(), self.campaign(VOTE, request)).await
    }

    /// Sends a pre-vote request. Pre-vote keeps a node that was partitioned from deposing a healthy
    /// leader when it returns.
    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        within(option.hard_ttl(), self.campaign(PRE_VOTE, request)).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotHandle,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let unreachable = |error: io::Error| StreamingError::Unreachable(Unreachable::new(&error));
        let send = async {
            self.pool.check_reachable().await.map_err(unreachable)?;
            // On a blocking thread, so that heartbeats continue.
            let opened = tokio::task::spawn_blocking(move || open_stored(&snapshot.snapshot));
            let file = opened.await.unwrap_or_else(|error| Err(error.into())).map_err(|error| {
                StorageError::read_snapshot(None, TypeConfig::err_from_error(&error))
            })?;

            // The file begins with the metadata, like the rest of the message.
            let bytes = file.metadata().map_err(unreachable)?.len();
            let vote = vote.to_bytes();
            let response = self.pool.call_with_file(SNAPSHOT, &vote, file, option.soft_ttl()).await;

            // A member without room rejects a snapshot only after it has received all of it.
            if response.as_ref().is_err_and(|error| rejection_message(error).is_some()) {
                tokio::time::sleep(time_for(bytes as usize).min(MAX_SNAPSHOT_DELAY)).await;
            }
            self.early_compaction.observe(&response);
            decode_response(response).map_err(unreachable)
        };
        tokio::select! {
            // A deposed leader must not send its successor's snapshot under its own vote.
            biased;
            closed = cancel => Err(closed.into()),
            response = send => response,
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let response = self.pool.call(TRANSFER, request.to_bytes()).await;
        response.map(|_| Ok(())).map_err(|error| Unreachable::new(&error).into())
    }
}

/// Opens the snapshot that openraft wants to send. It may have been replaced by a newer one.
fn open_stored(snapshot: &SnapshotData) -> io::Result<File> {
    match snapshot {
        SnapshotData::Stored(path) => snapshot::open(path)?.ok_or_else(|| snapshot::missing(path)),
        SnapshotData::Received(_) => Err(io::Error::other("the snapshot is not stored")),
    }
}

/// Decodes the body of the call [`SNAPSHOT`]. This blocks.
pub(super) fn decode_snapshot(mut body: Content) -> io::Result<(Vote, Snapshot)> {
    let vote = body.take_head()?.ok_or_else(undecodable)?;
    let meta = body.take_head()?.ok_or_else(undecodable)?;

    Ok((vote, Snapshot { meta, snapshot: body }))
}

pub(super) fn decode_request<A: Wire>(body: &[u8]) -> io::Result<A> {
    A::from_bytes(body).ok_or_else(undecodable)
}

fn undecodable() -> io::Error {
    invalid("the request does not decode".into())
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

/// Handles a Raft RPC from another member, other than [`APPEND`] and [`SNAPSHOT`].
pub(super) async fn respond(
    raft: &Raft,
    floor: &Arc<Floor>,
    call: u8,
    body: Vec<u8>,
) -> Result<Vec<u8>, String> {
    fn decoded<A: Wire>(body: &[u8]) -> Result<A, String> {
        decode_request(body).map_err(text)
    }
    let admitted = |request: WireVoteRequest| match floor.admits(request.last_log_id) {
        true => Ok(request.into_request(raft.metrics().borrow_watched().vote)),
        false => Err(BELOW_FLOOR),
    };

    Ok(match call {
        VOTE => raft.vote(admitted(decoded(&body)?)?).await.map_err(text)?.to_bytes(),
        PRE_VOTE => raft.pre_vote(admitted(decoded(&body)?)?).await.map_err(text)?.to_bytes(),
        TRANSFER => {
            let response = raft.handle_transfer_leader(decoded(&body)?).await.map_err(text)?;
            response.map_err(text)?;
            Vec::new()
        }
        REVERTED => {
            let lost = decoded(&body)?;
            let floor = floor.clone();
            let raised = tokio::task::spawn_blocking(move || floor.raise(lost));
            raised.await.map_err(text)?.map_err(text)?;
            Vec::new()
        }
        _ => return Err(unknown_call(call)),
    })
}

/// The error for a call that this version lacks. Newer members recognize older ones by this text.
fn unknown_call(call: u8) -> String {
    format!("there is no call {call} in this version")
}
