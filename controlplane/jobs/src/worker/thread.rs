//! The thread on which a node runs its worker.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::JoinHandle;

use tokio::sync::oneshot;

use super::{Context, Transport, Worker};

/// A running worker. Dropping it ends its attempts and reports them.
pub(crate) struct WorkerThread {
    running: Arc<AtomicUsize>,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl WorkerThread {
    pub(crate) fn start(
        context: Context,
        transport: impl Transport + Send + 'static,
    ) -> io::Result<Self> {
        std::fs::create_dir_all(&context.directory)?;
        let runtime = net::runtime::build_runtime()?;
        let (stop, stopped) = oneshot::channel();
        let (worker, finished) = Worker::new(Arc::new(context), transport);
        let running = worker.running.clone();
        let work = move || {
            worker.context.clean_up();
            // Only the token of a light worker can be rejected.
            let _ = runtime.block_on(worker.serve(finished, async { _ = stopped.await }));
        };
        let thread = std::thread::Builder::new().name("jobs-worker".into()).spawn(work)?;
        Ok(Self { running, stop: Some(stop), thread: Some(thread) })
    }

    /// The number of running attempts.
    pub(crate) fn running(&self) -> usize {
        self.running.load(Ordering::Relaxed)
    }
}

impl Drop for WorkerThread {
    fn drop(&mut self) {
        self.stop = None;
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            tracing::error!(target: "controlplane::jobs::worker", "the thread that runs jobs has failed");
        }
    }
}
