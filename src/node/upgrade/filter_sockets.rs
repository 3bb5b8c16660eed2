//! The socket pairs over which the old process of an upgrade sends the commands of its Lua filters to
//! the new one.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use dataplane::shard::ShardHandle;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};

/// One socket pair for each shard of the old process.
#[derive(Debug, Default)]
pub(super) struct FilterSockets {
    own: Vec<OwnedFd>,
    /// The ends for the new process.
    pub(super) offered: Vec<OwnedFd>,
}

impl FilterSockets {
    pub(super) fn new(shards: usize) -> io::Result<Self> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let pairs =
            (0..shards).map(|_| socketpair(AddressFamily::UNIX, SocketType::STREAM, flags, None));

        let (own, offered) = pairs.collect::<Result<_, _>>()?;
        Ok(Self { own, offered })
    }

    /// Gives the shards their ends, once the new process is ready. Closing the offered ends tells
    /// them if it has not taken those.
    pub(super) fn connect(self, shards: &[Arc<ShardHandle>]) {
        for (shard, socket) in shards.iter().zip(self.own) {
            shard.upgrade.send_filters_to(socket);
        }
    }
}

/// Distributes the sockets of the previous process among the shards of the new one.
pub(super) fn serve(sockets: Vec<OwnedFd>, shards: &[Arc<ShardHandle>]) {
    for (socket, shard) in sockets.into_iter().zip(shards.iter().cycle()) {
        shard.upgrade.serve_filters_of(socket);
    }
}
