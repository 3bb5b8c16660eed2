//! Null servers, which do the socket operations of a real server and nothing else.
//!
//! One thread makes one `epoll_wait` per loop iteration, and one receive and one send per ready
//! connection. Its CPU time per request is the kernel's cost, a lower bound for any server with the
//! same I/O pattern. An io_uring version measured within 2 % of it.
//!
//! Sends block, so a client that does not read its replies stalls all others.

mod count;

use std::convert::Infallible;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsRawFd;

use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};

use count::Counter;

const EVENTS: usize = 256;
const BUFFER_BYTES: usize = 64 << 10;

/// The kind of server that a null server (one that does only socket I/O) imitates.
#[derive(Clone, Debug)]
pub(crate) enum Kind {
    /// A Redis server that replies to GET with a value of `value_bytes` bytes.
    Resp { value_bytes: usize },
    /// An HTTP server that responds with a body of `body_bytes` bytes.
    Http { body_bytes: usize },
    /// A TCP relay with one backend connection per client.
    Relay { to: SocketAddr },
}

/// An accepted or backend connection.
struct Conn {
    stream: TcpStream,
    role: Role,
}

enum Role {
    /// A client connection, whose requests are counted and get canned replies.
    Client(Counter),
    /// One connection of a relayed TCP pair. Holds the file descriptor of the other connection.
    Side(usize),
}

/// Serves for ever.
///
/// # Errors
/// Fails if accepting fails, or a relay cannot connect to its backend.
pub(crate) fn serve(listener: &TcpListener, kind: &Kind) -> io::Result<Infallible> {
    let set = epoll::create(CreateFlags::CLOEXEC)?;
    let watch = |stream: &TcpStream| {
        let data = EventData::new_u64(stream.as_raw_fd() as u64);
        epoll::add(&set, stream, data, EventFlags::IN)
    };
    let accepting = listener.as_raw_fd() as u64;
    epoll::add(&set, listener, EventData::new_u64(accepting), EventFlags::IN)?;
    let mut conns: Vec<Option<Conn>> = Vec::new();
    let put = |conns: &mut Vec<Option<Conn>>, conn: Conn| {
        watch(&conn.stream)?;
        let fd = conn.stream.as_raw_fd() as usize;
        if conns.len() <= fd {
            conns.resize_with(fd + 1, || None);
        }
        conns[fd] = Some(conn);
        io::Result::Ok(())
    };
    let (mut buffer, mut ready) = (vec![0; BUFFER_BYTES], Vec::with_capacity(EVENTS));
    loop {
        ready.clear();
        match epoll::wait(&set, rustix::buffer::spare_capacity(&mut ready), None) {
            Err(rustix::io::Errno::INTR) => continue,
            other => other?,
        };
        for event in &ready {
            if event.data.u64() != accepting {
                received(&mut conns, event.data.u64() as usize, &mut buffer);
                continue;
            }
            let (stream, _) = listener.accept()?;
            stream.set_nodelay(true)?;
            let role = match kind {
                Kind::Resp { value_bytes } => Role::Client(Counter::resp(*value_bytes)),
                Kind::Http { body_bytes } => Role::Client(Counter::http(*body_bytes)),
                Kind::Relay { to } => {
                    let upstream = TcpStream::connect(to)?;
                    upstream.set_nodelay(true)?;
                    let (near, far) = (stream.as_raw_fd() as usize, upstream.as_raw_fd() as usize);
                    put(&mut conns, Conn { stream: upstream, role: Role::Side(near) })?;
                    Role::Side(far)
                }
            };
            put(&mut conns, Conn { stream, role })?;
        }
    }
}

/// Handles a readable connection: replies, forwards or closes.
fn received(conns: &mut [Option<Conn>], fd: usize, buffer: &mut [u8]) {
    let Some(conn) = conns.get_mut(fd).and_then(Option::as_mut) else { return };
    let n = conn.stream.read(buffer).unwrap_or(0);
    let (served, other) = match &mut conn.role {
        Role::Client(counter) => {
            let served = match counter.replies(&buffer[..n]) {
                Ok(b"") => true,
                Ok(replies) => conn.stream.write_all(replies).is_ok(),
                Err(reason) => {
                    errln!("corelane-bench: floor: {reason}");
                    false
                }
            };
            (served, None)
        }
        Role::Side(other) => {
            let other = *other;
            let peer = conns.get_mut(other).and_then(Option::as_mut);
            let served = peer.is_some_and(|peer| peer.stream.write_all(&buffer[..n]).is_ok());
            (served, Some(other))
        }
    };
    if n == 0 || !served {
        conns[fd] = None; // closing removes it from the epoll set
        if let Some(other) = other {
            conns[other] = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Starts a server with canned replies on a free port. It runs until the test process exits.
    fn start(kind: Kind) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        std::thread::spawn(move || serve(&listener, &kind));
        address
    }

    fn ask(stream: &mut TcpStream, request: &[u8], reply: &[u8]) {
        stream.write_all(request).unwrap();
        let mut seen = vec![0; reply.len()];
        stream.read_exact(&mut seen).unwrap();
        assert_eq!(seen, reply);
    }

    #[test]
    fn null_servers_respond_directly_and_through_a_relay() {
        let server = start(Kind::Http { body_bytes: 4 });
        let relay = start(Kind::Relay { to: server });
        let reply = b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\n0000";
        for address in [server, relay] {
            let mut clients = [(); 3].map(|()| TcpStream::connect(address).unwrap());
            for client in &mut clients {
                ask(client, b"GET / HTTP/1.1\r\n\r\n", reply);
                ask(client, b"GET / HTTP/1.1\r\nA: b\r\n\r\n", reply);
            }
        }
    }

    #[test]
    fn a_relay_closes_both_sides() {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let relay = start(Kind::Relay { to: server.local_addr().unwrap() });
        let client = TcpStream::connect(relay).unwrap();
        let (mut accepted, _) = server.accept().unwrap();
        drop(client);
        assert_eq!(accepted.read(&mut [0; 1]).unwrap(), 0);
    }
}
