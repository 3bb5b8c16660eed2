//! Explains how the active configuration would handle a request, including the current state of its
//! rate limit buckets.

use std::time::SystemTime;

use controlplane::admin::explain::{
    ExplainsRequests, ExplanationStep, InvalidRequest, RequestExplanation, RequestHead,
};
use dataplane::limits::Command;
use limit::managed::Operation;
use proxy::{ExplainedRequest, Explanation};
use shards::partition::Partition;
use shards::slot::slot_of;

use super::NodeLimits;

impl ExplainsRequests for NodeLimits {
    fn explain_request(&self, head: &RequestHead) -> Result<RequestExplanation, InvalidRequest> {
        let partition = Partition::new(self.wakers.len() as u16).unwrap_or(Partition::SINGLE);
        let read_bucket = |name: &[u8]| {
            let (shard, read) =
                (partition.home(slot_of(name)), Operation::Take { cost: 0, lease: 0 });
            self.ask(shard.0.into(), |reply| Command::Apply(name.into(), read, reply)).ok()
        };
        let request = ExplainedRequest {
            head: head.text.as_bytes(),
            port: head.port,
            uses_tls: head.uses_tls,
            client: head.client,
            unix_us: SystemTime::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_micros() as u64),
            read_bucket: &read_bucket,
        };
        let explained = self.config.subscribe().get().explain(&request);
        let Explanation { steps, status, result, backends } =
            explained.map_err(|error| InvalidRequest::Rejected(error.to_string()))?;
        let step = |(phase, text): (&str, String)| ExplanationStep { phase: phase.into(), text };
        Ok(RequestExplanation {
            steps: steps.into_iter().map(step).collect(),
            status,
            result,
            backends,
        })
    }
}
