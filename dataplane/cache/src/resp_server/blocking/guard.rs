//! Lets the home of a blocking command see at once that its client on another shard has stopped waiting.
//!
//! The message that ends a wait can be overtaken by a later push, since a home reads the operation
//! log before its messages. And a busy shard sees the end of a connection late. So an observer travels
//! with each forwarded blocking command, and the home checks it and the client's socket before it pops
//! an element. The message still follows, and removes the waiter.

#![forbid(unsafe_code)]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use driver::{ConnKey, Driver};
use replication::millis;
use shards::time::Nanos;

/// How long after its request a pop may still run although its client has sent EOF. An EOF right
/// behind the request may be a half-close, whose client gets a present element as on a single shard.
pub(super) const HALF_CLOSE_GRACE: Nanos = millis(5);

#[derive(Debug)]
struct ClientState {
    /// The descriptor of the client's socket, if it has one.
    descriptor: Option<i32>,
    has_stopped: AtomicBool,
    /// When the current command was forwarded.
    forwarded_at: AtomicU64,
    has_sent_eof: AtomicBool,
    is_closed: AtomicBool,
}

/// A connection's side of the state that the homes of its blocking commands observe. Dropping it
/// marks the connection as closed.
#[derive(Debug)]
pub(in crate::resp_server) struct WaitGuard(Arc<ClientState>);

impl WaitGuard {
    pub(in crate::resp_server) fn new(driver: &impl Driver, conn: ConnKey) -> Self {
        Self(Arc::new(ClientState {
            descriptor: descriptor_of(driver, conn),
            has_stopped: AtomicBool::new(false),
            forwarded_at: AtomicU64::new(0),
            has_sent_eof: AtomicBool::new(false),
            is_closed: AtomicBool::new(false),
        }))
    }

    /// Begins the wait of the connection's next command. The previous one must have its reply.
    pub(in crate::resp_server) fn begin_wait(&self, now: Nanos) -> GuardObserver {
        self.0.has_stopped.store(false, Ordering::Release);
        self.0.forwarded_at.store(now.0, Ordering::Release);
        GuardObserver(self.0.clone())
    }

    /// Ends the wait. A command that has not run yet may still find an element in its first run.
    pub(super) fn stop(&self) {
        self.0.has_stopped.store(true, Ordering::Release);
    }

    /// Records that the client's EOF has ended the wait.
    pub(super) fn note_eof(&self) {
        self.0.has_sent_eof.store(true, Ordering::Release);
    }
}

impl Drop for WaitGuard {
    fn drop(&mut self) {
        self.stop();
        self.0.is_closed.store(true, Ordering::Release);
    }
}

/// The home's view of a [`WaitGuard`].
#[derive(Clone, Debug)]
pub(crate) struct GuardObserver(Arc<ClientState>);

impl GuardObserver {
    /// Whether the client's shard has ended the wait.
    pub(super) fn has_stopped(&self) -> bool {
        self.0.has_stopped.load(Ordering::Acquire)
    }

    /// Whether the client's shard has closed the connection, so that no reply can be delivered.
    fn is_closed(&self) -> bool {
        self.0.is_closed.load(Ordering::Acquire)
    }

    /// Whether a command that has not run yet must be dropped, because its client has left.
    pub(in crate::resp_server) fn has_left(&self, now: Nanos) -> bool {
        let forwarded_at = Nanos(self.0.forwarded_at.load(Ordering::Acquire));
        let has_sent_eof = self.0.has_sent_eof.load(Ordering::Acquire);

        self.is_closed() || has_sent_eof && now.since(forwarded_at) >= HALF_CLOSE_GRACE
    }

    /// Whether the client has hung up, even if its shard has not seen that yet.
    pub(super) fn has_hung_up(&self, driver: &impl Driver) -> bool {
        // A guard is dropped before its socket is closed, which may give the number to another one.
        self.0.descriptor.is_some_and(|it| driver.has_hung_up(it)) || self.is_closed()
    }
}

/// Whether a client of this shard has hung up, even if no event has reported that yet.
pub(super) fn local_client_has_hung_up(driver: &impl Driver, conn: ConnKey) -> bool {
    descriptor_of(driver, conn).is_some_and(|it| driver.has_hung_up(it))
}

fn descriptor_of(driver: &impl Driver, conn: ConnKey) -> Option<i32> {
    if conn.is_socketless() { None } else { driver.raw_fd(conn) }
}
