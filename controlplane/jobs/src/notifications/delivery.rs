//! Posts committed notifications from the scheduler's node, and retries them.
//!
//! Each webhook has its own queue. Notifications arrive in order, and a slow webhook delays no
//! other.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use documents::job_context::SecretError;
use documents::schedule::{Target, Url, WebhookUrl};
use hyper::body::Bytes;
use hyper::header::{HeaderName, HeaderValue};
use hyper::{Request, StatusCode};
use jiff::Timestamp;
use net::http_pool::{Client, Origin, Resend, Response, SendError};
use net::runtime::start_runtime;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::payload::payload;
use super::{Notification, Notifications, WebhookKey};
use crate::job_state::JobState;
use crate::scheduler_thread::Input;
use crate::secrets::{ResolveError, resolve_header};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const FIRST_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// The age after which a notification is abandoned at its next failure.
const MAX_AGE: Duration = Duration::from_secs(24 * 3_600);
/// Number of times a webhook may reject a notification before it is abandoned, since it blocks the
/// webhook's queue.
const MAX_REJECTIONS: u32 = 5;
const MAX_CONNECTIONS: usize = 64;
/// Limits on reading a response body, which only serves to reuse the connection.
const MAX_BODY_BYTES: usize = 64 << 10;
const BODY_TIMEOUT: Duration = Duration::from_secs(1);

/// Why a webhook did not get a notification. No message contains the path of the URL, which may be secret.
#[derive(Debug, thiserror::Error)]
enum DeliveryError {
    #[error(transparent)]
    Secret(#[from] SecretError),
    #[error("its URL is not valid")]
    InvalidUrl,
    #[error(transparent)]
    Http(#[from] SendError),
    #[error("no response within {REQUEST_TIMEOUT:?}")]
    Timeout,
    /// The webhook responded with an unsuccessful status, and optionally a `Retry-After` delay.
    #[error("the response was {0}")]
    Status(StatusCode, Option<Duration>),
    #[error(transparent)]
    Header(#[from] ResolveError),
}

impl DeliveryError {
    fn is_rejection(&self) -> bool {
        matches!(self, Self::Status(status, _) if !status.is_server_error() && !matches!(status.as_u16(), 408 | 429))
    }
}

/// A notification in the queue of its webhook.
struct Queued {
    notification: Arc<Notification>,
    /// When it reaches [`MAX_AGE`]. Later steps of the wall clock do not move this.
    deadline: Instant,
}

impl Queued {
    fn new(notification: Arc<Notification>) -> Self {
        let now = Timestamp::now().as_microsecond().unsigned_abs();
        let age = Duration::from_micros(now.saturating_sub(notification.id));
        Self { notification, deadline: Instant::now() + MAX_AGE.saturating_sub(age) }
    }
}

/// Delivers one scheduler's webhook notifications. Dropping the notifier aborts the deliveries.
pub(crate) struct Notifier {
    sender: Arc<Sender>,
    /// The delivery queue of each webhook, by namespace and URL. The channels are unbounded because
    /// the number of pending notifications is limited elsewhere.
    queues: HashMap<WebhookKey, UnboundedSender<Queued>>,
    tasks: JoinSet<()>,
    /// The ID of the newest notification that was queued.
    last_queued: u64,
}

/// The state shared by the webhook delivery tasks of a [`Notifier`], including the limit on
/// concurrent connections.
struct Sender {
    jobs: Arc<JobState>,
    client: Client,
    connections: Semaphore,
}

/// The runtime of all deliveries. Its thread starts with the first notification.
fn runtime() -> Option<&'static Handle> {
    static RUNTIME: OnceLock<Handle> = OnceLock::new();
    RUNTIME.get().or_else(|| {
        let started = start_runtime("job-webhooks");
        let started = started.inspect_err(|error| tracing::warn!("notifications wait: {error}"));
        started.ok().map(|handle| RUNTIME.get_or_init(|| handle))
    })
}

impl Notifier {
    pub(crate) fn new(jobs: Arc<JobState>) -> Self {
        let client = Client::new(jobs.options.trusted.clone()).with_title_case();
        let connections = Semaphore::new(MAX_CONNECTIONS);

        Self {
            sender: Arc::new(Sender { jobs, client, connections }),
            queues: HashMap::new(),
            tasks: JoinSet::new(),
            last_queued: 0,
        }
    }

    /// Queues for delivery those committed webhook notifications that have not been queued yet.
    pub(crate) fn send_new(&mut self, committed: &Notifications) {
        if committed.pending().is_empty() {
            self.queues.clear();
            while self.tasks.try_join_next().is_some() {}
        }
        for (id, notification) in committed.pending().range(self.last_queued + 1..) {
            let Some(runtime) = runtime() else { return };
            let queue = self.queues.entry(notification.webhook()).or_insert_with(|| {
                let (queue, receiver) = unbounded_channel();
                self.tasks.spawn_on(self.sender.clone().serve(receiver), runtime);
                queue
            });
            _ = queue.send(Queued::new(notification.clone())); // the task lives as long as its queue
            self.last_queued = *id;
        }
    }
}

impl Sender {
    async fn serve(self: Arc<Self>, mut queue: UnboundedReceiver<Queued>) {
        while let Some(Queued { notification, deadline }) = queue.recv().await {
            self.deliver(&notification, deadline).await;
            self.jobs.notify(Input::Notified(notification.id));
        }
    }

    async fn deliver(&self, notification: &Notification, deadline: Instant) {
        let (job, event) = (&notification.incident.job, notification.incident.event);
        let (mut backoff, mut rejections) = (FIRST_BACKOFF, 0);
        while let Err(error) = self.attempt(notification).await {
            rejections += u32::from(error.is_rejection());
            if rejections >= MAX_REJECTIONS || Instant::now() >= deadline {
                tracing::error!("a webhook of job {job} never got the event {event:?}: {error}");
                return;
            }
            if backoff == FIRST_BACKOFF {
                tracing::warn!("a webhook of job {job} gets the event {event:?} later: {error}");
            }
            let requested = if let DeliveryError::Status(_, delay) = error { delay } else { None };
            sleep(backoff.max(requested.unwrap_or_default().min(MAX_AGE))).await;
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
    }

    async fn attempt(&self, notification: &Notification) -> Result<(), DeliveryError> {
        let url = self.url(notification)?;
        let _permit = self.connections.acquire().await;
        let posted = timeout(REQUEST_TIMEOUT, self.post(&url, notification)).await;
        let mut response = posted.map_err(|_| DeliveryError::Timeout)??;

        _ = timeout(BODY_TIMEOUT, response.bytes(MAX_BODY_BYTES)).await;
        match response.head.status {
            status if status.is_success() => Ok(()),
            status => Err(DeliveryError::Status(status, response.retry_after())),
        }
    }

    /// Resolves the webhook's URL. Each attempt reads the Secret again, so that a corrected URL
    /// gets the pending notifications.
    fn url(&self, notification: &Notification) -> Result<Url, DeliveryError> {
        let text = match &notification.url {
            WebhookUrl::Plain(url) => url.clone(),
            WebhookUrl::Secret(source) => {
                let jobs = self.jobs.documents().jobs;
                let value = jobs.context().secret_value(&notification.incident.job, source)?;
                String::from_utf8_lossy(value).trim().to_owned()
            }
        };
        Url::parse(&text, true).map_err(|_| DeliveryError::InvalidUrl)
    }

    async fn post(
        &self,
        url: &Url,
        notification: &Notification,
    ) -> Result<Response, DeliveryError> {
        let mut request = Request::post(&url.path)
            .header("host", &url.authority)
            .header("content-type", "application/json")
            .header("idempotency-key", notification.id)
            .body(Bytes::from(payload(notification).to_string()))
            .map_err(|_| DeliveryError::InvalidUrl)?;
        let jobs = self.jobs.documents().jobs;
        for header in &notification.options.headers_from {
            let (name, value) = resolve_header(&notification.incident.job, header, jobs.context())?;
            let parsed =
                HeaderName::try_from(name).ok().zip(HeaderValue::from_bytes(value.as_bytes()).ok());
            let (name, value) =
                parsed.ok_or_else(|| ResolveError::NotHeader(header.source.clone()))?;
            request.headers_mut().insert(name, value);
        }

        let (host, port) = match &url.target {
            Target::Address(address) => (address.ip().to_string(), address.port()),
            Target::Name(name, port) => (name.clone(), *port),
            Target::OwnPort(_) => return Err(DeliveryError::InvalidUrl),
        };
        let origin = Origin { host, port, tls_name: url.is_tls.then(|| url.host().to_owned()) };
        Ok(self.client.send(&origin, request, Resend::Once).await?)
    }
}
