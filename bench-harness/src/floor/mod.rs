//! Null servers, which do the socket operations of a real server and nothing else.
//!
//! One thread makes one `epoll_wait` per loop iteration, and one receive and one send per ready
//! connection. Its CPU time per request is the kernel's cost, a lower bound for any server with the
//! same I/O pattern. An io_uring version measured within 2 % of it.
//!
//! Sends block, so a client that does not read its replies stalls all others.

mod count;
mod relay;
mod sockets;
#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;

use rustls::ServerConfig;

use count::Counter;
pub(crate) use relay::tls_config;
use relay::{ClosingRelay, Relay};
use sockets::{Handler, Sockets};

/// The kind of server that a null server (one that does only socket I/O) imitates.
#[derive(Clone, Debug)]
pub(crate) enum Kind {
    /// A Redis server that replies to GET with a value of `value_bytes` bytes.
    Resp { value_bytes: usize },
    /// An HTTP server that responds with a body of `body_bytes` bytes.
    Http { body_bytes: usize },
    /// A TCP relay with one backend connection per client. With `tls`, it terminates TLS.
    Relay { to: SocketAddr, tls: Option<Arc<ServerConfig>> },
    /// An HTTP relay that closes each client after one response, and reuses its backend connections.
    ClosingRelay { to: SocketAddr },
}

/// Serves for ever.
///
/// # Errors
/// Fails if accepting fails, or a relay cannot connect to its backend.
pub(crate) fn serve(listener: &TcpListener, kind: &Kind) -> io::Result<Infallible> {
    match kind.clone() {
        Kind::Resp { value_bytes } => Responder(|| Counter::resp(value_bytes)).serve(listener),
        Kind::Http { body_bytes } => Responder(|| Counter::http(body_bytes)).serve(listener),
        Kind::Relay { to, tls } => Relay { to, tls }.serve(listener),
        Kind::ClosingRelay { to } => ClosingRelay::new(to).serve(listener),
    }
}

/// Sends canned replies. Holds the function that creates the request counter of a connection.
struct Responder<F>(F);

impl<F: Fn() -> Counter> Handler for Responder<F> {
    type State = Counter;

    fn on_accept(&mut self, sockets: &mut Sockets<Counter>, stream: TcpStream) -> io::Result<()> {
        stream.set_nodelay(true)?;
        sockets.insert(stream, self.0())
    }

    fn on_readable(&mut self, sockets: &mut Sockets<Counter>, fd: usize, buffer: &mut [u8]) {
        let Some((stream, counter)) = sockets.get(fd) else { return };
        let length = stream.read(buffer).unwrap_or(0);
        let is_served = match counter.replies(&buffer[..length]) {
            Ok(replies) => stream.write_all(replies).is_ok(),
            Err(reason) => {
                errln!("corelane-bench: floor: {reason}");
                false
            }
        };
        if length == 0 || !is_served {
            sockets.close(fd);
        }
    }
}
