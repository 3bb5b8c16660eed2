//! The new process's side of preloading: follows the journal until the old process hands over.

use std::fs;
use std::time::{Duration, Instant};

use store::UseCounting;
use store::persistence::Persistence;

use super::channel::{Channel, Message, PreloadRequest};
use crate::node::options::ServeOptions;
use crate::node::startup::preload::{Preload, PreloadError, StoreSettings};
use crate::node::startup::storage::progress_reporter;

/// The new process has caught up when it reaches the journal's end within this time of having been
/// there. The rest after the handover takes about as long.
const MAX_CATCH_UP_TIME: Duration = Duration::from_millis(50);
/// It has also caught up after reading this few bytes, which may take long on a busy machine.
const MAX_CATCH_UP_BYTES: u64 = 1 << 20;
/// Minimum time for catching up with the journal, after the snapshot has been loaded.
const MIN_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for catching up, as a multiple of the time that loading the snapshot has taken.
const CATCH_UP_TIME_PER_SNAPSHOT_TIME: u32 = 10;
/// Pause at the end of the journal.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Makes this process the kernel's first choice when memory runs out, until it is dropped. The old
/// process serves, and would otherwise be ended as the larger one.
struct OomVictim(Option<Vec<u8>>);

impl OomVictim {
    const FILE: &str = "/proc/self/oom_score_adj";

    fn new() -> Self {
        Self(fs::read(Self::FILE).ok().filter(|_| fs::write(Self::FILE, "1000").is_ok()))
    }
}

impl Drop for OomVictim {
    fn drop(&mut self) {
        if let Some(Err(error)) = self.0.take().map(|score| fs::write(Self::FILE, score)) {
            tracing::warn!(%error, "cannot restore {}", Self::FILE);
        }
    }
}

/// Loads the keys, reports that, and returns when the old process sends its next message.
pub(super) fn preload(
    options: &ServeOptions,
    request: &PreloadRequest,
    channel: &Channel,
) -> Result<Preload, PreloadError> {
    let _victim = OomVictim::new();
    let uses =
        request.lfu.map(|(log_factor, decay_minutes)| UseCounting { log_factor, decay_minutes });
    let stores = StoreSettings { uses, packing: super::settings::decode_packing(&request.packing) };
    let (started, persistence) = (Instant::now(), Persistence::default());
    let mut report = progress_reporter(&persistence);
    let mut checked = started;
    let mut preload = Preload::start(options, &request.data_dir, stores, &mut |progress| {
        report(progress);
        if checked.elapsed() >= POLL_INTERVAL {
            checked = Instant::now();
            // The old process sends nothing before `Preloaded`, so it has ended. A restarted node
            // needs the memory.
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
            && (round.0.elapsed() <= MAX_CATCH_UP_TIME
                || journal.read_bytes() - round.1 <= MAX_CATCH_UP_BYTES);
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
