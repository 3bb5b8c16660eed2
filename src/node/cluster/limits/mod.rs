//! Handles the admin API's rate limit requests by querying the shards and the node's rate limit
//! service.

mod backup;
mod explain;
mod guarantee;
mod shared;
mod sidecars;

use std::collections::BTreeMap;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use controlplane::admin::limits::{
    BucketAction, BucketRequest, BucketStatus, CountedBy, Guarantee, LimitError, Limits,
    RejectedBucket, RejectedBuckets,
};
use dataplane::limits::{Command, LimitService};
use dataplane::publish::Publisher;
use driver::Waker;
use driver::peer::PeerDirectory;
use limit::managed::Operation;
use limit::{Algorithm, MAX_BUCKET_NAME_BYTES, Scope, Verdict};
use proxy::ActiveConfig;
use routing::config::limits::Enforcers;
use shards::partition::Partition;
use shards::slot::slot_of;
use shards::time::Nanos;

pub(crate) use shared::mismatched_limits;

/// Timeout of an admin API request about rate limits. Longer than the rate limit service's own
/// timeout for a call to another node.
const TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct NodeLimits {
    pub(crate) service: Arc<LimitService>,
    pub(crate) config: Publisher<ActiveConfig>,
    pub(crate) directory: Publisher<PeerDirectory>,
    /// The waker of each shard.
    pub(crate) wakers: Vec<Waker>,
}

impl NodeLimits {
    fn ask<T>(
        &self,
        shard: usize,
        command: impl FnOnce(mpsc::SyncSender<T>) -> Command,
    ) -> Result<T, LimitError> {
        let (sender, reply) = mpsc::sync_channel(1);
        self.service.send(shard, command(sender));
        self.wakers[shard].wake();
        reply.recv_timeout(TIMEOUT).map_err(|_| LimitError::Unavailable)
    }

    fn bucket_of(&self, limit: &str, request: &BucketRequest) -> Result<Vec<u8>, LimitError> {
        if request.limit != limit {
            if !request.key.is_empty() || request.limit.len() > MAX_BUCKET_NAME_BYTES {
                let text = format!(
                    "a bucket name has at most {MAX_BUCKET_NAME_BYTES} bytes, and needs no key"
                );
                return Err(LimitError::Invalid(text));
            }
            return Ok(request.limit.clone().into_bytes());
        }
        let config = self.config.subscribe();
        let parts = config.get().limit_key_len(limit).unwrap_or(0);
        if parts > 0 && parts != request.key.len() {
            let text =
                format!("the key of {limit} has {parts} value(s), not {}", request.key.len());
            return Err(LimitError::Invalid(text));
        }
        config.get().bucket_name(limit, &request.key).ok_or_else(|| unknown(limit))
    }
}

fn unknown(limit: &str) -> LimitError {
    LimitError::Unknown(limit.chars().take(64).flat_map(char::escape_debug).collect())
}

/// Escapes the control characters of a bucket name, which comes from clients.
fn printable(bucket: &[u8]) -> String {
    let escape =
        |c: char| if c.is_control() { c.escape_debug().to_string() } else { c.to_string() };
    String::from_utf8_lossy(bucket).chars().map(escape).collect()
}

fn millis(time: Nanos) -> u64 {
    time.0.div_ceil(Nanos::MILLISECOND.0)
}

impl Limits for NodeLimits {
    fn apply(
        &self,
        action: BucketAction,
        request: &BucketRequest,
    ) -> Result<BucketStatus, LimitError> {
        let limit = request.limit.split(':').next().unwrap_or_default();
        let policies = self.config.subscribe().get().limit_policies();
        let rule = policies.rule(limit.as_bytes()).ok_or_else(|| unknown(limit))?;
        let (name, cost) = (self.bucket_of(limit, request)?, request.cost.unwrap_or(rule.cost));
        let has_slots = rule.algorithm == Algorithm::Concurrency;
        let operation = match action {
            BucketAction::Check if request.is_late_charge && !rule.has_overdraft => {
                let text = format!("{limit} cannot go into debt; give it chargeAfter or overdraft");
                return Err(LimitError::Invalid(text));
            }
            BucketAction::Check if request.is_late_charge => Operation::Charge(cost),
            BucketAction::Check => Operation::Take { cost, lease: 0 },
            BucketAction::Reset => Operation::Reset,
            BucketAction::Release => {
                let ticket = request.ticket.as_ref().and_then(|ticket| ticket.parse().ok());
                let text = "a release needs a concurrency limit and the ticket of its check";
                let ticket =
                    ticket.filter(|_| has_slots).ok_or(LimitError::Invalid(text.into()))?;
                Operation::Release { cost, ticket }
            }
        };
        let partition = Partition::new(self.wakers.len() as u16).unwrap_or(Partition::SINGLE);
        let (shard, bucket) = (partition.home(slot_of(&name)), printable(&name));
        let outcome = self.ask(shard.0.into(), |reply| match operation {
            Operation::Take { cost, .. } => Command::Check(name, cost, reply),
            _ => Command::Apply(name, operation, reply),
        })?;
        let retry_after_ms = match outcome.verdict {
            Verdict::TableFull => return Err(LimitError::NoRoom),
            Verdict::Refuse { retry_after } => Some(millis(retry_after)),
            Verdict::Admit | Verdict::ExceedsBurst => None,
        };
        Ok(BucketStatus {
            bucket,
            allowed: outcome.verdict == Verdict::Admit,
            limit: outcome.quota.burst,
            remaining: outcome.remaining,
            retry_after_ms,
            reset_after_ms: millis(outcome.reset_after),
            ticket: (has_slots && outcome.ticket != 0).then(|| outcome.ticket.to_string()),
            counted_by: match self.config.subscribe().get().limit_enforcers(limit) {
                Enforcers::Sidecars if rule.scope == Scope::Node => Some(CountedBy::Sidecars),
                Enforcers::Both if rule.scope == Scope::Node => Some(CountedBy::NodesAndSidecars),
                _ => None,
            },
        })
    }

    fn top(&self, count: usize) -> Result<RejectedBuckets, LimitError> {
        let mut totals = BTreeMap::<Vec<u8>, u64>::new();
        for shard in 0..self.wakers.len() {
            let entries = self.ask(shard, |reply| Command::Top(count.saturating_mul(4), reply))?;
            entries
                .into_iter()
                .for_each(|(name, rejected)| *totals.entry(name).or_default() += rejected);
        }
        let config = self.config.subscribe();
        let item = |(name, rejected): (Vec<u8>, u64)| RejectedBucket {
            bucket: printable(&config.get().mask_credentials(&name)),
            rejected,
        };
        let mut items: Vec<_> = totals.into_iter().map(item).collect();
        items.sort_by_key(|item| std::cmp::Reverse(item.rejected));
        items.truncate(count);
        Ok(RejectedBuckets { items })
    }

    fn explain(&self, limit: &str) -> Result<Guarantee, LimitError> {
        let policies = self.config.subscribe().get().limit_policies();
        let rule = policies.rule(limit.as_bytes()).ok_or_else(|| unknown(limit))?;
        let nodes = self.directory.subscribe().get().members.len().max(1) as u64;
        let mut guarantee = guarantee::of(rule, nodes, self.service.round_trip());
        let enforcers = self.config.subscribe().get().limit_enforcers(limit);
        guarantee::extend_to_sidecars(&mut guarantee, rule, enforcers);
        if rule.is_shared() {
            shared::extend(&mut guarantee, rule, |name| self.service.clusters().status(name));
        }
        Ok(guarantee)
    }
}
