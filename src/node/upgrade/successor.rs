//! Starts and monitors the new process of an upgrade.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::fs::{MemfdFlags, memfd_create};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};

use super::channel::{
    Channel, Message, Offer, PARENT_VARIABLE, PreloadRequest, Purpose, SharedSocket,
};
use super::{StartError, program};

/// Timeout of the check in which the new binary reads the flags and the configuration.
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout of the new process's whole start, including loading the keys. A rollback has no timeout,
/// since there is no further fallback.
const START_TIMEOUT: Duration = Duration::from_secs(1_800);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Bytes of a failed check's standard error that the error message quotes.
const MAX_QUOTED_BYTES: usize = 1_024;

/// The state, sockets and keys to pass to a new process.
pub(super) struct Launch<'a> {
    pub(super) offer: Offer,
    pub(super) sockets: &'a [SharedSocket],
    pub(super) files: &'a MemoryFiles,
    /// Returns whether the node has begun to shut down, which aborts the upgrade.
    pub(super) is_interrupted: &'a dyn Fn() -> bool,
}

/// A child process, which is killed on drop unless it has become ready.
pub(super) struct Successor {
    child: Child,
    /// The ID of the node's process. It differs from the child's if the binary is a script that forks.
    pub(super) pid: u32,
    channel: Channel,
    /// The captured standard error of a process that only checks the configuration.
    output: Option<File>,
    is_ready: bool,
    /// Whether the binary can load the keys while this process serves, as its check has reported.
    pub(super) can_preload: bool,
}

/// The memfds and sockets with the state that an upgrade passes to the new process.
#[derive(Debug, Default)]
pub(super) struct MemoryFiles {
    /// One memfd per shard with its keys, used if the node has no journal.
    pub(super) keys: Vec<Arc<File>>,
    pub(super) quotas: Option<Arc<File>>,
    pub(super) issuer_keys: Option<File>,
    pub(super) invalidations: Option<File>,
    pub(super) eviction_state: Option<File>,
    pub(super) filters: super::filter_sockets::FilterSockets,
    /// The new process's end of the socket for the tasks of Enqueue filters.
    pub(super) tasks: Option<UnixStream>,
}

pub(super) fn memory_file(name: &str) -> io::Result<File> {
    Ok(memfd_create(name, MemfdFlags::CLOEXEC)?.into())
}

impl Launch<'_> {
    /// Starts the new process, unless it is `preloaded`. Waits until it has
    /// passed the check or become ready.
    pub(super) fn run(&self, preloaded: Option<Successor>) -> Result<Successor, StartError> {
        let mut successor = preloaded.map_or_else(|| Successor::spawn(&self.offer), Ok)?;
        // If the process has ended, its exit status says more than the failed send.
        let sent = self.send(&successor.channel);
        if sent.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
            return Err(StartError::Timeout(CHECK_TIMEOUT.as_secs()));
        }
        let (began, mut timeout) = (Instant::now(), CHECK_TIMEOUT);
        loop {
            match successor.next_message()? {
                Some(Message::Checked { can_preload }) => match self.offer.purpose {
                    Purpose::Check => {
                        successor.can_preload = can_preload;
                        return Ok(successor);
                    }
                    Purpose::Upgrade => timeout = START_TIMEOUT,
                    Purpose::Rollback => timeout = Duration::MAX,
                },
                Some(Message::Ready { pid }) => {
                    (successor.is_ready, successor.pid) = (true, pid);
                    return Ok(successor);
                }
                Some(Message::Failed { reason }) => return Err(StartError::Reported(reason)),
                _ if (self.is_interrupted)() => return Err(StartError::Interrupted),
                _ if began.elapsed() >= timeout => {
                    return Err(StartError::Timeout(timeout.as_secs()));
                }
                _ => {}
            }
        }
    }

    fn send(&self, channel: &Channel) -> io::Result<()> {
        for SharedSocket { label, fd } in self.sockets {
            let message = match label.as_str() {
                SharedSocket::QUIC => Message::Quic,
                SharedSocket::QUIC_SUCCESSION => Message::QuicSuccession,
                _ => Message::Listener { label: label.clone() },
            };
            channel.send(&message, Some(fd.as_fd()))?;
        }
        if let Some(file) = &self.files.quotas {
            channel.send(&Message::Quotas, Some(file.as_fd()))?;
        }
        if let Some(file) = &self.files.issuer_keys {
            channel.send(&Message::IssuerKeys, Some(file.as_fd()))?;
        }
        if let Some(file) = &self.files.invalidations {
            channel.send(&Message::Invalidations, Some(file.as_fd()))?;
        }
        if let Some(file) = &self.files.eviction_state {
            channel.send(&Message::EvictionState, Some(file.as_fd()))?;
        }
        for socket in &self.files.filters.offered {
            channel.send(&Message::Filters, Some(socket.as_fd()))?;
        }
        if let Some(socket) = &self.files.tasks {
            channel.send(&Message::Tasks, Some(socket.as_fd()))?;
        }
        for file in &self.files.keys {
            channel.send(&Message::Keys, Some(file.as_fd()))?;
        }
        channel.send(&Message::Start(self.offer.clone()), None)
    }
}

impl Successor {
    /// Starts the new process, and waits until it has loaded the keys. Also returns whether it has
    /// caught up with the journal. `check` is called with its PID meanwhile, and may abort it.
    pub(super) fn preload(
        offer: &Offer,
        request: PreloadRequest,
        mut check: impl FnMut(u32) -> Result<(), StartError>,
    ) -> Result<(Self, bool), StartError> {
        let (mut successor, began) = (Self::spawn(offer)?, Instant::now());
        // If the process has ended, its exit status says more than the failed send.
        let _ = successor.channel.send(&Message::Preload(request), None);
        while began.elapsed() < START_TIMEOUT {
            match successor.next_message()? {
                Some(Message::Preloaded { has_caught_up }) => {
                    return Ok((successor, has_caught_up));
                }
                Some(Message::Failed { reason }) => return Err(StartError::Reported(reason)),
                _ => check(successor.pid)?,
            }
        }
        Err(StartError::Timeout(START_TIMEOUT.as_secs()))
    }

    /// Whether a process that has loaded the keys still follows the journal. It would report a
    /// failure or close its channel.
    pub(super) fn is_following(&self) -> bool {
        !self.channel.poll(Duration::ZERO)
    }

    fn spawn(offer: &Offer) -> io::Result<Self> {
        let (own, other) =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        set_socket_timeout(&own, Timeout::Send, Some(CHECK_TIMEOUT))?;
        set_socket_timeout(&own, Timeout::Recv, Some(POLL_INTERVAL))?;
        let mut command = Command::new(match offer.purpose {
            Purpose::Check | Purpose::Upgrade => offer.program.as_path(),
            Purpose::Rollback => Path::new(program::RUNNING),
        });
        command.arg0(&offer.program);
        match &offer.arguments {
            Some(arguments) => command.args(arguments),
            None => command.args(std::env::args_os().skip(1)),
        };
        command.env(PARENT_VARIABLE, std::process::id().to_string()).stdin(other);
        let output = (offer.purpose == Purpose::Check).then(|| memory_file("check")).transpose()?;
        if let Some(output) = &output {
            command.stdout(Stdio::null()).stderr(output.try_clone()?);
        }
        let child = command.spawn()?;
        Ok(Self {
            pid: child.id(),
            child,
            channel: Channel(own),
            output,
            is_ready: false,
            can_preload: false,
        })
    }

    /// Waits briefly for a message from the upgrade's new process. Fails if that process has exited
    /// without sending one.
    fn next_message(&mut self) -> Result<Option<Message>, StartError> {
        // First, so that the last message of a process that has ended is still read.
        let status = self.child.try_wait()?;
        match (self.channel.receive(), status) {
            (Ok((message, _)), _) => Ok(Some(message)),
            (Err(_), Some(status)) => Err(StartError::Exited { status, output: self.quote() }),
            (Err(error), None) => {
                if error.kind() != io::ErrorKind::WouldBlock {
                    std::thread::sleep(POLL_INTERVAL);
                }
                Ok(None)
            }
        }
    }

    fn quote(&self) -> String {
        let read = |file: &File| {
            let mut bytes = vec![0; file.metadata()?.len().min(MAX_QUOTED_BYTES as u64) as usize];
            file.read_exact_at(&mut bytes, 0).map(|()| bytes)
        };
        let bytes = self.output.as_ref().and_then(|file| read(file).ok()).unwrap_or_default();
        match String::from_utf8_lossy(&bytes).trim() {
            "" => String::new(),
            text => format!(": {text}"),
        }
    }
}

impl Drop for Successor {
    fn drop(&mut self) {
        if !self.is_ready {
            // Both fail only if the process is gone. The wait ensures that its locks are free.
            let _ = self.child.kill();
            let _ = self.child.wait();
        }
    }
}
