//! The new process's side of preloading: follows the journal until the old process hands over.

use std::time::{Duration, Instant};

use shards::persistence::Persistence;
use shards::store::UseCounting;

use super::channel::{Channel, Message, PreloadRequest};
use crate::node::options::ServeOptions;
use crate::node::startup::preload::{Preload, PreloadError};
use crate::node::startup::storage::progress_reporter;

/// The new process has caught up when it reaches the journal's end within this time of having been
/// there. The rest after the handover takes about as long.
const MAX_ROUND_TIME: Duration = Duration::from_millis(50);
/// The same for a busy machine, on which even a few changes may take longer.
const MAX_ROUND_BYTES: u64 = 1 << 20;
/// Minimum time that the journal may take. It gets longer with the time of the snapshot.
const MIN_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
const CATCH_UP_TIME_PER_SNAPSHOT_TIME: u32 = 10;
/// Pause at the end of the journal.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Loads the keys, reports that, and returns when the old process sends its next message.
pub(super) fn preload(
    options: &ServeOptions,
    request: &PreloadRequest,
    channel: &Channel,
) -> Result<Preload, PreloadError> {
    let uses =
        request.lfu.map(|(log_factor, decay_minutes)| UseCounting { log_factor, decay_minutes });
    let (started, unshared) = (Instant::now(), Persistence::default());
    let mut report = progress_reporter(&unshared);
    let mut checked = started;
    let mut preload = Preload::start(options, &request.data_dir, uses, &mut |progress| {
        report(progress);
        if checked.elapsed() >= POLL_INTERVAL {
            checked = Instant::now();
            // A restarted node needs the memory.
            if channel.poll(Duration::ZERO) {
                fatal::exit(format_args!("the previous process has ended during the upgrade"));
            }
        }
    })?;
    let timeout = MIN_CATCH_UP_TIMEOUT.max(CATCH_UP_TIME_PER_SNAPSHOT_TIME * started.elapsed());
    let (journal, deadline) = (&mut preload.journal, Instant::now() + timeout);
    let (mut round, mut has_reported) = ((Instant::now(), journal.read_bytes()), false);
    loop {
        let is_at_end = !journal.step()?;
        let has_caught_up = is_at_end
            && (round.0.elapsed() <= MAX_ROUND_TIME
                || journal.read_bytes() - round.1 <= MAX_ROUND_BYTES);
        if is_at_end {
            round = (Instant::now(), journal.read_bytes());
        }
        if !has_reported && (has_caught_up || Instant::now() >= deadline) {
            has_reported = true;
            // If this fails, the old process has ended, which the next poll shows.
            let _ = channel.send(&Message::Preloaded { has_caught_up }, None);
        }
        if channel.poll(if has_caught_up { POLL_INTERVAL } else { Duration::ZERO }) {
            return Ok(preload);
        }
    }
}
