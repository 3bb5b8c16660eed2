//! Tests of pauses on the real drivers.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::net::UnixStream;

use super::*;
use crate::driver::epoll::Epoll;
use crate::driver::test_support::has_uring;
use crate::driver::uring::Uring;
use crate::driver::{RECEIVE_BUFFER_BYTES, RECEIVE_BUFFERS};

macro_rules! on_both_drivers {
    ($test:ident) => {
        $test(Scene::new(Epoll::new().unwrap()));
        if has_uring() {
            $test(Scene::new(Uring::new().unwrap()));
        }
    };
}

struct Scene<D> {
    driver: Pausable<D>,
    shared: Rc<SharedDriver<D>>,
    listener: TcpListener,
}

impl<D: Driver> Scene<D> {
    fn new(driver: D) -> Self {
        let driver = Pausable::new(driver);
        let shared = driver.shared();
        shared.expect_pauses(true);
        Self { driver, shared, listener: TcpListener::bind("127.0.0.1:0").unwrap() }
    }

    fn socket_pair(&self) -> (Socket, TcpStream) {
        let peer = TcpStream::connect(self.listener.local_addr().unwrap()).unwrap();
        peer.set_nodelay(true).unwrap();
        (OwnedFd::from(self.listener.accept().unwrap().0).into(), peer)
    }

    fn open(&mut self) -> (ConnKey, TcpStream) {
        let (socket, peer) = self.socket_pair();
        (self.driver.open(socket).unwrap(), peer)
    }

    /// Polls for the pausable work until it gets some buffers.
    fn receive(&mut self) -> Vec<RecvBuffer> {
        loop {
            let mut events = Vec::new();
            self.driver.turn(Wait::Forever, &mut events).unwrap();

            let buffer = |event: &Event| match event {
                Event::Received(_, buffer) => Some(*buffer),
                _ => None,
            };
            let buffers: Vec<_> = events.iter().filter_map(buffer).collect();
            if !buffers.is_empty() {
                return buffers;
            }
        }
    }

    fn receive_bytes(&mut self, len: usize) -> Vec<u8> {
        let mut bytes = Vec::new();
        while bytes.len() < len {
            for buffer in self.receive() {
                bytes.extend_from_slice(self.driver.bytes(buffer));
            }
        }
        bytes
    }

    fn pause_until_queued(&self, key: ConnKey, len: usize) {
        while self.driver.queued_bytes(key) < len {
            self.shared.poll(&mut Vec::new()).unwrap();
        }
    }
}

#[test]
fn borrowed_bytes_outlast_the_polls_of_a_pause() {
    fn test<D: Driver>(mut scene: Scene<D>) {
        let (key, mut client) = scene.open();
        let (socket, mut other) = scene.socket_pair();
        scene.shared.borrow().open(socket).unwrap();

        for _ in 0..3 {
            client.write_all(b"1").unwrap();
            let buffer = scene.receive()[0];
            let borrowed = scene.driver.bytes(buffer);

            client.write_all(b"2").unwrap();
            scene.pause_until_queued(key, 1);
            for _ in 0..2 * RECEIVE_BUFFERS {
                other.write_all(b"x").unwrap();
                let mut events = Vec::new();
                while events.is_empty() {
                    scene.shared.poll(&mut events).unwrap();
                }
                assert!(events.iter().all(|event| event.conn() != Some(key)));
            }

            assert_eq!(borrowed, b"1");
            assert_eq!(scene.driver.recv_pending(key), 1);
            assert!(scene.driver.has_backlog() && !scene.driver.can_take_tls(key));
            assert_eq!(scene.receive_bytes(1), b"2");
        }
    }
    on_both_drivers!(test);
}

#[test]
fn a_flood_is_throttled_and_arrives_in_order() {
    fn test<D: Driver>(mut scene: Scene<D>) {
        let (key, mut client) = scene.open();
        let flood: Vec<u8> = (0..4_000_000_u32).map(|n| (n % 251) as u8).collect();

        std::thread::scope(|scope| {
            scope.spawn(|| client.write_all(&flood).unwrap());
            while !scene.driver.backlog().conn(key).unwrap().is_throttled {
                scene.shared.poll(&mut Vec::new()).unwrap();
            }
            assert!(!scene.shared.can_poll(1));
            assert!(scene.receive_bytes(flood.len()) == flood);
        });
    }
    on_both_drivers!(test);
}

#[test]
fn a_pause_retains_full_buffers_of_the_ring_and_leaves_some_for_others() {
    const CLIENTS: u8 = 140;
    if !has_uring() {
        return;
    }

    let mut scene = Scene::new(Uring::new().unwrap());
    let (socket, mut other) = UnixStream::pair().unwrap();
    let other_key = scene.shared.borrow().open(OwnedFd::from(socket).into()).unwrap();

    // The bytes are there before each receive begins, so it fills a whole buffer.
    for number in 0..CLIENTS {
        let (socket, mut client) = UnixStream::pair().unwrap();
        client.write_all(&[number; RECEIVE_BUFFER_BYTES]).unwrap();

        let key = scene.driver.open(OwnedFd::from(socket).into()).unwrap();
        scene.pause_until_queued(key, RECEIVE_BUFFER_BYTES);
    }
    assert_eq!(scene.shared.backlog_bytes(), usize::from(CLIENTS) * RECEIVE_BUFFER_BYTES);

    let buffers = scene.receive();
    assert_eq!(scene.driver.buffers.retained_count(), usize::from(RECEIVE_BUFFERS / 2));

    for _ in 0..RECEIVE_BUFFERS {
        other.write_all(b"x").unwrap();
        let mut events = Vec::new();
        while !events.iter().any(|event: &Event| event.conn() == Some(other_key)) {
            events.clear();
            scene.shared.poll(&mut events).unwrap();
        }
    }

    assert_eq!(scene.driver.recv_starved(), 0);
    assert_eq!(buffers.len(), usize::from(CLIENTS));
    for (number, buffer) in (0..CLIENTS).zip(buffers) {
        assert!(scene.driver.bytes(buffer) == [number; RECEIVE_BUFFER_BYTES]);
    }
}

#[test]
fn a_throttled_connection_receives_no_more_before_its_protocol_can_pause_it() {
    fn test<D: Driver>(mut scene: Scene<D>) {
        let (key, mut client) = scene.open();
        let mut sent = 0;
        while !scene.driver.backlog().conn(key).unwrap().is_throttled {
            client.write_all(b"x").unwrap();
            sent += 1;
            scene.pause_until_queued(key, sent);
        }
        (0..3).for_each(|_| scene.shared.poll(&mut Vec::new()).unwrap());

        client.write_all(b"later").unwrap();
        while scene.driver.recv_pending(key) == sent {}

        assert_eq!(scene.receive_bytes(sent).len(), sent);
        assert!(scene.driver.has_backlog(), "the next turn must not sleep before it resumes");
        assert_eq!(scene.receive_bytes(5), b"later");
    }
    on_both_drivers!(test);
}

#[test]
fn a_throttled_connection_gets_its_data_before_a_reset() {
    fn test<D: Driver>(mut scene: Scene<D>) {
        let (key, mut client) = scene.open();
        let mut sent = 0;
        while !scene.driver.backlog().conn(key).unwrap().is_throttled {
            client.write_all(b"x").unwrap();
            sent += 1;
            scene.pause_until_queued(key, sent);
        }
        let poll = || (0..3).for_each(|_| scene.shared.poll(&mut Vec::new()).unwrap());
        poll();

        client.write_all(b"end").unwrap();
        rustix::net::sockopt::set_socket_linger(&client, Some(std::time::Duration::ZERO)).unwrap();
        drop(client);
        while !scene.driver.has_hung_up(scene.driver.raw_fd(key).unwrap()) {}
        poll();

        assert!(scene.receive_bytes(sent + 3).ends_with(b"xend"));
    }
    on_both_drivers!(test);
}

#[test]
fn a_direct_read_does_not_overtake_queued_bytes() {
    fn test<D: Driver>(mut scene: Scene<D>) {
        let (key, mut client) = scene.open();
        scene.driver.set_receive_mode(key, ReceiveMode::Notify);
        scene.driver.turn(Wait::Poll, &mut Vec::new()).unwrap();
        client.write_all(b"1").unwrap();
        assert!(scene.receive()[0].is_notification());

        scene.pause_until_queued(key, 1);
        client.write_all(b"2").unwrap();

        assert_eq!(scene.driver.read_into(key, &mut [MaybeUninit::uninit(); 8]), b"");
        assert_eq!(scene.receive_bytes(2), b"12");
    }
    on_both_drivers!(test);
}

#[test]
fn a_poll_reports_each_event_to_the_side_that_has_opened_its_connection() {
    fn test<D: Driver>(mut scene: Scene<D>) {
        let (own, own_peer) = scene.open();
        let (socket, other_peer) = scene.socket_pair();
        let other = scene.shared.borrow().open(socket).unwrap();

        for senders in [&[own][..], &[other], &[other, own]] {
            for key in senders {
                let mut peer = if *key == own { &own_peer } else { &other_peer };
                peer.write_all(b"x").unwrap();
            }

            let mut received = 0;
            while received < senders.len() {
                let mut events = Vec::new();
                scene.driver.turn(Wait::Forever, &mut events).unwrap();
                let others = std::mem::take(&mut scene.driver.other_events);

                assert!(events.iter().filter_map(Event::conn).all(|key| key == own));
                assert!(others.iter().all(|event| event.conn() == Some(other)));
                received += events.iter().chain(&others).filter_map(Event::conn).count();
            }
        }
    }
    on_both_drivers!(test);
}

#[test]
fn a_wake_up_in_a_pause_leads_to_another_turn() {
    fn test<D: Driver>(mut scene: Scene<D>) {
        scene.driver.waker().wake();
        while !scene.driver.has_backlog() {
            scene.shared.poll(&mut Vec::new()).unwrap();
        }

        scene.driver.turn(Wait::Forever, &mut Vec::new()).unwrap();
        assert!(!scene.driver.has_backlog());
    }
    on_both_drivers!(test);
}

#[test]
fn many_sends_do_not_all_wait_for_the_next_poll() {
    fn test<D: Driver>(mut scene: Scene<D>) {
        let mut conns: Vec<_> = (0..MAX_QUEUED_SENDS).map(|_| scene.open()).collect();

        scene.driver.hint_sends(conns.len());
        for (key, _) in &conns {
            scene.driver.send(*key, Payload::new(vec![7], Vec::new()));
        }

        for (_, peer) in &mut conns {
            let mut received = [0];
            peer.set_read_timeout(Some(std::time::Duration::from_secs(60))).unwrap();
            peer.read_exact(&mut received).unwrap();
            assert_eq!(received, [7]);
        }
    }
    on_both_drivers!(test);
}
