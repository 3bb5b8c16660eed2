//! The event loop and the connection table that all null servers share.

use std::convert::Infallible;
use std::io;
use std::net::{TcpListener, TcpStream};
use std::os::fd::{AsRawFd, OwnedFd};

use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};

const EVENTS: usize = 256;
const BUFFER_BYTES: usize = 256 << 10;

/// The behaviour of a null server.
pub(super) trait Handler: Sized {
    /// The data of one connection.
    type State;

    fn on_accept(
        &mut self,
        sockets: &mut Sockets<Self::State>,
        stream: TcpStream,
    ) -> io::Result<()>;

    /// Reads from the connection `fd`, which an earlier event of the same batch may have closed.
    fn on_readable(&mut self, sockets: &mut Sockets<Self::State>, fd: usize, buffer: &mut [u8]);

    /// Runs the event loop until accepting fails.
    fn serve(mut self, listener: &TcpListener) -> io::Result<Infallible> {
        let mut sockets = Sockets { set: epoll::create(CreateFlags::CLOEXEC)?, by_fd: Vec::new() };
        let listener_fd = listener.as_raw_fd() as u64;
        epoll::add(&sockets.set, listener, EventData::new_u64(listener_fd), EventFlags::IN)?;
        let (mut buffer, mut ready) = (vec![0; BUFFER_BYTES], Vec::with_capacity(EVENTS));
        loop {
            ready.clear();
            match epoll::wait(&sockets.set, rustix::buffer::spare_capacity(&mut ready), None) {
                Err(rustix::io::Errno::INTR) => continue,
                other => other?,
            };
            let fds = ready.iter().map(|event| event.data.u64());
            for fd in fds.clone().filter(|fd| *fd != listener_fd) {
                self.on_readable(&mut sockets, fd as usize, &mut buffer);
            }
            // Accept last. A new connection can reuse the descriptor of a stale event in this
            // batch, and reading it would block.
            if fds.clone().any(|fd| fd == listener_fd) {
                self.on_accept(&mut sockets, listener.accept()?.0)?;
            }
        }
    }
}

/// The open connections, each with a state `S`.
pub(super) struct Sockets<S> {
    set: OwnedFd,
    by_fd: Vec<Option<(TcpStream, S)>>,
}

/// The key of `stream` in [`Sockets`].
pub(super) fn fd_of(stream: &TcpStream) -> usize {
    stream.as_raw_fd() as usize
}

impl<S> Sockets<S> {
    pub(super) fn insert(&mut self, stream: TcpStream, state: S) -> io::Result<()> {
        let fd = fd_of(&stream);
        epoll::add(&self.set, &stream, EventData::new_u64(fd as u64), EventFlags::IN)?;
        if self.by_fd.len() <= fd {
            self.by_fd.resize_with(fd + 1, || None);
        }
        self.by_fd[fd] = Some((stream, state));
        Ok(())
    }

    pub(super) fn get(&mut self, fd: usize) -> Option<&mut (TcpStream, S)> {
        self.by_fd.get_mut(fd)?.as_mut()
    }

    /// Returns two different connections, if both are open.
    pub(super) fn pair(&mut self, fds: [usize; 2]) -> Option<[&mut (TcpStream, S); 2]> {
        let [first, second] = self.by_fd.get_disjoint_mut(fds).ok()?;
        Some([first.as_mut()?, second.as_mut()?])
    }

    /// Closes a connection, which also removes it from the epoll set.
    pub(super) fn close(&mut self, fd: usize) {
        self.by_fd[fd] = None;
    }
}
