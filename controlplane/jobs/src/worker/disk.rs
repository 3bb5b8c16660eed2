//! The thread on which a worker changes its files, in order.
//!
//! A disk that hangs must not stop the worker's own thread, which sends the heartbeats, and kills
//! attempts when their timeout or the lease expires.

use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, mpsc};
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

/// Time in one operation after which the disk is stalled.
const STALL_TIME: Duration = Duration::from_secs(5);
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

type Operation = Box<dyn FnOnce() + Send>;

#[derive(Debug, Default)]
struct Progress {
    running_since: Option<Instant>,
    last_duration: Duration,
}

impl Progress {
    /// A disk on which every operation is slow must still be usable, so the limit grows.
    fn is_stalled(&self, now: Instant) -> bool {
        let limit = STALL_TIME.max(2 * self.last_duration);
        self.running_since.is_some_and(|since| now.duration_since(since) >= limit)
    }
}

fn lock(progress: &Mutex<Progress>) -> MutexGuard<'_, Progress> {
    progress.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A worker's queue of file operations. The first operation starts the thread.
#[derive(Debug, Default)]
pub(crate) struct Disk {
    queue: OnceLock<mpsc::Sender<Operation>>,
    progress: Arc<Mutex<Progress>>,
}

impl Disk {
    /// Queues an operation, and returns the receiver of its result.
    pub(super) fn submit<T: Send + 'static>(
        &self,
        operation: impl FnOnce() -> T + Send + 'static,
    ) -> oneshot::Receiver<T> {
        let (sender, result) = oneshot::channel();
        let operation = Box::new(move || drop(sender.send(operation())));
        if let Err(mpsc::SendError(operation)) =
            self.queue.get_or_init(|| self.start()).send(operation)
        {
            operation(); // the thread could not be started
        }
        result
    }

    fn start(&self) -> mpsc::Sender<Operation> {
        let ((queue, operations), progress) = (mpsc::channel::<Operation>(), self.progress.clone());
        let work = move || {
            for operation in operations {
                let start = Instant::now();
                lock(&progress).running_since = Some(start);
                operation();
                *lock(&progress) = Progress { running_since: None, last_duration: start.elapsed() };
            }
        };
        if let Err(error) = std::thread::Builder::new().name("jobs-disk".into()).spawn(work) {
            tracing::warn!(%error, "cannot start the thread that writes the output of jobs");
        }
        queue
    }

    pub(super) fn is_stalled(&self) -> bool {
        lock(&self.progress).is_stalled(Instant::now())
    }

    /// Completes when the disk is stalled.
    pub(super) async fn stalled(&self) {
        while !self.is_stalled() {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Waits for the queued operations, unless the disk is stalled.
    pub(super) async fn flush(&self) {
        tokio::select! {
            _ = self.submit(|| ()) => {}
            () = self.stalled() => {}
        }
    }
}

/// Completes the output of the last attempts before the process ends.
impl Drop for Disk {
    fn drop(&mut self) {
        let (sender, done) = mpsc::channel::<()>();
        if self.queue.get().is_some_and(|queue| queue.send(Box::new(move || drop(sender))).is_ok())
        {
            let _ = done.recv_timeout(STALL_TIME);
        }
    }
}

#[cfg(test)]
impl Disk {
    /// Stalls the disk until the returned sender is dropped.
    pub(super) fn stall(&self) -> mpsc::Sender<()> {
        let ((started, has_started), (release, released)) = (mpsc::channel(), mpsc::channel());
        self.submit(move || started.send(()).is_ok() && released.recv().is_ok());
        has_started.recv().unwrap();
        let running_since = Some(Instant::now().checked_sub(STALL_TIME).unwrap());
        *lock(&self.progress) = Progress { running_since, ..Progress::default() };
        release
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operations_wait_for_a_stalled_disk_in_order_and_the_caller_does_not() {
        let (disk, (sender, done)) = (Disk::default(), mpsc::channel());
        let stall = disk.stall();
        for n in 0..3 {
            let sender = sender.clone();
            disk.submit(move || sender.send(n));
        }
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        runtime.block_on(disk.flush());
        assert!(disk.is_stalled() && done.try_recv().is_err());
        drop(stall);
        assert_eq!(done.iter().take(3).collect::<Vec<_>>(), [0, 1, 2]);
    }

    #[test]
    fn a_disk_that_is_always_slow_is_stalled_only_once() {
        let start = Instant::now();
        let mut progress = Progress { running_since: Some(start), ..Progress::default() };
        assert!(!progress.is_stalled(start + STALL_TIME / 2));
        assert!(progress.is_stalled(start + STALL_TIME));
        progress.last_duration = 3 * STALL_TIME;
        assert!(!progress.is_stalled(start + 3 * STALL_TIME));
    }
}
