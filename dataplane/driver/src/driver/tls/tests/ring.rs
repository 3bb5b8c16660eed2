//! Tests of TLS over io_uring, which queues the sends of a busy shard.

use std::net::{TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use rustls::StreamOwned;

use super::*;
use crate::driver::test_support::has_uring;
use crate::driver::uring::Uring;

#[test]
fn close_notify_is_sent_although_a_close_follows_at_once() {
    if !has_uring() {
        return;
    }

    let (config, client) = configs();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let client = std::thread::spawn(move || {
        let session = ClientConnection::new(client, "localhost".try_into().unwrap()).unwrap();
        let mut stream = StreamOwned::new(session, stream);

        stream.write_all(b"x")?;
        stream.read_to_end(&mut Vec::new())
    });

    let mut driver = Tls::new(Uring::new().unwrap(), Arc::default());
    let socket = OwnedFd::from(listener.accept().unwrap().0);
    let key = driver.open(socket.into()).unwrap();
    let security =
        Security::Server { config, peer: None, plaintext_rejection: None, is_awaited: false };
    driver.secure(key, security).unwrap();

    let deadline = Instant::now() + Duration::from_secs(60);
    let mut events = Vec::new();
    let mut has_received = false;
    while !has_received || driver.sessions.get(key).unwrap().in_flight {
        assert!(Instant::now() < deadline, "the handshake does not end");

        driver.turn(Wait::AtMost(10_000_000), &mut events).unwrap();
        has_received |= events.drain(..).any(|event| matches!(event, Event::Received(..)));
    }

    driver.hint_sends(usize::MAX);
    driver.shutdown_write(key);
    driver.close(key);

    assert_eq!(client.join().unwrap().unwrap(), 0);
}
