//! The pipes through which a shard splices bytes between sockets.
//!
//! A pipe carries one chunk at a time, and is free again when its last reference drops. Pipes are
//! opened on demand and closed after a second without use. Unsafe because the calls go through
//! libc.
#![allow(unsafe_code)]

use std::cell::Cell;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::ptr::null_mut;
use std::rc::Rc;

use base::time::Nanos;
use host_info::descriptors;
use rustix::io::Errno;

use super::{SEND_CHUNK_BYTES, Wait, clock};

const PIPE_BYTES: usize = SEND_CHUNK_BYTES;
const MAX_PIPES: u64 = 64;
const SWEEP_INTERVAL: Nanos = Nanos::SECOND;

#[derive(Debug)]
pub(super) struct Pipe {
    reader: OwnedFd,
    writer: OwnedFd,
    len: Cell<usize>,
    /// Whether the pipe has been used since the last check for unused pipes.
    is_recent: Cell<bool>,
}

impl Pipe {
    /// Opens a pipe. Returns `None` if it cannot get the required size, as when the user has
    /// reached `fs.pipe-user-pages-soft`.
    fn open() -> Option<Self> {
        let (reader, writer) = std::io::pipe().ok()?;
        let writer = descriptors::outside_reserve(writer).ok()?;
        // SAFETY: the descriptor is open, and this command takes an integer.
        let size = unsafe {
            libc::fcntl(writer.as_raw_fd(), libc::F_SETPIPE_SZ, PIPE_BYTES as libc::c_int)
        };
        let (len, is_recent) = Default::default();
        (size > 0).then(|| Self { reader: reader.into(), writer: writer.into(), len, is_recent })
    }

    /// Bytes in the pipe.
    pub(super) fn len(&self) -> usize {
        self.len.get()
    }

    /// Moves up to `max` bytes from a non-blocking socket into the empty pipe.
    pub(super) fn fill(&self, socket: BorrowedFd<'_>, max: usize) -> Result<usize, Errno> {
        let len = splice(socket, None, self.writer.as_fd(), max.min(PIPE_BYTES))?;
        self.len.set(len);
        Ok(len)
    }

    /// Moves up to `max` bytes from a position of a file into the empty pipe.
    pub(super) fn fill_from_file(
        &self,
        file: BorrowedFd<'_>,
        offset: u64,
        max: usize,
    ) -> Result<usize, Errno> {
        let offset = Some(offset.try_into().map_err(|_| Errno::INVAL)?);
        let len = splice(file, offset, self.writer.as_fd(), max.min(PIPE_BYTES))?;
        self.len.set(len);
        Ok(len)
    }

    /// Moves as many bytes from the pipe to a non-blocking socket as the socket accepts.
    pub(super) fn drain(&self, socket: BorrowedFd<'_>) -> Result<usize, Errno> {
        let len = splice(self.reader.as_fd(), None, socket, self.len())?;
        self.len.set(self.len() - len);
        Ok(len)
    }
}

fn splice(
    from: BorrowedFd<'_>,
    mut offset: Option<libc::loff_t>,
    to: BorrowedFd<'_>,
    len: usize,
) -> Result<usize, Errno> {
    let (from, to) = (from.as_raw_fd(), to.as_raw_fd());
    let offset = offset.as_mut().map_or(null_mut(), std::ptr::from_mut);
    // SAFETY: both descriptors are open while they are borrowed, and `offset` is null or points to
    // our argument.
    let moved = unsafe { libc::splice(from, offset, to, null_mut(), len, libc::SPLICE_F_NONBLOCK) };
    usize::try_from(moved)
        .map_err(|_| Errno::from_io_error(&std::io::Error::last_os_error()).unwrap_or(Errno::IO))
}

/// The pipes of one driver.
#[derive(Debug)]
pub(super) struct PipePool {
    pipes: Vec<Rc<Pipe>>,
    max_pipes: usize,
    /// The earliest time to open a pipe again after a failure.
    retry_at: Nanos,
    sweep_at: Nanos,
}

impl Default for PipePool {
    fn default() -> Self {
        let max_pipes = descriptors::max_pipes().min(MAX_PIPES) as usize;
        Self { pipes: Vec::new(), max_pipes, retry_at: Nanos(0), sweep_at: Nanos(0) }
    }
}

impl PipePool {
    /// An empty pipe, unless all are in use.
    pub(super) fn take(&mut self) -> Option<Rc<Pipe>> {
        let free = self.pipes.iter().find(|pipe| Rc::strong_count(pipe) == 1 && pipe.len() == 0);
        let pipe = free.cloned().or_else(|| self.open())?;
        pipe.is_recent.set(true);
        Some(pipe)
    }

    /// Whether [`Self::take`] can be expected to succeed.
    pub(super) fn has_free(&self) -> bool {
        self.pipes.iter().any(|pipe| Rc::strong_count(pipe) == 1)
            || self.pipes.len() < self.max_pipes && self.retry_at <= clock::monotonic()
    }

    fn open(&mut self) -> Option<Rc<Pipe>> {
        // Drop unreferenced pipes: bytes left by a closed connection must not reach another one.
        self.pipes.retain(|pipe| Rc::strong_count(pipe) > 1);
        let now = clock::monotonic();
        if self.pipes.len() >= self.max_pipes || now < self.retry_at {
            return None;
        }
        let pipe = Pipe::open().map(Rc::new);
        if pipe.is_none() {
            self.retry_at = now.after(SWEEP_INTERVAL);
        }
        self.pipes.extend(pipe.clone());
        pipe
    }

    /// Closes unused pipes, and shortens `wait` so that the driver wakes up for the next such
    /// check.
    #[inline]
    pub(super) fn sweep(&mut self, wait: Wait) -> Wait {
        if self.pipes.is_empty() {
            return wait;
        }
        let now = clock::monotonic();
        if self.sweep_at <= now {
            self.sweep_at = now.after(SWEEP_INTERVAL);
            self.pipes.retain(|pipe| pipe.is_recent.take() || Rc::strong_count(pipe) > 1);
        }
        wait.at_most(self.sweep_at.since(now).0)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn pipes_are_bounded_and_never_handed_out_with_bytes() {
        let mut pool = PipePool { max_pipes: 2, ..PipePool::default() };
        let (first, second) = (pool.take().unwrap(), pool.take().unwrap());
        assert!(!pool.has_free() && pool.take().is_none());
        let (socket, mut peer) = UnixStream::pair().unwrap();
        peer.write_all(b"secret").unwrap();
        assert_eq!(first.fill(socket.as_fd(), 100), Ok(6));
        drop(first);
        let replacement = pool.take().unwrap();
        assert_eq!(rustix::io::ioctl_fionread(&replacement.reader), Ok(0));
        drop(replacement);
        for _ in 0..2 {
            pool.sweep_at = Nanos(0);
            pool.sweep(Wait::Forever);
        }
        assert!(matches!(&pool.pipes[..], [held] if Rc::ptr_eq(held, &second)));
    }
}
