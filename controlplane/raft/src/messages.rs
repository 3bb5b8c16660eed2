//! The messages whose form on the wire differs from openraft's, since all releases must read them.

use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, VoteRequest};

use crate::types::{LogId, TypeConfig, Vote};

/// A member's response to entries or to a heartbeat.
#[derive(Debug)]
pub(crate) enum AppendResponse {
    /// It has all entries of the request.
    Success,
    /// It has those up to this one. No release sends that, but it has a tag.
    PartialSuccess(Option<LogId>),
    /// It lacks the entry before them.
    Conflict,
    HigherVote(Vote),
}

impl AppendResponse {
    /// The result of `request`. `None` for a conflict with the start of the log, which is impossible.
    pub(crate) fn into_result(
        self,
        request: &AppendEntriesRequest<TypeConfig>,
    ) -> Option<AppendResult<TypeConfig>> {
        Some(match self {
            Self::Success => Ok(request.last_log_id()),
            Self::PartialSuccess(last) => Ok(last),
            Self::Conflict => {
                Err(AppendError::Conflict { log_id: request.prev_log_id?, hint: None })
            }
            Self::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

impl From<AppendResult<TypeConfig>> for AppendResponse {
    fn from(result: AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

/// A request for a vote or a pre-vote, as it is sent.
#[derive(Debug)]
pub(crate) struct WireVoteRequest {
    pub(crate) vote: Vote,
    pub(crate) last_log_id: Option<LogId>,
    /// Whether the leader of the previous term has asked the candidate to take over.
    pub(crate) is_transfer: bool,
}

impl WireVoteRequest {
    /// The request for a member that has `own_vote`. A transfer ends only the lease of the leader that
    /// has asked for it.
    pub(crate) fn into_request(self, own_vote: Vote) -> VoteRequest<TypeConfig> {
        let follows_previous_leader = own_vote.committed
            && own_vote.leader_id.term.checked_add(1) == Some(self.vote.leader_id.term);

        VoteRequest {
            vote: self.vote,
            last_log_id: self.last_log_id,
            leadership_transfer_from: (self.is_transfer && follows_previous_leader)
                .then_some(own_vote),
        }
    }
}

impl From<VoteRequest<TypeConfig>> for WireVoteRequest {
    fn from(request: VoteRequest<TypeConfig>) -> Self {
        Self {
            vote: request.vote,
            last_log_id: request.last_log_id,
            is_transfer: request.leadership_transfer_from.is_some(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::Wire;

    #[test]
    fn a_transfer_is_one_byte_and_ends_only_the_lease_of_the_previous_leader() {
        let leader = Vote::new_committed(4, 1);
        let request = VoteRequest {
            leadership_transfer_from: Some(leader),
            ..VoteRequest::new(Vote::new(5, 2), None)
        };

        let bytes = WireVoteRequest::from(request.clone()).to_bytes();
        assert_eq!(bytes, [request.vote.to_bytes(), vec![0, 1]].concat());

        let received =
            |own_vote| WireVoteRequest::from_bytes(&bytes).unwrap().into_request(own_vote);
        assert_eq!(received(leader), request);
        assert_eq!(received(Vote::new_committed(5, 3)).leadership_transfer_from, None);
    }
}
