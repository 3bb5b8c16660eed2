//! Takes connections from the backlog of a readable listener, for both real drivers.
//!
//! Linux allocates a socket and an inode before it finds a backlog empty, so a failed `accept` costs
//! almost as much as a successful one. The backlog is therefore counted first.

#![forbid(unsafe_code)]

use std::os::fd::BorrowedFd;

use base::time::Nanos;
use host_info::descriptors::{self, Supply};
use rustix::io::Errno;
use rustix::net::{SocketFlags, accept_with};

use super::{Event, ListenerId, send_queue};

/// Maximum connections accepted per listener in one event loop iteration.
const ACCEPTS_PER_TURN: usize = 64;
/// How long accepting pauses after running out of descriptors or memory.
pub(super) const ACCEPT_PAUSE: Nanos = Nanos(50_000_000);

/// Reports the connections that wait at a non-blocking `listener`, up to [`ACCEPTS_PER_TURN`].
///
/// # Errors
/// If accepting must pause, usually for lack of descriptors.
pub(super) fn accept_waiting(
    id: ListenerId,
    listener: BorrowedFd<'_>,
    flags: SocketFlags,
    events: &mut Vec<Event>,
) -> Result<(), Errno> {
    let waiting = send_queue::accept_backlog(listener).unwrap_or(ACCEPTS_PER_TURN);
    for _ in 0..waiting.min(ACCEPTS_PER_TURN) {
        match accept_with(listener, flags | SocketFlags::CLOEXEC) {
            Ok(fd) => {
                let is_ample = descriptors::supply(&fd) == Supply::Ample;
                events.push(Event::Accepted(id, fd.into()));

                // A burst would take the last descriptors before any of its clients is refused.
                if !is_ample {
                    break;
                }
            }
            // During an upgrade, another process accepts from the same socket.
            Err(Errno::AGAIN) => break,
            Err(Errno::INTR | Errno::CONNABORTED) => {}
            Err(errno) => return Err(errno),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;
    use std::os::fd::AsFd;
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
    use std::time::{Duration, Instant};

    use super::*;

    fn accepted(listener: BorrowedFd<'_>) -> usize {
        let mut events = Vec::new();
        accept_waiting(ListenerId(0), listener, SocketFlags::empty(), &mut events).unwrap();
        events.len()
    }

    #[test]
    fn a_long_backlog_is_counted_and_taken_in_steps() {
        let listener = crate::net::listen_once(([127, 0, 0, 1], 0).into()).unwrap();
        listener.set_nonblocking(true).unwrap();
        let connect = |_| TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let clients: Vec<_> = (0..ACCEPTS_PER_TURN + 3).map(connect).collect();
        let deadline = Instant::now() + Duration::from_secs(60);
        while send_queue::accept_backlog(listener.as_fd()) != Some(clients.len()) {
            assert!(Instant::now() < deadline, "the backlog is not counted");
            std::thread::sleep(Duration::from_millis(1));
        }
        assert_eq!([(); 3].map(|()| accepted(listener.as_fd())), [ACCEPTS_PER_TURN, 3, 0]);
    }

    #[test]
    fn a_backlog_that_cannot_be_counted_is_emptied() {
        let name = format!("corelane-accept-{}", std::process::id());
        let address = SocketAddr::from_abstract_name(name).unwrap();
        let listener = UnixListener::bind_addr(&address).unwrap();
        listener.set_nonblocking(true).unwrap();
        let _clients = [(); 2].map(|()| UnixStream::connect_addr(&address).unwrap());
        assert_eq!(accepted(listener.as_fd()), 2);
    }
}
