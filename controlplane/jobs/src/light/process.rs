//! The lifecycle of a `corelane worker` process: enrolment, work and shutdown.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use documents::light_member::Role;
use net::light::{LightClient, LightJoin};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::data_dir::DataDir;
use super::transport::LightTransport;
use crate::scheduler::Offer;
use crate::state::WorkerId;
use crate::worker::{Context, Trusted, Worker, Workspaces, find_container_engine};

/// How often a worker saves its list of cluster node addresses to its data directory, if the list
/// has changed.
const SAVE_INTERVAL: Duration = Duration::from_secs(10);
const DRAIN_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// The settings of a `corelane worker` process.
pub struct LightWorkerOptions {
    /// The join token, and the first node to connect to.
    pub join: LightJoin,
    /// The directory that keeps the worker's ID and output across restarts.
    pub data_dir: Option<PathBuf>,
    /// The capacity, labels and name that the worker advertises.
    pub offer: Offer,
    /// The CAs for HTTPS requests.
    pub trusted: Trusted,
    /// Maximum number of bytes stored from the start of each attempt's output.
    pub output_limit: u64,
    /// How long attempts may continue after the first stop request.
    pub drain_timeout: Duration,
}

/// Why a `corelane worker` process cannot start or continue.
#[derive(Debug, thiserror::Error)]
pub enum LightWorkerError {
    /// The join token was issued for a role other than worker.
    #[error("this token is for a {0}; `corelane cluster token --worker` makes one for a worker")]
    WrongRole(Role),
    /// The worker was configured with a label that its token does not permit.
    #[error("the token fixes the labels of this worker, and {0}={1} is not among them")]
    ForbiddenLabel(String, String),
    /// The token is invalid, expired or revoked.
    #[error("{0}")]
    Rejected(String),
    /// The data directory cannot be used.
    #[error("{}: {source}", path.display())]
    DataDir {
        /// The path of the data directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// Another process holds the lock of the data directory.
    #[error("another process uses the data directory {}", .0.display())]
    DataDirInUse(PathBuf),
    /// The state file does not decode.
    #[error("{}: {source}; remove the file to join as a new worker", path.display())]
    DamagedState {
        /// The path of the state file.
        path: PathBuf,
        /// The JSON decoding error.
        source: serde_json::Error,
    },
    /// The async runtime could not be created.
    #[error("cannot start the worker: {0}")]
    Runtime(#[source] io::Error),
}

/// Stops a [`LightWorker`] from another thread.
#[derive(Clone, Debug, Default)]
pub struct StopHandle(watch::Sender<u32>);

impl StopHandle {
    /// Requests a stop. The first call lets running attempts finish, and the second one kills them.
    pub fn stop(&self) {
        self.0.send_modify(|requests| *requests = requests.saturating_add(1));
    }

    pub(super) async fn requested(&self, count: u32) {
        let _ = self.0.subscribe().wait_for(|requests| *requests >= count).await;
    }
}

/// A `corelane worker` process, which runs jobs for a cluster but holds no replicated state.
pub struct LightWorker {
    options: LightWorkerOptions,
    directory: DataDir,
}

impl LightWorker {
    /// Checks the options, and locks the data directory.
    ///
    /// # Errors
    /// See [`LightWorkerError`].
    pub fn open(options: LightWorkerOptions) -> Result<Self, LightWorkerError> {
        check_token(&options.join, &options.offer.labels)?;
        Ok(Self { directory: DataDir::open(options.data_dir.as_deref())?, options })
    }

    /// Runs the worker on this thread until it is stopped. Calls `on_ready` once the scheduler has
    /// accepted it.
    ///
    /// # Errors
    /// If the token is rejected. The running attempts are killed then.
    pub fn run(
        self,
        stop: &StopHandle,
        on_ready: impl FnOnce(WorkerId),
    ) -> Result<(), LightWorkerError> {
        let Self { options, mut directory } = self;
        let LightWorkerOptions { join, offer, trusted, output_limit, drain_timeout, .. } = options;
        let is_temporary = options.data_dir.is_none();
        let context = Arc::new(Context {
            directory: directory.output(),
            space: crate::worker::OutputSpace::new(directory.output(), Vec::new()),
            disk: Arc::default(),
            output_limit,
            identity: directory.mark(),
            own_listeners: Arc::default(),
            reaper: Default::default(),
            commands: Arc::default(),
            engine: find_container_engine(),
            allowed_volumes: offer.volumes.clone(),
            workspaces: Workspaces::new(&directory.output(), &directory.mark()),
            client: net::http_pool::Client::new(trusted),
            dry_run: None,
        });
        context.clean_up();
        let client = LightClient::new(&join);
        directory.enrolment(&join.token).into_iter().for_each(|saved| client.resume(saved));
        let observer = client.another();
        let transport = LightTransport::new(client, directory.key(), offer);
        let mut id = transport.id.subscribe();
        let (worker, finished) = Worker::new(context.clone(), transport);
        let keep_enrolment = async {
            let id = id.wait_for(Option::is_some).await.ok().and_then(|id| *id);
            directory.set_enrolment(&join.token, observer.enrolment());
            id.map(on_ready);
            loop {
                sleep(SAVE_INTERVAL).await;
                directory.set_enrolment(&join.token, observer.enrolment());
            }
        };
        let work = async {
            tokio::select! {
                outcome = worker.serve(finished, drain(&worker, stop, drain_timeout)) => outcome,
                never = keep_enrolment => match never as Infallible {},
            }
        };
        let runtime = net::runtime::build_runtime();
        let outcome = runtime.map_err(LightWorkerError::Runtime)?.block_on(work);
        if is_temporary {
            context.workspaces.remove_all();
        }
        outcome.map_err(|error| LightWorkerError::Rejected(error.to_string()))
    }
}

fn check_token(
    join: &LightJoin,
    labels: &BTreeMap<String, String>,
) -> Result<(), LightWorkerError> {
    let Role::Worker(scope) = join.token.role() else {
        return Err(LightWorkerError::WrongRole(join.token.role().clone()));
    };
    match labels.iter().find(|(name, value)| scope.labels.get(*name) != Some(value)) {
        Some((name, value)) if !scope.labels.is_empty() => {
            Err(LightWorkerError::ForbiddenLabel(name.clone(), value.clone()))
        }
        _ => Ok(()),
    }
}

/// Completes when a stop is requested and the running attempts have finished, or must be killed.
async fn drain(worker: &Worker<LightTransport>, stop: &StopHandle, limit: Duration) {
    stop.requested(1).await;
    worker.transport.is_draining.set(true);
    worker.changed.notify_one();
    if worker.running() > 0 {
        tracing::info!("waiting for {} runs until --drain-timeout", worker.running());
    }
    let idle = async {
        while worker.running() > 0 {
            sleep(DRAIN_CHECK_INTERVAL).await;
        }
    };
    tokio::select! {
        _ = timeout(limit, idle) => {}
        () = stop.requested(2) => {}
    }
}
