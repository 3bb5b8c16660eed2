//! Posts committed notifications from the scheduler's node, and retries them.
//!
//! Each webhook has its own queue. Notifications arrive in order, and a slow webhook delays no
//! other.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use http_body_util::Full;
use hyper::body::Bytes;
use hyper::{Request, StatusCode};
use jiff::Timestamp;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::payload::payload;
use super::{Notification, Notifications, WebhookKey};
use crate::http_client::{Connection, HttpError, tls_builder};
use crate::job_context::SecretError;
use crate::jobs::job_state::JobState;
use crate::jobs::scheduler_thread::Input;
use crate::runtime::start_runtime;
use crate::schedule::{Target, Url, WebhookUrl};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const FIRST_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// The age after which a notification is abandoned at its next failure.
const MAX_AGE: Duration = Duration::from_secs(24 * 3_600);
/// Number of times a webhook may reject a notification before it is abandoned, since it blocks the
/// webhook's queue.
const MAX_REJECTIONS: u32 = 5;
const MAX_CONNECTIONS: usize = 64;

/// Why a webhook did not get a notification. No message contains the path of the URL, which may be secret.
#[derive(Debug, thiserror::Error)]
enum DeliveryError {
    #[error(transparent)]
    Secret(#[from] SecretError),
    #[error("its URL is not valid")]
    InvalidUrl,
    #[error("{0}")]
    Certificates(String),
    #[error(transparent)]
    Http(#[from] HttpError),
    #[error("no response within {REQUEST_TIMEOUT:?}")]
    Timeout,
    #[error("the response was {0}")]
    Status(StatusCode),
}

impl DeliveryError {
    fn is_rejection(&self) -> bool {
        matches!(self, Self::Status(status) if !status.is_server_error() && !matches!(status.as_u16(), 408 | 429))
    }
}

/// Delivers one scheduler's webhook notifications. Dropping the notifier aborts the deliveries.
pub(in crate::jobs) struct Notifier {
    sender: Arc<Sender>,
    /// Queues by namespace and URL. The limit on pending notifications bounds them.
    queues: HashMap<WebhookKey, UnboundedSender<Arc<Notification>>>,
    tasks: JoinSet<()>,
    /// The ID of the newest notification that was queued.
    last_queued: u64,
}

/// The part of a [`Notifier`] that its tasks share.
struct Sender {
    jobs: Arc<JobState>,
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
    pub(in crate::jobs) fn new(jobs: Arc<JobState>) -> Self {
        Self {
            sender: Arc::new(Sender { jobs, connections: Semaphore::new(MAX_CONNECTIONS) }),
            queues: HashMap::new(),
            tasks: JoinSet::new(),
            last_queued: 0,
        }
    }

    /// Queues the notifications that are new in the committed state.
    pub(in crate::jobs) fn send_new(&mut self, committed: &Notifications) {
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
            _ = queue.send(notification.clone()); // the task lives as long as its queue
            self.last_queued = *id;
        }
    }
}

impl Sender {
    async fn serve(self: Arc<Self>, mut queue: UnboundedReceiver<Arc<Notification>>) {
        while let Some(notification) = queue.recv().await {
            self.deliver(&notification).await;
            self.jobs.notify(Input::Notified(notification.id));
        }
    }

    async fn deliver(&self, notification: &Notification) {
        let (job, event) = (&notification.incident.job, notification.incident.event);
        let (mut backoff, mut rejections) = (FIRST_BACKOFF, 0);
        while let Err(error) = self.attempt(notification).await {
            rejections += u32::from(error.is_rejection());
            let age =
                Timestamp::now().as_microsecond().unsigned_abs().saturating_sub(notification.id);
            if rejections >= MAX_REJECTIONS || Duration::from_micros(age) > MAX_AGE {
                tracing::error!("a webhook of job {job} never got the event {event:?}: {error}");
                return;
            }
            if backoff == FIRST_BACKOFF {
                tracing::warn!("a webhook of job {job} gets the event {event:?} later: {error}");
            }
            sleep(backoff).await;
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
    }

    async fn attempt(&self, notification: &Notification) -> Result<(), DeliveryError> {
        let url = self.url(notification)?;
        let _permit = self.connections.acquire().await;
        let posted = timeout(REQUEST_TIMEOUT, self.post(&url, notification)).await;
        let status = posted.map_err(|_| DeliveryError::Timeout)??;
        if status.is_success() { Ok(()) } else { Err(DeliveryError::Status(status)) }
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
    ) -> Result<StatusCode, DeliveryError> {
        let request = Request::post(&url.path)
            .header("host", &url.authority)
            .header("user-agent", concat!("corelane/", env!("CARGO_PKG_VERSION")))
            .header("content-type", "application/json")
            .header("idempotency-key", notification.id)
            .body(Full::new(Bytes::from(payload(notification).to_string())))
            .map_err(|_| DeliveryError::InvalidUrl)?;
        let roots = url.is_tls.then(&*self.jobs.options.trusted).transpose();
        let roots = roots.map_err(DeliveryError::Certificates)?;
        let tls = roots.map(|roots| (tls_builder(roots).with_no_client_auth().into(), url.host()));
        let connection = match &url.target {
            Target::Address(address) => Connection::open(address).await?,
            Target::Name(name, port) => Connection::open((name.as_str(), *port)).await?,
            Target::OwnPort(_) => return Err(DeliveryError::InvalidUrl),
        };
        Ok(connection.with_title_case().send(tls, request).await?.status())
    }
}
