//! Shares a driver between work that can be paused and the work that runs in its pauses.
//!
//! The pausable work uses [`Pausable`], to which a pause looks like time between two polls: its
//! receive buffers stay valid, and the events of its connections wait for its next poll. All other
//! events belong to the holder of the [`SharedDriver`].
//!
//! ```text
//! Pausable::turn -> own events, lease on their buffers        other events
//!   pause: SharedDriver::poll -> buffers in the backlog       other events
//! Pausable::turn -> the backlog, then the new events          other events
//! ```

#![forbid(unsafe_code)]

mod backlog;
mod owned;
#[cfg(test)]
mod tests;

use std::cell::{Cell, Ref, RefCell, RefMut};
use std::io;
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;

use base::quota;
use base::time::{Nanos, Now};

use super::{
    BufferLease, ConnKey, Driver, DriverKind, Event, Gather, ListenerId, MovedTls, PathCounts,
    Payload, ReceiveMode, RecvBuffer, RetainedBuffer, Security, Socket, Wait, Waker,
};
use backlog::Backlog;
use owned::OwnedBuffers;

/// Maximum buffers of a poll that are leased. Half of a ring's buffers may be retained, and
/// the polls of a pause need some, too.
const MAX_LEASED_BUFFERS: usize = 96;
/// Estimated time of a send.
const SEND_NS: u64 = 2_000;
/// Sends of one turn that may all wait for the next poll.
const MAX_QUEUED_SENDS: u32 = 64;
/// Further sends are submitted in groups of this size, so that the quota's clock sees the kernel's work.
const SUBMITTED_SENDS: u32 = 16;
const NO_BORROWS: &str = "pausable work cannot borrow from the shared driver";

/// The driver below a [`Pausable`], for the work that runs in pauses.
pub struct SharedDriver<D> {
    driver: RefCell<D>,
    backlog: RefCell<Backlog>,
    expects_pauses: Cell<bool>,
}

impl<D: Driver> SharedDriver<D> {
    /// Borrows the driver. It must be polled only with [`Self::poll`].
    ///
    /// # Panics
    /// If it is in use.
    #[inline]
    pub fn borrow(&self) -> RefMut<'_, D> {
        self.driver.borrow_mut()
    }

    /// Announces whether [`Self::poll`] will be called, so that buffers must be left for it.
    pub fn expect_pauses(&self, expects_pauses: bool) {
        self.expects_pauses.set(expects_pauses);
    }

    /// Reads the clocks, unless the driver is in the middle of a call.
    pub fn try_now(&self) -> Option<Now> {
        self.driver.try_borrow().ok().map(|driver| driver.now())
    }

    /// Whether [`Self::poll`] may be called: pauses are expected, the driver is not in use, and less
    /// than `max_bytes` wait for the paused work.
    pub fn can_poll(&self, max_bytes: usize) -> bool {
        self.expects_pauses.get()
            && self.driver.try_borrow_mut().is_ok()
            && self.backlog.try_borrow_mut().is_ok_and(|backlog| !backlog.is_full(max_bytes))
    }

    /// The limit of a lease, while the pausable work has already retained `retained_count` buffers.
    fn max_leased_buffers(&self, retained_count: usize) -> usize {
        if self.expects_pauses.get() {
            MAX_LEASED_BUFFERS.saturating_sub(retained_count)
        } else {
            usize::MAX
        }
    }

    /// The received bytes that wait for the paused work.
    pub fn backlog_bytes(&self) -> usize {
        self.backlog.borrow().bytes()
    }

    /// Polls without waiting, and fills the empty `events` with those that are not for the paused
    /// work.
    ///
    /// # Errors
    /// As for [`Driver::turn`].
    pub fn poll(&self, events: &mut Vec<Event>) -> io::Result<()> {
        let driver = &mut *self.borrow();
        let mut backlog = self.backlog.borrow_mut();
        driver.turn(Wait::Poll, events)?;

        events.retain_mut(|event| {
            let is_queued = backlog.claims(event);
            if is_queued {
                backlog.end_detaches(std::slice::from_ref(event));
                backlog.push(driver, std::mem::replace(event, Event::Woken));
            }
            !is_queued
        });
        Ok(())
    }
}

/// A [`Driver`] for work that can be paused. It reports only the connections that it has opened.
///
/// [`Driver::bytes`] never reads a buffer that the shared driver could reuse.
pub struct Pausable<D> {
    shared: Rc<SharedDriver<D>>,
    lease: Option<BufferLease>,
    /// The buffers of the latest poll that are not in `lease`.
    buffers: OwnedBuffers,
    /// The sends since the latest poll, less [`SUBMITTED_SENDS`] for each submission.
    sends: u32,
    /// The events of the latest poll that belong to the holder of the [`SharedDriver`]. They must be
    /// handled before the next pause.
    pub other_events: Vec<Event>,
}

impl<D: Driver> Pausable<D> {
    /// Wraps a driver without connections.
    pub fn new(driver: D) -> Self {
        let shared = SharedDriver {
            driver: RefCell::new(driver),
            backlog: RefCell::default(),
            expects_pauses: Cell::new(false),
        };
        Self {
            shared: Rc::new(shared),
            lease: None,
            buffers: OwnedBuffers::default(),
            sends: 0,
            other_events: Vec::new(),
        }
    }

    /// The driver for the work that runs in pauses.
    pub fn shared(&self) -> Rc<SharedDriver<D>> {
        self.shared.clone()
    }

    /// Whether a pause has left events for the next poll.
    #[inline]
    pub fn has_backlog(&self) -> bool {
        !self.shared.backlog.borrow().is_empty()
    }

    #[inline]
    fn inner(&self) -> Ref<'_, D> {
        self.shared.driver.borrow()
    }

    #[inline]
    fn inner_mut(&self) -> RefMut<'_, D> {
        self.shared.borrow()
    }

    fn backlog(&self) -> RefMut<'_, Backlog> {
        self.shared.backlog.borrow_mut()
    }

    #[inline(never)]
    fn submit_group(&mut self) {
        self.sends -= SUBMITTED_SENDS;

        if self.shared.expects_pauses.get() {
            // The next poll of a broken driver fails, too, and ends the shard.
            let _ = self.inner_mut().submit();
        }
    }

    fn claim(&self, opened: io::Result<ConnKey>) -> io::Result<ConnKey> {
        opened.inspect(|key| self.backlog().add_conn(*key))
    }

    fn queued_bytes(&self, key: ConnKey) -> usize {
        self.backlog().conn(key).map_or(0, |conn| conn.queued_bytes as usize)
    }
}

/// Moves the events that are not for the pausable work to `others`, and keeps the order of both.
fn move_unclaimed(backlog: &mut Backlog, events: &mut Vec<Event>, others: &mut Vec<Event>) {
    others.extend(events.extract_if(.., |event| !backlog.claims(event)));
}

impl<D: Driver> Driver for Pausable<D> {
    fn turn(&mut self, wait: Wait, events: &mut Vec<Event>) -> io::Result<()> {
        debug_assert!(events.is_empty() && self.other_events.is_empty(), "all were handled");
        let driver = &mut *self.shared.driver.borrow_mut();
        let backlog = &mut *self.shared.backlog.borrow_mut();

        self.sends = 0;
        self.lease = None;
        let mut wait = self.buffers.clear(driver, wait);

        if backlog.is_empty() {
            wait = backlog.clear_buffers(driver, wait);
        } else {
            backlog.release(driver, &mut self.buffers);
            wait = Wait::Poll;
        }
        driver.turn(wait, events)?;

        let mut unclaimed_count = 0;
        for event in events.iter_mut() {
            if !backlog.claims(event) {
                unclaimed_count += 1;
            } else if let Event::Received(key, buffer) = event
                && !buffer.is_notification()
            {
                if self.lease.is_none() {
                    let retained_count = self.buffers.retained_count();
                    self.lease = driver.lease(self.shared.max_leased_buffers(retained_count));
                }
                if self.lease.is_none() || !BufferLease::includes(*buffer) {
                    *buffer = self.buffers.retain_or_copy(driver, *buffer);
                    if self.lease.is_none() {
                        backlog.count_burst(driver, *key, buffer.len());
                    }
                }
            }
        }

        if unclaimed_count == events.len() {
            std::mem::swap(events, &mut self.other_events);
        } else if unclaimed_count > 0 {
            move_unclaimed(backlog, events, &mut self.other_events);
        }
        backlog.end_detaches(events);

        if !backlog.is_empty() {
            backlog.prepend_to(driver, events);
        }
        Ok(())
    }

    #[inline(always)]
    fn bytes(&self, buffer: RecvBuffer) -> &[u8] {
        match &self.lease {
            Some(lease) if BufferLease::includes(buffer) => lease.bytes(buffer),
            _ if buffer.is_notification() => &[],
            _ => self.buffers.bytes(buffer),
        }
    }

    fn retain(&mut self, _: RecvBuffer) -> Option<RetainedBuffer> {
        None
    }

    fn read_into<'a>(&mut self, conn: ConnKey, memory: &'a mut [MaybeUninit<u8>]) -> &'a [u8] {
        // A pause may have received the bytes that come first.
        if self.queued_bytes(conn) > 0 { &[] } else { self.inner_mut().read_into(conn, memory) }
    }

    fn recv_pending(&self, conn: ConnKey) -> usize {
        self.queued_bytes(conn) + self.inner().recv_pending(conn)
    }

    fn can_take_tls(&self, conn: ConnKey) -> bool {
        // Queued bytes are already decrypted.
        self.queued_bytes(conn) == 0 && self.inner().can_take_tls(conn)
    }

    fn pause(&mut self, conn: ConnKey) {
        self.backlog().conn(conn).into_iter().for_each(|conn| conn.is_paused = true);
        self.inner_mut().pause(conn);
    }

    fn resume(&mut self, conn: ConnKey) {
        if let Some(conn) = self.backlog().conn(conn) {
            conn.is_paused = false;
            if conn.is_throttled {
                return;
            }
        }
        self.inner_mut().resume(conn);
    }

    #[inline(always)]
    fn send(&mut self, conn: ConnKey, payload: Payload) -> Option<Payload> {
        // Encryption spends time, too, while the driver is in use.
        let sent = quota::without_pauses(|| self.inner_mut().send(conn, payload));

        self.sends += 1;
        if self.sends >= MAX_QUEUED_SENDS {
            self.submit_group();
        }
        quota::spend(SEND_NS);
        sent
    }

    fn open(&mut self, socket: Socket) -> io::Result<ConnKey> {
        self.claim(self.inner_mut().open(socket))
    }

    fn connect(&mut self, to: SocketAddr) -> io::Result<ConnKey> {
        self.claim(self.inner_mut().connect(to))
    }

    fn detach(&mut self, conn: ConnKey) {
        self.backlog().begin_detach(conn);
        self.inner_mut().detach(conn);
    }

    fn close(&mut self, conn: ConnKey) {
        self.backlog().remove_conn(conn);
        self.inner_mut().close(conn);
    }

    fn kind(&self) -> DriverKind {
        self.inner().kind()
    }

    fn listen(&mut self, listener: Arc<OwnedFd>) -> io::Result<ListenerId> {
        self.inner_mut().listen(listener)
    }

    fn stop_listening(&mut self) {
        self.inner_mut().stop_listening();
    }

    fn close_listener(&mut self, listener: ListenerId) {
        self.inner_mut().close_listener(listener);
    }

    fn set_accepting(&mut self, listener: ListenerId, accepts: bool) {
        self.inner_mut().set_accepting(listener, accepts);
    }

    fn secure(&mut self, conn: ConnKey, security: Security) -> io::Result<()> {
        self.inner_mut().secure(conn, security)
    }

    fn certificate(&self, _: ConnKey) -> Option<&[u8]> {
        unreachable!("{NO_BORROWS}")
    }

    fn server_name(&self, _: ConnKey) -> Option<&str> {
        unreachable!("{NO_BORROWS}")
    }

    fn alpn_protocol(&self, _: ConnKey) -> Option<&[u8]> {
        unreachable!("{NO_BORROWS}")
    }

    fn client_auth_id(&self, conn: ConnKey) -> Option<routing::config::access::ClientAuthId> {
        self.inner().client_auth_id(conn)
    }

    fn read_certificate<R>(&self, conn: ConnKey, read: impl FnOnce(&[u8]) -> R) -> Option<R> {
        self.inner().read_certificate(conn, read)
    }

    fn take_tls(&mut self, conn: ConnKey) -> Option<MovedTls> {
        self.inner_mut().take_tls(conn)
    }

    fn resume_tls(&mut self, conn: ConnKey, session: MovedTls, text: &mut Vec<u8>) {
        self.inner_mut().resume_tls(conn, session, text);
    }

    fn is_plain_socket(&self, conn: ConnKey) -> bool {
        self.inner().is_plain_socket(conn)
    }

    fn has_free_pipe(&self) -> bool {
        self.inner().has_free_pipe()
    }

    fn set_receive_mode(&mut self, conn: ConnKey, mode: ReceiveMode) {
        self.inner_mut().set_receive_mode(conn, mode);
    }

    fn path_counts(&self) -> PathCounts {
        self.inner().path_counts()
    }

    #[inline]
    fn hint_sends(&mut self, connections: usize) {
        self.inner_mut().hint_sends(connections);
    }

    fn gather_events(&mut self, gather: Gather) {
        self.inner_mut().gather_events(gather);
    }

    fn send_pending(&self, conn: ConnKey) -> usize {
        self.inner().send_pending(conn)
    }

    fn unacknowledged(&self, conn: ConnKey) -> usize {
        self.inner().unacknowledged(conn)
    }

    fn unresponsive_for(&self, conn: ConnKey) -> Nanos {
        self.inner().unresponsive_for(conn)
    }

    fn shutdown_write(&mut self, conn: ConnKey) {
        self.inner_mut().shutdown_write(conn);
    }

    fn reset(&mut self, conn: ConnKey) {
        self.inner_mut().reset(conn);
    }

    fn submit(&mut self) -> io::Result<()> {
        self.inner_mut().submit()
    }

    #[inline]
    fn recv_starved(&self) -> u64 {
        self.inner().recv_starved()
    }

    fn waker(&self) -> Waker {
        self.inner().waker()
    }

    fn wake(&mut self, waker: &Waker) {
        self.inner_mut().wake(waker);
    }

    fn raw_fd(&self, conn: ConnKey) -> Option<i32> {
        self.inner().raw_fd(conn)
    }

    fn local_address(&self, conn: ConnKey) -> Option<SocketAddr> {
        self.inner().local_address(conn)
    }

    fn has_hung_up(&self, descriptor: i32) -> bool {
        self.inner().has_hung_up(descriptor)
    }

    #[inline]
    fn now(&self) -> Now {
        self.inner().now()
    }

    #[inline]
    fn monotonic(&self) -> Nanos {
        self.inner().monotonic()
    }

    fn cpu_time(&self) -> Nanos {
        self.inner().cpu_time()
    }

    fn thread_usage(&self) -> Option<super::clock::ThreadUsage> {
        self.inner().thread_usage()
    }

    fn machine_idle_time(&self) -> Option<Nanos> {
        self.inner().machine_idle_time()
    }
}
