//! The limit service's calls to other clusters, and their calls to this node.
//!
//! Each node has one call at a time to each cluster. It carries the buckets that have gathered since
//! the last one, and is empty as a heartbeat. The response lists the limits that the other cluster
//! shares, and confirms each bucket.
//!
//! ```text
//! request    Share frames
//! response   [count 4 | fingerprints, 8 each | Confirm frames]
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;

use base::time::Nanos;

use super::mail::ClusterId;
use super::partners::{SharedConfig, cluster_id};
use super::protocol::{frames, put};
use super::view::Cluster;

const HEARTBEAT_INTERVAL: Nanos = Nanos(200 * Nanos::MILLISECOND.0);
/// How long a node waits for the homes of another cluster's buckets. It then confirms those that
/// have responded.
const GATHER_TIMEOUT: Nanos = Nanos(400 * Nanos::MILLISECOND.0);
/// Duration of a call, in addition to two round trips, after which a cluster counts as silent.
const SILENCE_TIMEOUT: Nanos = Nanos(500 * Nanos::MILLISECOND.0);
/// Maximum size of a request. Buckets that do not fit are sent again later.
pub const MAX_CALL_BYTES: usize = 2 << 20;
/// Size of a response beyond which no further bucket is confirmed.
const MAX_RESPONSE_BYTES: usize = 16 << 20;
/// Maximum number of calls of other clusters that wait for homes. Further ones confirm nothing.
const MAX_GATHERING: usize = 256;

/// A request for a RemoteCluster.
#[derive(Debug)]
pub struct Call {
    /// The name of the RemoteCluster.
    pub cluster: String,
    /// The body of the request.
    pub body: Vec<u8>,
}

#[derive(Debug, Default)]
struct Link {
    /// Frames for the next call.
    queued: Vec<u8>,
    /// When the call in flight was sent, and its number of buckets.
    in_flight: Option<(Nanos, usize)>,
    next_heartbeat: Nanos,
    /// The fingerprints of the limits that the cluster shares; none while it is silent.
    limits: Vec<u64>,
    /// The fingerprints in the last response; none after a failed call. A slow call keeps them.
    last_limits: Vec<u64>,
    round_trip: Nanos,
}

/// A call of another cluster, until the homes of its buckets have responded.
#[derive(Debug)]
struct Gathering {
    response: Vec<u8>,
    missing: usize,
    deadline: Nanos,
}

#[derive(Debug, Default)]
pub(super) struct Clusters {
    config: Arc<SharedConfig>,
    links: BTreeMap<String, Link>,
    gathering: BTreeMap<u64, Gathering>,
    last_call: u64,
    /// Counts the events after which unconfirmed buckets must be sent again.
    pub(super) losses: u64,
    /// Counts the events after which a cluster may lack buckets that it has confirmed.
    pub(super) reconnections: u64,
    /// Whether [`Self::view`] or one of the counts may have changed.
    pub(super) has_changed: bool,
    pub(super) calls: Vec<Call>,
    pub(super) responses: Vec<(u64, Vec<u8>)>,
}

impl Clusters {
    pub(super) fn configure(&mut self, config: Arc<SharedConfig>) {
        // A link stays while its call is in flight, so that a response finds its own call.
        self.links.retain(|name, link| config.clusters.contains(name) || link.in_flight.is_some());
        for name in &config.clusters {
            self.links.entry(name.clone()).or_default();
        }
        (self.config, self.has_changed) = (config, true);
    }

    /// The clusters, as the successors of those in `previous`.
    pub(super) fn view(&self, previous: &[Cluster]) -> Vec<Cluster> {
        let cluster = |(name, link): (&String, &Link)| {
            let id = cluster_id(name);
            let known = previous.iter().find(|it| it.id == id).map(|it| it.round_trip);
            // Small changes do not wake the shards.
            let is_close = |known: &Nanos| known.0.abs_diff(link.round_trip.0) < known.0 / 4;
            let round_trip = known.filter(is_close).unwrap_or(link.round_trip);
            Cluster { id, limits: link.limits.clone(), round_trip }
        };
        self.links.iter().map(cluster).collect()
    }

    /// Queues a shard's frames for the next call to a cluster.
    pub(super) fn queue(&mut self, cluster: ClusterId, frames: &[u8]) {
        let link = self.links.iter_mut().find(|(name, _)| cluster_id(name) == cluster);
        let Some((_, link)) = link.filter(|(_, link)| !link.limits.is_empty()) else { return };
        if link.queued.len() + frames.len() <= MAX_CALL_BYTES {
            link.queued.extend_from_slice(frames);
        } else {
            (self.losses, self.has_changed) = (self.losses + 1, true);
        }
    }

    /// Ends the call to a cluster. Returns the cluster's confirmations.
    pub(super) fn finish_call<'a>(
        &mut self,
        name: &str,
        response: Option<&'a [u8]>,
        now: Nanos,
    ) -> Option<&'a [u8]> {
        let link = self.links.get_mut(name)?;
        let (sent, buckets) = link.in_flight.take()?;
        (link.next_heartbeat, self.has_changed) = (now.after(HEARTBEAT_INTERVAL), true);
        if !self.config.clusters.iter().any(|it| it == name) {
            self.links.remove(name);
            return None;
        }
        let Some((limits, confirmations)) = response.and_then(split_response) else {
            (link.limits, link.last_limits, link.queued) = (Vec::new(), Vec::new(), Vec::new());
            return None;
        };
        // The first call after a silence includes a handshake, so its successor replaces it.
        let sample = now.since(sent).min(Nanos::SECOND);
        link.round_trip = match sample < link.round_trip || link.limits.is_empty() {
            true => sample,
            false => Nanos((7 * link.round_trip.0 + sample.0) / 8),
        };
        self.losses += u64::from(link.limits != limits || frames(confirmations).count() < buckets);
        self.reconnections += u64::from(link.last_limits != limits);
        link.last_limits.clone_from(&limits);
        link.limits = limits;
        Some(confirmations)
    }

    /// The limits that a cluster shares, and the round trip to it.
    pub(super) fn status(&self, name: &str) -> Option<(&[u64], Nanos)> {
        self.links.get(name).map(|link| (&link.limits[..], link.round_trip))
    }

    /// Registers a call of another cluster with this many buckets, and returns its number.
    pub(super) fn begin_gathering(&mut self, buckets: usize, now: Nanos) -> u64 {
        // A late confirmation for an earlier process matches no call.
        self.last_call = now.0.max(self.last_call + 1);
        let mut response = (self.config.limits.len() as u32).to_le_bytes().to_vec();
        put(&mut response, &self.config.limits);
        if buckets == 0 || self.gathering.len() >= MAX_GATHERING {
            self.responses.push((self.last_call, response));
        } else {
            let deadline = now.after(GATHER_TIMEOUT);
            self.gathering
                .insert(self.last_call, Gathering { response, missing: buckets, deadline });
        }
        self.last_call
    }

    /// Adds a home's confirmation to the response to `call`.
    pub(super) fn gather(&mut self, call: u64, frame: &[u8]) {
        let Some(gathering) = self.gathering.get_mut(&call) else { return };
        gathering.response.extend_from_slice(frame);
        gathering.missing -= 1;
        if gathering.missing == 0 || gathering.response.len() > MAX_RESPONSE_BYTES {
            self.responses.extend(self.gathering.remove(&call).map(|it| (call, it.response)));
        }
    }

    /// Whether [`Self::tick`] has to be called regularly.
    pub(super) fn has_timers(&self) -> bool {
        !self.links.is_empty() || !self.gathering.is_empty()
    }

    /// Starts the calls that are due, if `may_call`, and ends the waits that have timed out.
    pub(super) fn tick(&mut self, may_call: bool, now: Nanos) {
        for (name, link) in &mut self.links {
            match link.in_flight {
                Some((sent, _)) => {
                    let timeout = SILENCE_TIMEOUT.after(Nanos(2 * link.round_trip.0));
                    if now.since(sent) > timeout && !link.limits.is_empty() {
                        (link.limits, link.queued, self.has_changed) =
                            (Vec::new(), Vec::new(), true);
                    }
                }
                None if !may_call => {
                    self.has_changed |= !std::mem::take(&mut link.limits).is_empty()
                }
                None if link.queued.is_empty() && now < link.next_heartbeat => {}
                None => {
                    let body = std::mem::take(&mut link.queued);
                    link.in_flight = Some((now, frames(&body).count()));
                    self.calls.push(Call { cluster: name.clone(), body });
                }
            }
        }
        while let Some(oldest) = self.gathering.first_entry().filter(|it| now >= it.get().deadline)
        {
            let (call, gathering) = oldest.remove_entry();
            self.responses.push((call, gathering.response));
        }
    }
}

fn split_response(response: &[u8]) -> Option<(Vec<u64>, &[u8])> {
    let (count, rest) = response.split_first_chunk()?;
    let (limits, frames) = rest.split_at_checked(u32::from_le_bytes(*count) as usize * 8)?;
    Some((limits.as_chunks().0.iter().map(|it| u64::from_le_bytes(*it)).collect(), frames))
}
