//! Routes the buckets of shared limits between other clusters and their homes in this one.

use base::time::Nanos;

use super::{MalformedFrame, Router};
use crate::MAX_BUCKET_NAME_BYTES;
use crate::managed::clusters::Call;
use crate::managed::coordinator::owner;
use crate::managed::mail::Peer;
use crate::managed::partners::cluster_id;
use crate::managed::protocol::{Message, SharedState, frames};

/// Maximum size of the state of a shared bucket, which has no log and at most 64 tallies.
const MAX_STATE_BYTES: usize = 4 << 10;

/// Decodes a frame of another cluster, which may send only the buckets of shared limits.
fn decode(frame: &[u8]) -> Option<Message<'_>> {
    Message::decode(&frame[4..]).filter(|message| match message {
        Message::Share(shared) | Message::Confirm(shared) => {
            shared.name.len() <= MAX_BUCKET_NAME_BYTES && shared.state.len() <= MAX_STATE_BYTES
        }
        _ => false,
    })
}

impl Router {
    /// Takes the calls that are to be made. Each must end in [`Self::finish_call`].
    pub fn take_calls(&mut self) -> Vec<Call> {
        std::mem::take(&mut self.clusters.calls)
    }

    /// Handles the response of the RemoteCluster `cluster`; `None` if the call has failed.
    pub fn finish_call(&mut self, cluster: &str, response: Option<&[u8]>, now: Nanos) {
        let from = Peer::Cluster(cluster_id(cluster));
        for frame in frames(self.clusters.finish_call(cluster, response, now).unwrap_or_default()) {
            if let Some(Message::Confirm(SharedState { name, .. })) = decode(frame) {
                self.pass_to_owner(from, name, frame);
            }
        }
    }

    /// The fingerprints of the limits that a responsive cluster shares, and the round trip to it.
    pub fn cluster_status(&self, cluster: &str) -> Option<(&[u64], Nanos)> {
        self.clusters.status(cluster)
    }

    /// Passes the buckets in another cluster's call to their homes. Returns the number under which
    /// [`Self::take_responses`] will have the response.
    ///
    /// # Errors
    /// If the request has anything but such buckets. Nothing of it is then applied.
    pub fn serve_call(&mut self, request: &[u8], now: Nanos) -> Result<u64, MalformedFrame> {
        let share = |frame| match decode(frame) {
            Some(Message::Share(shared)) => Ok(shared),
            _ => Err(MalformedFrame),
        };
        let buckets = frames(request).map(share).collect::<Result<Vec<_>, _>>()?;
        if frames(request).map(<[u8]>::len).sum::<usize>() != request.len() {
            return Err(MalformedFrame);
        }
        let call = self.clusters.begin_gathering(buckets.len(), now);
        for shared in buckets {
            let (home, share) = (self.published.home(shared.name), SharedState { call, ..shared });
            let out = match self.published.member(home) {
                Some(member) if member.is_up_to_date => {
                    self.for_nodes.frames_of(Peer::Member(home))
                }
                None if !self.is_sealed => self
                    .outbox
                    .for_shard(owner(self.partition, shared.name))
                    .frames_of(Peer::Caller),
                _ => continue,
            };
            Message::Share(share).encode(out);
        }
        Ok(call)
    }

    /// Takes the complete responses to the calls of other clusters, each with its number.
    pub fn take_responses(&mut self) -> Vec<(u64, Vec<u8>)> {
        std::mem::take(&mut self.clusters.responses)
    }

    /// Handles a shard's frames for other clusters.
    pub(super) fn send_to_cluster(&mut self, to: Peer, bytes: &[u8]) {
        match to {
            Peer::Cluster(cluster) => self.clusters.queue(cluster, bytes),
            Peer::Caller => {
                for frame in frames(bytes) {
                    if let Some(Message::Confirm(shared)) = decode(frame) {
                        self.clusters.gather(shared.call, frame);
                    }
                }
            }
            _ => {}
        }
    }
}
