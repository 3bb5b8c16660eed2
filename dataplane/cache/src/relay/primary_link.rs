//! One pipelined connection to a primary, which sees it as a relayed client. The proxy port and the
//! reads of a replica use it. Its owner dials and closes the socket.
//!
//! ```text
//! Connecting --TLS--> Accepting --'+'--> LoggingIn --replies to the login--> Ready
//! ```
//! Requests are sent only in `Ready`, so none can run as the wrong user.

use std::collections::VecDeque;

use driver::{ConnKey, Driver, Payload};

use super::reply_reader::{InvalidReply, ReplyReader};
use super::send_buffer::{SendBuffer, recycle};
use super::{ClientKind, LINK_DRAINED};

/// Why a link must be closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LinkError {
    Broken,
    /// The primary has rejected the login.
    Denied,
}

impl From<InvalidReply> for LinkError {
    fn from(_: InvalidReply) -> Self {
        Self::Broken
    }
}

/// A complete frame from a primary.
pub(crate) enum Received<'a, R> {
    /// The reply to the request of this requester. If the request consisted of several commands,
    /// this is their first error, or else their last reply.
    Reply(R, &'a [u8]),
    /// A Pub/Sub push, on a link for subscriptions.
    Push(&'a [u8]),
}

/// The encoded commands that must succeed before any request is sent.
#[derive(Default)]
pub(crate) struct Login {
    pub(crate) commands: Vec<u8>,
    /// The number of outstanding replies to `commands`.
    pub(crate) replies: usize,
}

/// The requests that await replies. `R` identifies their requesters.
struct Pending<R> {
    /// The requesters, oldest first, each with its number of outstanding replies.
    requests: VecDeque<(R, usize)>,
    /// Number of entries at the end of `requests` that the primary cannot execute, since they have
    /// not been handed to the driver, or the primary has drained the connection.
    unsent: usize,
    /// The first error so far among the replies to the oldest request.
    first_error: Vec<u8>,
}

impl<R: Copy> Pending<R> {
    /// Matches a reply to the oldest request, and calls `deliver` once that has all its replies.
    #[inline]
    fn complete(
        &mut self,
        reply: &[u8],
        is_counted: bool,
        deliver: &mut impl FnMut(Received<'_, R>),
    ) -> Result<(), LinkError> {
        let (requester, missing) = self.requests.front_mut().ok_or(LinkError::Broken)?;
        *missing -= usize::from(is_counted);
        if *missing == 0 {
            let reply = if self.first_error.is_empty() { reply } else { &self.first_error };
            deliver(Received::Reply(*requester, reply));
            self.first_error.clear();
            self.requests.pop_front();
        } else if is_error(reply) && self.first_error.is_empty() {
            self.first_error.extend_from_slice(reply);
        }
        Ok(())
    }
}

pub(crate) struct PrimaryLink<R> {
    output: SendBuffer,
    reader: ReplyReader,
    login: Login,
    /// Encoded requests that are held back until the link is ready.
    early_requests: Vec<u8>,
    pending: Pending<R>,
    has_subscriptions: bool,
}

impl<R: Copy> PrimaryLink<R> {
    pub(crate) fn new(login: Login, has_subscriptions: bool) -> Self {
        let pending = Pending { requests: VecDeque::new(), unsent: 0, first_error: Vec::new() };
        let (output, reader, early_requests) = Default::default();
        Self { output, reader, login, early_requests, pending, has_subscriptions }
    }

    #[inline]
    pub(crate) fn is_ready(&self) -> bool {
        self.reader.is_accepted() && self.login.replies == 0
    }

    /// The size so far of the reply that the primary is sending.
    pub(crate) fn partial_len(&self) -> usize {
        self.reader.partial_len()
    }

    pub(crate) fn has_pending(&self) -> bool {
        !self.pending.requests.is_empty()
    }

    /// Call this when the TLS handshake completes. Queues the header that opens a relayed connection,
    /// leaving its client addresses empty.
    pub(crate) fn connected(&mut self, kind: ClientKind) {
        self.connected_as(b" ", kind);
    }

    /// Like [`Self::connected`], with `text` in place of the addresses.
    pub(crate) fn connected_as(&mut self, text: &[u8], kind: ClientKind) {
        self.output.extend(text);
        self.output.extend(kind.suffix().as_bytes());
    }

    /// Queues the encoded `commands`, to which the primary will send `replies` replies. Returns
    /// whether the caller must schedule a flush.
    #[inline]
    pub(crate) fn send(&mut self, commands: &[u8], replies: usize, requester: R) -> bool {
        match self.is_ready() {
            true => self.output.extend(commands),
            false => self.early_requests.extend_from_slice(commands),
        }
        self.pending.requests.push_back((requester, replies));
        self.pending.unsent += 1;
        self.pending.unsent == 1
    }

    /// Hands the queued bytes to the driver, and returns whether they include requests.
    pub(crate) fn flush(&mut self, driver: &mut impl Driver, key: ConnKey) -> bool {
        let has_requests = self.output.flush(driver, key) && self.is_ready();
        if has_requests {
            self.pending.unsent = 0;
        }
        has_requests
    }

    /// Whether a flush would send bytes.
    pub(crate) fn has_output(&self) -> bool {
        !self.output.queued.bytes.is_empty()
    }

    /// Whether the driver has sent all queued bytes.
    pub(crate) fn has_sent_all(&self) -> bool {
        self.output.len() == 0
    }

    /// Like [`Self::flush`], for a link without a socket: passes the queued bytes to `receive`.
    pub(crate) fn flush_to<T>(&mut self, receive: impl FnOnce(&[u8]) -> T) -> T {
        if self.is_ready() {
            self.pending.unsent = 0;
        }

        let result = receive(&self.output.queued.bytes);
        recycle(&mut self.output.queued.bytes);
        result
    }

    pub(crate) fn sent(&mut self, payload: Payload) {
        self.output.sent(payload);
    }

    /// Handles bytes from the primary, passing each complete reply or push to `deliver`.
    pub(crate) fn receive(
        &mut self,
        bytes: &[u8],
        mut deliver: impl FnMut(Received<'_, R>),
    ) -> Result<(), LinkError> {
        let was_ready = self.is_ready();
        let Self { reader, login, pending, has_subscriptions, .. } = self;
        reader.receive(bytes, |frame| match frame {
            LINK_DRAINED => {
                pending.unsent = pending.requests.len();
                Err(LinkError::Broken)
            }
            _ if login.replies > 0 && is_logged_in(frame) => {
                login.replies -= 1;
                Ok(())
            }
            _ if login.replies > 0 && frame.starts_with(b"-LOADING") => Err(LinkError::Broken),
            _ if login.replies > 0 => Err(LinkError::Denied),
            [b'>', ..] if *has_subscriptions => {
                deliver(Received::Push(frame));
                Ok(())
            }
            // SUBSCRIBE has a reply only if it fails, so errors are not counted.
            _ => pending.complete(frame, !(*has_subscriptions && is_error(frame)), &mut deliver),
        })?;
        if !was_ready {
            self.output.extend(&std::mem::take(&mut self.login.commands));
            if self.is_ready() {
                self.output.extend(&std::mem::take(&mut self.early_requests));
            }
        }
        Ok(())
    }

    /// Consumes a closed link, and returns the requester of each request without a reply, with
    /// whether the primary may have executed it.
    pub(crate) fn into_pending(self) -> impl Iterator<Item = (R, bool)> {
        let Pending { requests, unsent, .. } = self.pending;
        let sent = requests.len().saturating_sub(unsent);
        requests
            .into_iter()
            .enumerate()
            .map(move |(index, (requester, _))| (requester, index < sent))
    }
}

fn is_error(frame: &[u8]) -> bool {
    frame.first() == Some(&b'-')
}

/// Whether the reply to a login request (AUTH or PING) shows that the connection is authenticated.
/// NOPERM and BUSY errors count as success, since they are only returned after the authentication
/// check.
pub(crate) fn is_logged_in(reply: &[u8]) -> bool {
    !is_error(reply) || reply.starts_with(b"-NOPERM") || reply.starts_with(b"-BUSY")
}

#[cfg(test)]
mod tests;
