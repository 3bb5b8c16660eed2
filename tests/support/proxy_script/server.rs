//! A backend that parses requests strictly, responds through a callback, and records its input.

#![allow(dead_code, unreachable_pub)] // each test uses its own part

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::strict_http_reader::{From, Message, ParseResult, read_from};

/// A request, or a part of one, that the test backend has recorded.
#[derive(Clone, Debug)]
pub enum Seen {
    /// A complete request and the index of its connection.
    Request(usize, Message),
    /// The start line of a truncated request.
    Cut(String),
    Bad(String),
}

/// A request handler. Returns the response and whether to close the connection after it.
pub type Response = dyn Fn(&Message) -> (Vec<u8>, bool) + Send + Sync;

/// A recording backend with one thread per connection.
pub struct Server {
    pub at: SocketAddr,
    pub seen: Arc<Mutex<Vec<Seen>>>,
    open: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Server {
    pub fn start(from: From, response: Arc<Response>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let at = listener.local_addr().expect("its address");
        let (seen, stop) = (Arc::default(), Arc::new(AtomicBool::new(false)));
        let (seen_by, stopped) = (Arc::clone(&seen), Arc::clone(&stop));
        let open = Arc::<AtomicU64>::default();
        let still_open = Arc::clone(&open);
        let thread = std::thread::spawn(move || {
            std::thread::scope(|scope| {
                for (n, stream) in listener.incoming().enumerate() {
                    if stopped.load(Ordering::Acquire) {
                        return;
                    }
                    let (seen, response, stop, open) =
                        (&seen_by, &*response, &stopped, &still_open);
                    let stream = stream.expect("a connection");
                    open.fetch_add(1, Ordering::AcqRel);
                    scope.spawn(move || {
                        serve(from, n, stream, seen, response, stop);
                        open.fetch_sub(1, Ordering::AcqRel);
                    });
                }
            });
        });
        Self { at, seen, open, stop, thread: Some(thread) }
    }

    /// Returns the number of open connections.
    pub fn open(&self) -> u64 {
        self.open.load(Ordering::Acquire)
    }

    /// Returns the requests that the test backend has recorded since the last call.
    pub fn take(&self) -> Vec<Seen> {
        std::mem::take(&mut self.seen.lock().expect("nobody has failed"))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Release);
        drop(TcpStream::connect(self.at)); // wakes the acceptor
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

fn serve(
    from: From,
    n: usize,
    mut stream: TcpStream,
    seen: &Mutex<Vec<Seen>>,
    response: &Response,
    stop: &AtomicBool,
) {
    stream.set_nodelay(true).expect("no delay");
    stream.set_read_timeout(Some(Duration::from_millis(100))).expect("a limit");
    let (mut bytes, mut buffer) = (Vec::new(), vec![0; 64 << 10]);
    let record = |what| seen.lock().expect("nobody has failed").push(what);
    while !stop.load(Ordering::Acquire) {
        match stream.read(&mut buffer) {
            Ok(0) => break,
            Ok(n) => bytes.extend_from_slice(&buffer[..n]),
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {}
            Err(_) => break,
        }
        loop {
            match read_from(from, &bytes, true, false) {
                ParseResult::Message(message) => {
                    bytes.drain(..message.len);
                    let (out, last) = response(&message);
                    record(Seen::Request(n, message));
                    if stream.write_all(&out).is_err() || last {
                        return;
                    }
                }
                ParseResult::More(_) => break,
                ParseResult::Bad(reason) => return record(Seen::Bad(reason)),
            }
        }
    }
    if let ParseResult::More(Some(line)) = read_from(from, &bytes, true, false) {
        record(Seen::Cut(line));
    }
}
