//! The connections that hold unsent or unparsed bytes, and their reset when the node's memory ends.

use driver::{ConnKey, Driver};

use super::{Context, HttpProxy, ProxyError};

/// The unsent bytes of a connection, and a client's incomplete or pipelined requests.
#[derive(Clone, Copy, Debug)]
pub struct Backlog {
    /// The connection. For a TCP relay, it is the client's.
    pub conn: ConnKey,
    /// The bytes that wait in the process.
    pub bytes: usize,
}

impl HttpProxy {
    /// The backlogs of all connections over TCP.
    pub fn backlogs(&self) -> impl Iterator<Item = Backlog> {
        let h1 = &self.h1;
        let clients = h1.clients.iter().map(|it| Backlog { conn: it.key, bytes: it.buffered() });
        let backends =
            h1.backends.iter().map(|it| Backlog { conn: it.key, bytes: it.out.pending() });

        clients.chain(backends).chain(self.h2.backlogs())
    }

    /// Resets a connection and ends its requests, to free its backlog.
    pub fn reset_for_memory<D: Driver>(&mut self, cx: &mut Context<'_, D>, conn: ConnKey) {
        self.now = cx.now;

        if self.h1.clients.has(conn) {
            cx.driver.reset(conn);
            self.close_h1_client(cx, conn, Some(ProxyError::NoMemory));
        } else if self.h2.has(conn) {
            self.close_h2(cx, conn, ProxyError::NoMemory);
        } else {
            self.h1_backend_ended(cx, conn, ProxyError::NoMemory);
        }
    }
}
