//! The idle connections of a client, and their expiry.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use super::Origin;
use super::link::Link;

/// Maximum number of idle connections of a client: as many as a worker has requests at a time.
const MAX_IDLE: usize = 1_024;
/// Idle time after which a connection is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);

struct IdleLink {
    link: Link,
    since: Instant,
}

#[derive(Default)]
struct Table {
    /// The connections of each server, the most recently used last.
    by_origin: HashMap<Origin, Vec<IdleLink>>,
    len: usize,
    has_sweeper: bool,
}

impl Table {
    /// Closes the connections that have been idle for `max_idle_time`.
    fn expire(&mut self, max_idle_time: Duration) {
        self.by_origin.retain(|_, links| {
            links.retain(|it| it.since.elapsed() < max_idle_time && !it.link.is_closed());
            !links.is_empty()
        });
        self.len = self.by_origin.values().map(Vec::len).sum();
    }
}

#[derive(Default)]
pub(super) struct IdleLinks(Mutex<Table>);

impl IdleLinks {
    fn lock(&self) -> MutexGuard<'_, Table> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the most recently used connection to a server, so that surplus ones expire.
    pub(super) fn take(&self, origin: &Origin, max_idle_time: Duration) -> Option<Link> {
        let mut table = self.lock();
        let is_fresh = |it: &mut IdleLink| it.since.elapsed() < max_idle_time.min(IDLE_TIMEOUT);
        let idle = table.by_origin.get_mut(origin)?.pop_if(is_fresh)?;

        table.len -= 1;
        Some(idle.link)
    }

    pub(super) fn put(self: &Arc<Self>, origin: Origin, link: Link) {
        let mut table = self.lock();
        if table.len >= MAX_IDLE {
            // Connections that another server has left behind must not keep a busy one from reuse.
            table.expire(super::SAFE_IDLE_TIME);
        }
        if table.len >= MAX_IDLE {
            return;
        }

        table.by_origin.entry(origin).or_default().push(IdleLink { link, since: Instant::now() });
        table.len += 1;

        if !std::mem::replace(&mut table.has_sweeper, true) {
            tokio::spawn(sweep(Arc::downgrade(self)));
        }
    }

    pub(super) fn clear(&self) {
        self.lock().expire(Duration::ZERO);
    }
}

/// Closes expired connections, until none is idle.
async fn sweep(links: Weak<IdleLinks>) {
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        let Some(links) = links.upgrade() else { return };

        let mut table = links.lock();
        table.expire(IDLE_TIMEOUT);
        if table.len == 0 {
            table.has_sweeper = false;
            return;
        }
    }
}
