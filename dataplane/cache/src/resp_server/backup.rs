//! An internal Redis connection through which `corelane redis-server` reads all of its own keys to
//! write the RDB file (`dbfilename`).
//!
//! It is one end of a socket pair, so it needs neither a listener nor a password. The mutex is
//! taken only when shard 0 polls for changes such as new MONITOR clients, never for a request.
#![forbid(unsafe_code)]

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::atomic::Ordering;
use std::sync::{Mutex, MutexGuard, PoisonError};

use driver::{Driver, Owner, Waker};
use shards::acl::BACKUP_USER;
use shards::session::Session;

use super::RespServer;
use super::conn::Conn;
use super::output::pubsub::number_of;
use crate::shard::{CacheHandle, Context};

/// Sockets through which the node reads its own keys to write the RDB file (`dbfilename`), until
/// shard 0 adopts them as clients.
#[derive(Debug, Default)]
pub(crate) struct BackupSockets(Mutex<Vec<OwnedFd>>);

impl BackupSockets {
    fn lock(&self) -> MutexGuard<'_, Vec<OwnedFd>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl CacheHandle {
    /// Opens an authenticated Redis connection to the node. Valid on the first shard's handle.
    ///
    /// # Errors
    /// If the process has no file descriptors left.
    pub fn connect_for_backup(&self, waker: &Waker) -> io::Result<UnixStream> {
        let (own, served) = UnixStream::pair()?;
        served.set_nonblocking(true)?;
        self.backup_sockets.lock().push(served.into());
        self.observers_version.fetch_add(1, Ordering::AcqRel);
        waker.wake();
        Ok(own)
    }
}

impl RespServer {
    #[cold]
    pub(super) fn adopt_backup_sockets<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        if cx.shard.settings.redis_server.is_none() || cx.shard.id.0 != 0 {
            return;
        }
        let sockets = std::mem::take(&mut *cx.node[0].backup_sockets.lock());
        for socket in sockets {
            // After a failure the socket is closed, which the other end reports.
            let Ok(key) = cx.open(socket.into(), Owner::Resp) else { continue };
            let Some(id) = cx.node[0].clients.of(Owner::Resp).admit(u64::MAX) else { continue };
            let mut session = Session::new(id, true, cx.now);
            (session.user, session.connection) = (Some(BACKUP_USER.into()), number_of(key));
            self.stats.accepted_connections.add(1);
            self.conns.put(Box::new(Conn::new(key, session)));
            self.clients += 1;
        }
    }
}
