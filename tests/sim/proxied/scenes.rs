//! Step-by-step regression tests of the proxy on one shard.

use driver::sim::Read;
use shards::time::Nanos;

use super::scene::{Scene, WINDOW};

impl Scene {
    /// Opens an upgraded connection through the proxy. Returns the client's and the backend's
    /// simulated connection.
    pub(super) fn tunnel(&mut self) -> (usize, usize) {
        let client = self.connect();
        let head = "GET /a HTTP/1.1\r\nHost: x.test\r\nConnection: Upgrade\r\nUpgrade: x\r\n\r\n";
        self.write(client, head.as_bytes());
        let (server, _) = self.0.net.borrow_mut().next_connect().expect("its server is called");
        self.0.net.borrow_mut().answer_connect(server, true);
        self.settle();
        let request = self.read(server);
        assert!(request.0.starts_with(b"GET /a HTTP/1.1\r\n"), "{request:?}");
        let response = "HTTP/1.1 101 Switching\r\nConnection: Upgrade\r\nUpgrade: x\r\n\r\n";
        self.write(server, response.as_bytes());
        let answered = self.read(client);
        assert!(answered.0.starts_with(b"HTTP/1.1 101 "), "{answered:?}");
        (client, server)
    }
}

/// Returns the next wake-up time of a shard with an idle client, after an event loop iteration that
/// lasted `took`.
fn wakes_after_turn(took: Nanos) -> Nanos {
    let mut scene = Scene::new();
    scene.connect();
    let Scene(mut node) = scene;
    let first = node.next_deadline().expect("an idle client has a time-out");
    let span = first.since(node.net.borrow().now().mono);
    node.net.borrow_mut().advance(span);
    assert_eq!(node.step(0), "has a turn");
    node.net.borrow_mut().advance(took);
    assert_eq!(node.step(0), "dozes");
    let next = node.next_deadline().expect("the time-out has not come yet");
    assert!(next > first.after(took), "it is too early to tell");
    next
}

#[test]
fn a_long_turn_does_not_delay_timeouts() {
    let long = Nanos(300 * Nanos::MILLISECOND.0);
    assert_eq!(wakes_after_turn(long), wakes_after_turn(Nanos(0)));
}

/// A request head that the client truncates gets no response, and in particular no 408.
#[test]
fn a_truncated_pipelined_head_gets_no_response() {
    let mut scene = Scene::new();
    let client = scene.connect();
    scene.write(client, &b"GET /none HTTP/1.1\r\nHost: x.test\r\n\r\n".repeat(5));
    scene.write(client, b"GET /none HTT");
    scene.0.net.borrow_mut().finish(client);
    scene.settle();
    let (mut replies, mut state) = scene.read(client);
    if state == Read::Open {
        scene.pass(9);
        let (more, now) = scene.read(client);
        replies.extend(more);
        state = now;
    }
    let replies = String::from_utf8_lossy(&replies);
    assert_eq!(replies.matches("HTTP/1.1 404 ").count(), 5, "{replies}");
    assert_eq!((replies.matches("HTTP/1.1 ").count(), state), (5, Read::Ended), "{replies}");
}

/// In a tunnel, a half-close does not mean that the client is gone, so the usual timeouts apply.
#[test]
fn a_half_closed_tunnel_may_be_read_slowly() {
    let mut scene = Scene::new();
    let (client, server) = scene.tunnel();
    let bytes = vec![b'x'; 10 * WINDOW];
    scene.write(server, &bytes);
    scene.0.net.borrow_mut().finish(client);
    scene.pass(30);
    let mut first = Vec::new();
    scene.0.net.borrow_mut().read(client, WINDOW, &mut first);
    scene.pass(45);
    let (rest, state) = scene.read(client);
    assert_eq!((first.len() + rest.len(), state), (bytes.len(), Read::Open));
}

/// A tunnel's idle timeout starts when the last byte has been read.
#[test]
fn a_tunnel_is_not_idle_while_it_is_read() {
    let mut scene = Scene::new();
    let (client, server) = scene.tunnel();
    scene.write(server, &[b'x'; 10 * WINDOW]);
    scene.0.net.borrow_mut().finish(client);
    scene.pass(59);
    assert_eq!(scene.read(client).0.len(), 10 * WINDOW);
    scene.pass(55);
    scene.write(server, b"more");
    assert_eq!(scene.read(client), (b"more".to_vec(), Read::Open));
}

/// A client that stops reading gets a reset, so that it cannot mistake truncated data for complete
/// data.
#[test]
fn a_timed_out_tunnel_is_reset() {
    let mut scene = Scene::new();
    let (client, server) = scene.tunnel();
    scene.write(server, &[b'x'; 10 * WINDOW]);
    scene.0.net.borrow_mut().finish(client);
    scene.pass(3_700);
    let (read, state) = scene.read(client);
    assert!(read.len() < 10 * WINDOW && state == Read::Reset, "{} bytes, {state:?}", read.len());
}
