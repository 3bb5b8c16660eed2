//! Simulates many `corelane worker` processes on one thread, for benchmarks. They use real
//! connections, but execute no jobs.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use net::light::{LightClient, LightJoin};
use tokio::task::LocalSet;

use super::StopHandle;
use super::transport::LightTransport;
use crate::protocol::Assignment;
use crate::scheduler::Offer;
use crate::worker::{Context, Worker};

/// Time between the starts of two workers, which spreads their handshakes.
const RAMP: Duration = Duration::from_millis(2);

/// Runs one worker for each token until `stop` is used. `on_start` gets the job and the scheduled
/// time of each assignment.
///
/// # Errors
/// If the async runtime cannot be created.
pub fn simulate_workers(
    tokens: impl Iterator<Item = LightJoin>,
    offer: &Offer,
    stop: &StopHandle,
    on_start: impl Fn(&str, Timestamp) + Send + Sync + 'static,
) -> io::Result<()> {
    let on_start = move |it: &Assignment| on_start(&it.job, it.scheduled);
    let context = Arc::new(Context::dry_run(Box::new(on_start)));
    let workers = LocalSet::new();
    for (index, join) in (0..).zip(tokens) {
        let (client, key) = (LightClient::new(&join), net::runtime::random());
        let transport = LightTransport::new(client, key, offer.clone());
        let (worker, finished) = Worker::new(context.clone(), transport);
        let stop = stop.clone();
        workers.spawn_local(async move {
            tokio::time::sleep(RAMP * index).await;
            worker.serve(finished, stop.requested(1)).await
        });
    }
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(workers);
    Ok(())
}
