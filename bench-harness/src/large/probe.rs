//! Clients that measure what a server's users see while it does other work.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::connection::{Connection, key};
use super::{LargeError, Result};
use crate::clients::redis::request;
use crate::interrupt::Interrupt;

const GET_INTERVAL: Duration = Duration::from_micros(200);
const MAX_PIPELINE: u32 = 1_000;
const WRITE_INTERVAL: Duration = Duration::from_millis(1);
/// How long a client runs before and after the work.
const MARGIN: Duration = Duration::from_millis(100);

/// Runs `client` on a thread for the duration of `work`.
fn beside<T, R: Send>(
    client: impl FnOnce(&AtomicBool) -> Result<R> + Send,
    work: impl FnOnce() -> Result<T>,
) -> Result<(T, R)> {
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let client = scope.spawn(|| {
            // It shares its core with other clients. Only root may raise the priority.
            let _ = rustix::process::setpriority_process(Some(rustix::thread::gettid()), -20);
            client(&is_done)
        });
        std::thread::sleep(MARGIN);
        let result = work();
        std::thread::sleep(MARGIN);
        is_done.store(true, Ordering::Relaxed);
        let measured = client.join().map_err(|_| LargeError::Process("a client has failed".into()));
        Ok((result?, measured??))
    })
}

/// The smallest of the `samples` that at least the share `quantile` of them does not exceed.
pub(super) fn quantile(mut samples: Vec<Duration>, quantile: f64) -> Duration {
    samples.sort_unstable();
    let rank = (quantile * samples.len() as f64).ceil() as usize;
    samples.get(rank.saturating_sub(1)).copied().unwrap_or_default()
}

/// Runs `work`, and also returns the 99.99th percentile of GET meanwhile. Latency counts from the
/// planned time of each request.
pub(super) fn with_get_latency<T>(
    port: u16,
    keys: u64,
    work: impl FnOnce() -> Result<T>,
) -> Result<(T, Duration)> {
    let client = |is_done: &AtomicBool| {
        let (mut connection, mut latencies) = (Connection::open(port)?, Vec::new());
        let (mut due, mut requests) = (Instant::now(), Vec::new());
        while !is_done.load(Ordering::Relaxed) {
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            // All requests that are due go out together, so that a stall delays no later ones.
            let count = (due.elapsed().div_duration_f64(GET_INTERVAL) as u32).min(MAX_PIPELINE) + 1;
            requests.clear();
            (0..count).for_each(|_| request(&mut requests, &[b"GET", &key(fastrand::u64(..keys))]));
            connection.send(&requests)?;
            for _ in 0..count {
                connection.read()?;
                latencies.push(due.elapsed());
                due += GET_INTERVAL;
            }
        }
        Ok(quantile(latencies, 0.9999))
    };
    beside(client, work)
}

/// Runs `work`, and also returns the longest time between two replies to a client that writes and
/// reconnects. Fails if an acknowledged write is lost.
pub(super) fn with_longest_pause<T>(
    port: u16,
    work: impl FnOnce() -> Result<T>,
) -> Result<(T, Duration)> {
    let client = |is_done: &AtomicBool| {
        let (mut connection, mut count) = (Connection::open(port)?, 0);
        let (mut replied, mut longest) = (Instant::now(), Duration::ZERO);
        while !is_done.load(Ordering::Relaxed) {
            match connection.call("INCR counter") {
                Ok(reply) if reply.number()? <= count => {
                    return Err(LargeError::Reply(format!("{} after {count}", reply.text())));
                }
                Ok(reply) => {
                    (count, longest) = (reply.number()?, longest.max(replied.elapsed()));
                    replied = Instant::now();
                }
                Err(LargeError::Io(_)) if !Interrupt::of_signals().is_set() => {
                    connection = Connection::open(port)?;
                }
                Err(error) => return Err(error),
            }
            std::thread::sleep(WRITE_INTERVAL);
        }
        Connection::open(port)?.call("DEL counter")?;
        Ok(longest)
    };
    beside(client, work)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quantile_of_few_samples_is_their_maximum() {
        let samples = || (1..=200).rev().map(Duration::from_millis).collect();
        assert_eq!(quantile(samples(), 0.99), Duration::from_millis(198));
        assert_eq!(quantile(samples(), 0.9999), Duration::from_millis(200));
    }
}
