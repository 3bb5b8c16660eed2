//! A server that replies to each PING or HTTP request after a fixed delay, and records the delay that
//! it has achieved.
//!
//! It spins while a reply is due, so it needs its own core. It uses the same CPU time for every
//! delay, because a hypervisor steals more time from a machine whose cores are all busy.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};

use core_affinity::CoreId;
use driver::clock;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use shards::time::Nanos;

use crate::record::Latencies;

/// The last four bytes of each kind of request, and its reply.
const REPLIES: [(&[u8; 4], &[u8]); 2] =
    [(b"NG\r\n", b"+PONG\r\n"), (b"\r\n\r\n", b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")];
/// Time after a request during which the server does not sleep.
const BUSY: Nanos = Nanos(100_000);
/// Interval at which the stop flag is polled.
const CHECK_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 50_000_000 };

/// A deliberate pause of the test server, timed from its first request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stall {
    pub(super) after: Nanos,
    pub(super) duration: Nanos,
}

/// How the test server delays its replies.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Behavior {
    pub(super) delay: Nanos,
    pub(super) stall: Option<Stall>,
}

/// The results of a load against a test server.
pub(super) struct Served<T> {
    pub(super) result: T,
    /// The times from reading a request to starting its reply. They exceed [`Behavior::delay`]
    /// whenever the server is interrupted while a reply becomes due.
    pub(super) delays: Latencies,
}

/// Runs a test server on `core` while `load` uses its address.
///
/// # Errors
/// Fails if the server gets no port.
pub(super) fn with_server<T>(
    core: CoreId,
    behavior: Behavior,
    load: impl FnOnce(SocketAddr) -> T,
) -> io::Result<Served<T>> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let (address, stop) = (listener.local_addr()?, AtomicBool::new(false));
    let mut delays = Latencies::default();

    let result = std::thread::scope(|scope| {
        scope.spawn(|| {
            core_affinity::set_for_current(core);
            // Without the server, the load reports its requests as unanswered.
            let _ = serve(&listener, behavior, &stop, &mut delays);
        });
        let result = load(address);
        stop.store(true, Ordering::Relaxed);
        result
    });

    Ok(Served { result, delays })
}

/// Serves until `stop`. Fails if the listener fails, or a reply cannot be sent.
fn serve(
    listener: &TcpListener,
    Behavior { delay, mut stall }: Behavior,
    stop: &AtomicBool,
    delays: &mut Latencies,
) -> io::Result<()> {
    listener.set_nonblocking(true)?;
    // Each client, with the last four bytes that it has sent.
    let mut clients: Vec<(TcpStream, u32)> = Vec::new();
    let mut due: VecDeque<(Nanos, usize, &[u8])> = VecDeque::new();
    let (mut buffer, mut first, mut last) = (vec![0; 64 << 10], None, Nanos(0));
    while !stop.load(Ordering::Relaxed) {
        if due.is_empty() && clock::monotonic() > last.after(BUSY) {
            await_request(listener, &clients)?;
        }
        match listener.accept() {
            Ok((client, _)) => {
                client.set_nodelay(true)?;
                client.set_nonblocking(true)?;
                clients.push((client, 0));
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
        let mut closed = None;
        for (index, (client, tail)) in clients.iter_mut().enumerate() {
            let bytes = match client.read(&mut buffer) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => continue,
                Ok(0) | Err(_) => {
                    closed = Some(index);
                    continue;
                }
                Ok(bytes) => bytes,
            };
            let now = clock::monotonic();
            first.get_or_insert(now);
            last = now;
            for byte in &buffer[..bytes] {
                *tail = *tail << 8 | u32::from(*byte);
                let reply = REPLIES.iter().find(|(end, _)| **end == tail.to_be_bytes());
                due.extend(reply.map(|(_, reply)| (now.after(delay), index, *reply)));
            }
        }
        // Replies refer to their clients by index.
        if let Some(index) = closed.filter(|_| due.is_empty()) {
            clients.swap_remove(index);
        }
        let mut now = clock::monotonic();
        if let Some(pause) = stall
            && first.is_some_and(|first| now >= first.after(pause.after))
        {
            let end = now.after(pause.duration);
            while now < end {
                now = clock::monotonic();
            }
            stall = None;
        }
        while let Some(&(at, index, reply)) = due.front().filter(|(at, ..)| *at <= now) {
            let overshoot = clock::monotonic().since(at);
            clients[index].0.write_all(reply)?;
            delays.record(delay.after(overshoot));
            due.pop_front();
        }
    }
    Ok(())
}

/// Sleeps until a connection or request arrives, or for [`CHECK_INTERVAL`].
fn await_request(listener: &TcpListener, clients: &[(TcpStream, u32)]) -> io::Result<()> {
    let mut sockets: Vec<_> =
        clients.iter().map(|(client, _)| PollFd::new(client, PollFlags::IN)).collect();
    sockets.push(PollFd::new(listener, PollFlags::IN));
    poll(&mut sockets, Some(&CHECK_INTERVAL))?;
    Ok(())
}
