//! Makes attempts wait while this machine lacks ports or descriptors. That is no failure of a job.

use std::io;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::job_state::lock;

const RETRY_DELAY: Duration = Duration::from_millis(250);
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Waits before an operation that has failed with `error` is tried again.
pub(super) async fn wait(error: &io::Error) {
    if is_warning_due() {
        tracing::warn!("jobs wait, since this machine lacks ports or descriptors: {error}");
    }
    tokio::time::sleep(RETRY_DELAY).await;
}

fn is_warning_due() -> bool {
    static LAST_WARNING: Mutex<Option<Instant>> = Mutex::new(None);

    let mut last = lock(&LAST_WARNING);
    let is_due = last.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL);
    if is_due {
        *last = Some(Instant::now());
    }
    is_due
}
