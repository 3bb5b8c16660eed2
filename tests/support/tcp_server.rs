//! A TCP server that calls a test's function for each connection.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

/// A thread-per-connection TCP server that stops accepting on drop.
pub struct Server {
    pub at: SocketAddr,
    ends: Arc<AtomicBool>,
    serving: Option<JoinHandle<()>>,
}

impl Server {
    /// Starts a server that calls `handle` for each connection.
    pub fn start(handle: impl Fn(TcpStream) + Send + Sync + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("listen");
        let at = listener.local_addr().expect("an address");
        let (ends, handle): (Arc<AtomicBool>, _) = (Arc::default(), Arc::new(handle));
        let ends_flag = ends.clone();
        let serving = std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                if ends_flag.load(Ordering::Relaxed) {
                    return;
                }
                let handle = handle.clone();
                std::thread::spawn(move || handle(stream));
            }
        });
        Self { at, ends, serving: Some(serving) }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.ends.store(true, Ordering::Relaxed);
        drop(TcpStream::connect(self.at)); // wakes the acceptor
        let _ = self.serving.take().map(JoinHandle::join);
    }
}
