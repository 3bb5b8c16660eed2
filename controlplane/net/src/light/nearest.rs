//! Finds the node with the shortest round trip, for calls that requests wait for.

use std::time::{Duration, Instant};

use tokio::task::JoinSet;

use super::LightClient;

/// A round trip within one data centre. No other node is tried for a node that is this near.
pub const NEAR: Duration = Duration::from_millis(2);
/// Number of calls to a node, of which the fastest counts.
const PROBES: usize = 3;
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// A connection, and the duration of its fastest call.
type Measured<T> = (Duration, T);

impl LightClient {
    /// Connects to the nearest node, and returns a client that prefers it. Nodes are timed with
    /// `call`, which must have no effect. Returns `None` if no node responds.
    pub fn find_nearest(
        &self,
        call: u8,
        body: &'static [u8],
    ) -> impl Future<Output = Option<Self>> + use<> {
        let current = self.address();
        let others = self.enrolment().nodes.into_iter().filter(|node| *node != current);
        let others: Vec<_> = others.map(|node| measure(self.another(), node, call, body)).collect();
        nearest(measure(self.another(), current, call, body), others)
    }
}

async fn measure(
    mut client: LightClient,
    address: String,
    call: u8,
    body: &[u8],
) -> Option<Measured<LightClient>> {
    client.prefer(address).await.ok()?;
    let mut fastest = Duration::MAX;
    for _ in 0..PROBES {
        let started = Instant::now();
        client.call(call, body, PROBE_TIMEOUT).await.ok()?;
        fastest = fastest.min(started.elapsed());
    }
    Some((fastest, client))
}

/// Keeps the `current` node unless the first of the `others` to finish is clearly nearer.
async fn nearest<T, F>(current: F, others: Vec<F>) -> Option<T>
where
    T: Send + 'static,
    F: Future<Output = Option<Measured<T>>> + Send + 'static,
{
    let (own_trip, own) = current.await.map_or((Duration::MAX, None), |it| (it.0, Some(it.1)));
    if own_trip > NEAR {
        let mut probes: JoinSet<_> = others.into_iter().collect();
        while let Some(finished) = probes.join_next().await {
            if let Ok(Some((trip, other))) = finished {
                return if trip < own_trip / 4 * 3 { Some(other) } else { own };
            }
        }
    }
    own
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The index of the chosen node. A round trip of 0 fails, and one of `u64::MAX` hangs.
    fn choice(round_trips_ms: &[u64]) -> Option<usize> {
        let probe = |(index, millis): (usize, u64)| async move {
            if millis == u64::MAX {
                std::future::pending::<()>().await;
            }
            (millis > 0).then_some((Duration::from_millis(millis), index))
        };
        let mut probes = round_trips_ms.iter().copied().enumerate().map(probe);
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(nearest(probes.next().unwrap(), probes.collect()))
    }

    #[test]
    fn only_a_clearly_nearer_node_replaces_the_current_one() {
        assert_eq!(choice(&[80, 0, u64::MAX, 1]), Some(3));
        assert_eq!(choice(&[80, 70]), Some(0));
        assert_eq!(choice(&[2, u64::MAX]), Some(0), "the others are not tried");
        assert_eq!(choice(&[80, 0]), Some(0));
        assert_eq!(choice(&[0, 90]), Some(1));
        assert_eq!(choice(&[0, 0]), None);
    }
}
