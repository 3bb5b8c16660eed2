//! Tests of TLS on a node that is short of room.

use base::room::{self, Room};

use super::*;
use crate::conn::NEW_BUFFER_BYTES;
use crate::driver::tls::memory::MAX_SPARED_SESSIONS;

const UNIT: u64 = 2 << 20;

fn free_units<const UNITS: u64>() -> Option<Room> {
    Some(Room { free: UNITS * UNIT, unit: UNIT, has_mostly_keys: true, kept_for_copies: 0 })
}

/// An echo server and its client, after their handshake.
struct Pair {
    net: Rc<RefCell<Net>>,
    link: usize,
    server: Echo,
    client: ClientConnection,
}

impl Pair {
    fn new() -> Self {
        let (server_config, client_config) = configs();
        let net = Net::new(1, KIND, 1);
        let (mut server, link) = accept(&net, server_config);
        let name = "localhost".try_into().unwrap();
        let mut client = ClientConnection::new(client_config, name).unwrap();

        while client.wants_write() || client.is_handshaking() {
            client.write_tls(&mut Wire(net.clone(), link)).unwrap();
            net.borrow_mut().deliver(link, Direction::Up, usize::MAX);
            server.turn();

            let mut bytes = Vec::new();
            net.borrow_mut().deliver(link, Direction::Down, usize::MAX);
            net.borrow_mut().read(link, usize::MAX, &mut bytes);

            let mut bytes = &bytes[..];
            while !bytes.is_empty() {
                client.read_tls(&mut bytes).unwrap();
                client.process_new_packets().unwrap();
            }
        }

        Self { net, link, server, client }
    }

    /// Sends a long record without its last `missing` bytes. Returns whether the server resets.
    fn is_reset_by_record(&mut self, missing: usize) -> bool {
        let mut record = Vec::new();
        self.client.writer().write_all(&[b'x'; 10_000]).unwrap();
        self.client.write_tls(&mut record).unwrap();

        self.net.borrow_mut().write(self.link, &record[..record.len() - missing]);
        self.net.borrow_mut().deliver(self.link, Direction::Up, usize::MAX);

        let mut events = Vec::new();
        self.server.driver.turn(Wait::Poll, &mut events).unwrap();
        events.iter().any(|event| matches!(event, Event::Reset(..)))
    }
}

#[test]
fn a_stalled_reader_holds_one_short_record_without_room() {
    let held_bytes = || {
        let Pair { mut server, .. } = Pair::new();
        let payload = Payload::new(vec![0; 1 << 20], Vec::new());

        assert!(server.driver.send(server.key, payload).is_none());
        server.turn();
        server.driver.inner.send_pending(server.key)
    };

    assert!(room::with_source(free_units::<5>, held_bytes) > 32 << 10);
    assert!((1..=NEW_BUFFER_BYTES).contains(&room::with_source(free_units::<3>, held_bytes)));
}

#[test]
fn data_round_trips_without_room() {
    let (server, client) = configs();

    room::with_source(free_units::<1>, || {
        (0..4).for_each(|seed| echo(seed, server.clone(), client.clone()));
    });
}

#[test]
fn only_an_incomplete_record_among_many_sessions_is_reset_for_the_reserve() {
    let is_reset = |source: room::Source, other_sessions: usize, missing: usize| {
        let mut pair = Pair::new();
        pair.server.driver.count += other_sessions;

        room::with_source(source, || pair.is_reset_by_record(missing))
    };

    assert!(is_reset(free_units::<1>, MAX_SPARED_SESSIONS, 1));

    assert!(!is_reset(free_units::<2>, MAX_SPARED_SESSIONS, 1));
    assert!(!is_reset(free_units::<1>, MAX_SPARED_SESSIONS - 1, 1));
    assert!(!is_reset(free_units::<1>, MAX_SPARED_SESSIONS, 0));
}
