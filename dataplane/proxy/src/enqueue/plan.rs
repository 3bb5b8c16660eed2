//! The Enqueue filter of one rule, with its references resolved off the shards.

use std::sync::Arc;

use base::time::{Nanos, Now};
use credentials::{AuthInputs, SigningKeys, WebhookSignature};
use routing::config::enqueue::Enqueue;
use routing::config::extension_filters::BodyBuffering;

use crate::error::ProxyError;
use crate::views::ClientRequest;

/// Maximum size of a task's body, for a job whose document is not known.
const DEFAULT_MAX_BODY_BYTES: usize = 256 << 10;
/// Time in which a client must send the body, unless the rule's `bufferBody` has a timeout.
const BODY_TIMEOUT: Nanos = Nanos(300 * Nanos::SECOND.0);

/// The Enqueue filter of one rule.
#[derive(Debug)]
pub struct EnqueuePlan {
    /// The job's `namespace/name`.
    pub job: Arc<str>,
    /// The `namespace/name` of the filter's route.
    pub route: Arc<str>,
    /// The filter as it is configured.
    pub settings: Enqueue,
    /// The keys of `settings.signature`.
    pub keys: Arc<SigningKeys>,
    /// The job's `queue.maxBodySize`.
    pub(super) max_body_bytes: usize,
}

impl EnqueuePlan {
    /// Resolves the names in `settings` in the namespace of `route`, which is `namespace/name`.
    pub(crate) fn new(settings: &Enqueue, route: &str, inputs: &AuthInputs) -> Self {
        let (namespace, _) = route.split_once('/').unwrap_or_default();
        let keys = settings.signature.as_ref().and_then(|signature| {
            let secret = format!("{namespace}/{}", signature.secret);
            inputs.signing_keys.get(&(secret, signature.scheme.clone()))
        });

        let job = format!("{namespace}/{}", settings.job);
        let max_body_bytes = inputs.task_body_limits.get(&job).copied();

        Self {
            job: job.into(),
            route: route.into(),
            settings: settings.clone(),
            keys: keys.cloned().unwrap_or_default(),
            max_body_bytes: max_body_bytes.unwrap_or(DEFAULT_MAX_BODY_BYTES),
        }
    }

    /// The buffering that the filter needs, in place of the rule's own.
    pub(crate) fn buffering(&self, own: Option<BodyBuffering>) -> BodyBuffering {
        let timeout_ns = own.map_or(BODY_TIMEOUT.0, |own| own.timeout_ns);
        BodyBuffering { max_bytes: self.max_body_bytes as u64, timeout_ns }
    }

    /// The signature that the body must have; `None` if the filter needs none.
    pub(super) fn read_signature(
        &self,
        request: &ClientRequest<'_>,
        now: Now,
    ) -> Result<Option<WebhookSignature>, ProxyError> {
        let Some(signature) = &self.settings.signature else { return Ok(None) };

        let header = |name: &[u8]| request.header(name);
        let claimed = WebhookSignature::read(&signature.scheme, header, now.unix_seconds());
        claimed.map(Some).ok_or(ProxyError::BadSignature)
    }
}
