//! A server that replies to each PING after a fixed delay, accurate to the microsecond.
//!
//! It spins while a reply is due, so it needs its own core. It uses the same CPU time for every
//! delay, because a hypervisor steals more time from a machine whose cores are all busy.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};

use dataplane::driver::clock;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use shards::time::Nanos;

const PING: &[u8] = b"*1\r\n$4\r\nPING\r\n";
const PONG: &[u8] = b"+PONG\r\n";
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

/// Serves until `stop`.
///
/// # Errors
/// Fails if the listener fails, or a reply cannot be sent.
pub(super) fn serve(
    listener: &TcpListener,
    delay: Nanos,
    mut stall: Option<Stall>,
    stop: &AtomicBool,
) -> io::Result<()> {
    listener.set_nonblocking(true)?;
    // Each client, with the number of bytes received of an incomplete request.
    let mut clients: Vec<(TcpStream, usize)> = Vec::new();
    let mut due: VecDeque<(Nanos, usize, usize)> = VecDeque::new();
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
        for (index, (client, partial)) in clients.iter_mut().enumerate() {
            let bytes = match client.read(&mut buffer) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => continue,
                Ok(0) | Err(_) => {
                    closed = Some(index);
                    continue;
                }
                Ok(bytes) => bytes,
            };
            let (now, all) = (clock::monotonic(), *partial + bytes);
            first.get_or_insert(now);
            last = now;
            *partial = all % PING.len();
            due.push_back((now.after(delay), index, all / PING.len()));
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
        while let Some(&(_, index, count)) = due.front().filter(|(at, ..)| *at <= now) {
            clients[index].0.write_all(&PONG.repeat(count))?;
            due.pop_front();
        }
    }
    Ok(())
}

/// Sleeps until a connection or request arrives, or for [`CHECK_INTERVAL`].
fn await_request(listener: &TcpListener, clients: &[(TcpStream, usize)]) -> io::Result<()> {
    let mut sockets: Vec<_> =
        clients.iter().map(|(client, _)| PollFd::new(client, PollFlags::IN)).collect();
    sockets.push(PollFd::new(listener, PollFlags::IN));
    poll(&mut sockets, Some(&CHECK_INTERVAL))?;
    Ok(())
}
