//! Plain and vectored sends through io_uring, one chunk at a time.
//!
//! Unsafe because it builds the `msghdr` that the kernel reads.
#![allow(unsafe_code)]

use std::os::fd::{AsFd, AsRawFd};

use io_uring::{opcode, types};
use rustix::io::Errno;
use rustix::net::{SendFlags, send};

use super::Uring;
use super::completion::{Op, error_of};
use super::zero_copy::{REPORT_USAGE, ZeroCopyState};
use crate::driver::direct::send_memory;
use crate::driver::{ConnKey, Event, Payload, SEND_CHUNK_BYTES};

/// Maximum size of a payload that is sent with a plain system call instead of through io_uring.
const SMALL_BYTES: usize = 16 << 10;

/// The header of a vectored send; boxed, since the kernel reads it by address.
pub(super) struct Message {
    header: libc::msghdr,
    /// The `iovec` array that `header` points to.
    pieces: Vec<libc::iovec>,
    pub(super) zero_copy: ZeroCopyState,
}

impl Default for Message {
    fn default() -> Self {
        // SAFETY: all-zero is a valid msghdr: no name, no pieces, no control data.
        let header = unsafe { std::mem::zeroed() };
        Self { header, pieces: Vec::new(), zero_copy: ZeroCopyState::default() }
    }
}

impl Message {
    /// Points the header at the payload's next unsent slices.
    fn fill(&mut self, payload: &Payload) {
        self.pieces.clear();
        payload.each_piece(payload.max_send_bytes(), |piece| {
            self.pieces.push(libc::iovec {
                iov_base: piece.as_ptr().cast_mut().cast(),
                iov_len: piece.len(),
            });
        });
        self.header.msg_iov = self.pieces.as_mut_ptr();
        self.header.msg_iovlen = self.pieces.len();
    }
}

impl Uring {
    /// Sends a small payload, or one with a pipe, synchronously as far as possible. Returns `false`
    /// and reports `SendFailed` on an error.
    pub(super) fn send_now(&mut self, key: ConnKey, payload: &mut Payload) -> bool {
        let Some(conn) = self.conns.get(key) else { return true };
        // The last segment waits for the shutdown, and carries its FIN.
        let flags = if conn.is_ending { SendFlags::MORE } else { SendFlags::empty() };
        let sent = match payload.plain() {
            None if payload.next_pipe().is_some() => {
                self.direct.send_piped(conn.fd.as_fd(), payload).map(|_| 0)
            }
            _ if payload.left() > SMALL_BYTES => return true,
            Some(bytes) => send(&conn.fd, bytes, flags | SendFlags::NOSIGNAL | SendFlags::DONTWAIT),
            None => send_memory(conn.fd.as_fd(), payload, SMALL_BYTES, flags),
        };
        match sent {
            Ok(n) => {
                payload.advance(n);
                self.direct.counts.sent_copied += n as u64;
            }
            Err(Errno::AGAIN | Errno::INTR) => {}
            Err(errno) => {
                self.pending.push(Event::SendFailed(key, errno.into()));
                return false;
            }
        }
        true
    }

    /// Queues the next part of the payload in flight.
    pub(super) fn continue_send(&mut self, key: ConnKey) {
        let Some(conn) = self.conn(key) else { return };
        let Some(payload) = &conn.sending else { return };
        let Some(bytes) = payload.plain() else {
            let has_pipe = payload.next_pipe().is_some();
            return if has_pipe { self.await_room(key) } else { self.send_vectored(key) };
        };
        let (fd, len) = (types::Fd(conn.fd.as_raw_fd()), bytes.len().min(SEND_CHUNK_BYTES) as u32);
        let entry = opcode::Send::new(fd, bytes.as_ptr(), len).flags(libc::MSG_NOSIGNAL).build();
        self.queued_sends += 1;
        self.in_flight += 1;
        self.push(entry, Op::Send, key);
    }

    fn send_vectored(&mut self, key: ConnKey) {
        let zero_copy = self.zero_copy_entry(key);
        let Some(conn) = self.conn(key) else { return };
        let Some(payload) = &conn.sending else { return };
        let message = conn.message.get_or_insert_default();
        message.fill(payload);
        let (fd, header) = (types::Fd(conn.fd.as_raw_fd()), &raw const message.header);
        let flags = libc::MSG_NOSIGNAL as u32;
        self.queued_sends += 1;
        self.in_flight += 1;
        match zero_copy {
            Some(entry) => {
                let send = opcode::SendMsgZc::new(fd, header).ioprio(REPORT_USAGE).flags(flags);
                self.push(send.build(), Op::SendZeroCopy, entry);
            }
            None => self.push(opcode::SendMsg::new(fd, header).flags(flags).build(), Op::Send, key),
        }
    }

    pub(super) fn sent(&mut self, key: ConnKey, result: i32, events: &mut Vec<Event>) {
        self.in_flight -= 1;
        let Some(conn) = self.conn(key) else { return };
        let Some(mut payload) = conn.sending.take() else { return };
        let error = error_of(result).filter(|errno| !matches!(*errno, Errno::AGAIN | Errno::INTR));
        payload.advance(result.max(0) as usize);
        let closing = conn.closing;
        if !closing && error.is_none() && payload.left() > 0 {
            conn.sending = Some(payload);
            return self.continue_send(key);
        }
        let payload = self.release_payload(key, payload);
        match error {
            _ if closing => self.settle(key),
            Some(errno) => events.push(Event::SendFailed(key, errno.into())),
            None => events.push(Event::Sent(key, payload)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::net::{TcpListener, TcpStream};
    use std::time::{Duration, Instant};

    use super::super::FEW_SENDS;
    use super::*;
    use crate::driver::test_support::has_uring;
    use crate::driver::{Driver, Wait};

    fn pair(driver: &mut Uring) -> (ConnKey, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let peer = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let fd: std::os::fd::OwnedFd = listener.accept().unwrap().0.into();
        (driver.open(fd.into()).unwrap(), peer)
    }

    fn payload(len: usize) -> Payload {
        Payload::new(vec![b'x'; len], Vec::new())
    }

    /// Runs event loop iterations until an event matches `wanted`. Returns `false` after a timeout.
    fn await_event(driver: &mut Uring, wanted: impl Fn(&Event) -> bool) -> bool {
        let (mut events, since) = (Vec::new(), Instant::now());
        while since.elapsed() < Duration::from_secs(5) {
            driver.turn(Wait::AtMost(100_000_000), &mut events).unwrap();
            if events.drain(..).any(|event| wanted(&event)) {
                return true;
            }
        }
        false
    }

    #[test]
    fn only_a_single_small_send_bypasses_the_ring() {
        if !has_uring() {
            return;
        }
        let mut driver = Uring::new().unwrap();
        let (key, mut peer) = pair(&mut driver);
        driver.hint_sends(FEW_SENDS);
        assert!(driver.send(key, payload(10)).is_some());
        peer.read_exact(&mut [0; 10]).unwrap();
        for (expected, len) in [(FEW_SENDS + 1, 10), (FEW_SENDS, SMALL_BYTES + 1)] {
            driver.hint_sends(expected);
            assert!(driver.send(key, payload(len)).is_none());
            assert!(await_event(&mut driver, |e| matches!(e, Event::Sent(to, _) if *to == key)));
            peer.read_exact(&mut vec![0; len]).unwrap();
        }
    }

    #[test]
    fn a_last_send_arrives_with_the_eof_and_bypasses_the_ring() {
        if !has_uring() {
            return;
        }
        let mut driver = Uring::new().unwrap();
        let (key, mut peer) = pair(&mut driver);
        driver.hint_last_send(key);
        assert!(driver.send(key, payload(10)).is_some());
        driver.shutdown_write(key);
        assert_eq!(peer.read_to_end(&mut Vec::new()).unwrap(), 10);
    }

    #[test]
    fn a_partial_send_continues_through_the_ring() {
        if !has_uring() {
            return;
        }
        let mut driver = Uring::new().unwrap();
        let (key, mut peer) = pair(&mut driver);
        driver.hint_sends(1);
        let mut sent = 0;
        while driver.send(key, payload(SMALL_BYTES)).is_some() {
            sent += SMALL_BYTES;
        }
        sent += SMALL_BYTES;
        assert!(driver.send_pending(key) > 0);
        driver.submit().unwrap();
        let reader = std::thread::spawn(move || peer.read_exact(&mut vec![0; sent]).map(|()| peer));
        assert!(await_event(&mut driver, |e| matches!(e, Event::Sent(to, _) if *to == key)));
        assert!(reader.join().unwrap().is_ok());
    }

    #[test]
    fn a_failed_synchronous_send_is_reported() {
        if !has_uring() {
            return;
        }
        let mut driver = Uring::new().unwrap();
        let (key, peer) = pair(&mut driver);
        driver.shutdown_write(key); // whatever is sent now is refused
        drop(peer);
        driver.hint_sends(1);
        assert!(driver.send(key, payload(10)).is_none());
        let mut events = Vec::new();
        driver.turn(Wait::Forever, &mut events).unwrap();
        assert!(matches!(events[0], Event::SendFailed(to, _) if to == key), "{events:?}");
    }
}
