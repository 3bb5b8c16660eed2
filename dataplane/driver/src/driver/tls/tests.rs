//! Tests of TLS over the simulated network, with short reads, delays and buffer shortages.

mod handshakes;
mod ring;
mod shortage;

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io::{self, Read as _, Write as _};
use std::rc::Rc;

use rustls::{ClientConnection, HandshakeKind, NamedGroup, RootCertStore, ServerConnection};

use super::*;
use crate::driver::sim::{Direction, FaultRates, Net, Rng, SimDriver};
use crate::tls::{
    Certificates, Identity, InnerProtocol, ServerOptions, Tickets, authorities, server_config,
};

/// A test certificate for localhost, valid until 2126.
const CERTIFICATE: &[u8] = include_bytes!("tests/localhost.crt");
const KEY: &[u8] = include_bytes!("tests/localhost.key");

/// The reply to plaintext clients.
const REFUSAL: &[u8] = b"speak TLS";

/// A network without faults.
const KIND: FaultRates = FaultRates {
    window: 64 << 10,
    buffers: 16,
    cut_reads: 0,
    cut_sends: 0,
    late_reads: 0,
    sends_at_once: true,
};

/// Steps after which a run counts as hung.
const TIMEOUT: usize = 100_000;

/// A client's end of a simulated connection.
struct Wire(Rc<RefCell<Net>>, usize);

impl io::Write for Wire {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(self.0.borrow_mut().write(self.1, bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// An echo server that closes after its client's EOF.
struct Echo {
    driver: Tls<SimDriver>,
    key: ConnKey,
    unsent: Vec<u8>,
    in_flight: bool,
    ended: bool,
    finished: bool,
}

impl Echo {
    fn turn(&mut self) {
        let mut events = Vec::new();
        self.driver.turn(Wait::Poll, &mut events).unwrap();
        for event in events {
            match event {
                Event::Received(_, buffer) => {
                    assert!(!self.ended, "nothing comes behind the end");
                    self.unsent.extend_from_slice(self.driver.bytes(buffer));
                }
                Event::PeerClosed(_) => self.ended = true,
                Event::Sent(..) => self.in_flight = false,
                other => panic!("{other:?}"),
            }
        }
        if self.in_flight {
            return;
        }
        if !self.unsent.is_empty() {
            let payload = Payload::new(std::mem::take(&mut self.unsent), Vec::new());
            self.in_flight = self.driver.send(self.key, payload).is_none();
        } else if self.ended && !std::mem::replace(&mut self.finished, true) {
            self.driver.shutdown_write(self.key);
        }
    }
}

fn accept(net: &Rc<RefCell<Net>>, config: Arc<ServerConfigs>) -> (Echo, usize) {
    let mut driver = Tls::new(SimDriver::new(net.clone(), 0), Arc::default());
    let link = net.borrow_mut().connect().unwrap();
    let mut events = Vec::new();
    driver.turn(Wait::Poll, &mut events).unwrap();
    let Some(Event::Accepted(_, socket)) = events.pop() else { panic!("accepted") };
    let key = driver.open(socket).unwrap();
    let plaintext_rejection = Some(REFUSAL);
    let security = Security::Server { config, peer: None, plaintext_rejection, is_awaited: false };
    driver.secure(key, security).unwrap();
    let (unsent, in_flight, ended, finished) = (Vec::new(), false, false, false);
    (Echo { driver, key, unsent, in_flight, ended, finished }, link)
}

fn configs() -> (Arc<ServerConfigs>, Arc<ClientConfig>) {
    configs_of(CERTIFICATE, KEY)
}

fn configs_of(certificate: &[u8], key: &[u8]) -> (Arc<ServerConfigs>, Arc<ClientConfig>) {
    let identity = Identity::from_pem(certificate, key).unwrap();
    let server = server_config(ServerOptions {
        certificates: Certificates::by_own_names(std::slice::from_ref(&identity)),
        clients: None,
        is_client_auth_optional: false,
        within: InnerProtocol::Redis,
        tickets: Tickets::new().unwrap(),
    });
    let roots: Arc<RootCertStore> = authorities(certificate).unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let client = ClientConfig::builder_with_provider(provider);
    let client = client.with_safe_default_protocol_versions().unwrap();
    let client = client.with_root_certificates(roots).with_no_client_auth();
    (server.unwrap(), Arc::new(client))
}

/// Checks that all data is echoed in order, followed by EOF, under the seed's network faults.
fn echo(seed: u64, server: Arc<ServerConfigs>, client: Arc<ClientConfig>) {
    let mut rng = Rng::new(seed);
    let rates = FaultRates {
        window: rng.between(2_000, 60_000),
        buffers: rng.between(1, 4) as u16,
        cut_reads: rng.below(60),
        cut_sends: rng.below(60),
        late_reads: rng.below(40),
        sends_at_once: rng.chance(50),
    };
    let net = Net::new(1, rates, seed);
    let (mut echo, link) = accept(&net, server);
    let mut client = ClientConnection::new(client, "localhost".try_into().unwrap()).unwrap();
    let sent: Vec<u8> = (0..rng.between(1, 200_000)).map(|n| ((n * n) >> 7) as u8).collect();
    let (mut written, mut ended) = (0, false);
    let (mut got, mut arrived) = (Vec::new(), VecDeque::new());
    for _ in 0..TIMEOUT {
        if written < sent.len() {
            let end = sent.len().min(written + rng.between(1, 20_000));
            written += client.writer().write(&sent[written..end]).unwrap();
        } else if !client.is_handshaking() && !std::mem::replace(&mut ended, true) {
            client.send_close_notify();
        }
        client.write_tls(&mut Wire(net.clone(), link)).unwrap();
        for way in [Direction::Up, Direction::Down] {
            net.borrow_mut().deliver(link, way, rng.below(9_000));
        }
        echo.turn();
        let mut bytes = Vec::new();
        net.borrow_mut().read(link, rng.between(1, 30_000), &mut bytes);
        arrived.extend(bytes);
        if !arrived.is_empty() {
            client.read_tls(&mut arrived).unwrap();
        }
        let state = client.process_new_packets().unwrap();
        let _ = client.reader().read_to_end(&mut got); // what there is; the end may be amiss yet
        if state.peer_has_closed() {
            assert!(got == sent, "seed {seed}: {} of {} bytes came back", got.len(), sent.len());
            return;
        }
    }
    panic!("seed {seed} hangs after {} of {} bytes", got.len(), sent.len());
}

#[test]
#[ignore = "ci: slow"]
fn data_round_trips_under_any_kernel_behaviour() {
    let (server, client) = configs();
    (0..60).for_each(|seed| echo(seed, server.clone(), client.clone()));
}

/// Completes a handshake with the echo server, and returns the client and the echoed greeting.
fn greet(server: Arc<ServerConfigs>, mut client: ClientConnection) -> (ClientConnection, Vec<u8>) {
    let net = Net::new(1, KIND, 1);
    let (mut echo, link) = accept(&net, server);
    client.writer().write_all(b"hello").unwrap();
    let mut got = Vec::new();
    for _ in 0..TIMEOUT {
        client.write_tls(&mut Wire(net.clone(), link)).unwrap();
        net.borrow_mut().deliver(link, Direction::Up, usize::MAX);
        echo.turn();
        net.borrow_mut().deliver(link, Direction::Down, usize::MAX);
        let mut bytes = Vec::new();
        net.borrow_mut().read(link, usize::MAX, &mut bytes);
        let mut bytes = &bytes[..];
        while !bytes.is_empty() {
            client.read_tls(&mut bytes).unwrap();
            client.process_new_packets().unwrap();
        }
        let _ = client.reader().read_to_end(&mut got); // what there is; more may come
        if got.len() >= b"hello".len() {
            return (client, got);
        }
    }
    panic!("nothing comes back");
}

/// The server accepts a client's first key share, without a HelloRetryRequest, if its key exchange
/// group is fast. A client that offers only P-384 also works.
#[test]
fn a_client_is_not_asked_for_another_group() {
    use rustls::crypto::aws_lc_rs::kx_group::{SECP256R1, SECP384R1, X25519};
    let (server, _) = configs();
    for (groups, taken) in [
        (vec![X25519, SECP256R1, SECP384R1], NamedGroup::X25519),
        (vec![SECP256R1, SECP384R1, X25519], NamedGroup::secp256r1),
        (vec![SECP384R1], NamedGroup::secp384r1),
    ] {
        let mut provider = rustls::crypto::aws_lc_rs::default_provider();
        provider.kx_groups = groups;
        for version in [&rustls::version::TLS12, &rustls::version::TLS13] {
            let client = ClientConfig::builder_with_provider(Arc::new(provider.clone()));
            let client = client.with_protocol_versions(&[version]).unwrap();
            let client = client.with_root_certificates(authorities(CERTIFICATE).unwrap());
            let client = Arc::new(client.with_no_client_auth());
            let client = ClientConnection::new(client, "localhost".try_into().unwrap()).unwrap();
            let (client, _) = greet(server.clone(), client);
            let group = client.negotiated_key_exchange_group().map(|group| group.name());
            let kind = client.handshake_kind();
            assert_eq!((group, kind), (Some(taken), Some(HandshakeKind::Full)));
        }
    }
}

/// Early data from a session with another server of the same name is skipped, and data after the
/// handshake is accepted.
#[test]
fn early_data_for_another_server_is_skipped() {
    let (server, client) = configs();
    let mut client = (*client).clone();
    client.enable_early_data = true;
    let client = Arc::new(client);
    let connect =
        || ClientConnection::new(client.clone(), "localhost".try_into().unwrap()).unwrap();

    let mut other = (**server.any()).clone();
    other.ticketer = Arc::new(NoTickets);
    other.session_storage = rustls::server::ServerSessionMemoryCache::new(4);
    other.max_early_data_size = 16 << 10;
    let (mut first, mut other) =
        (connect(), rustls::ServerConnection::new(Arc::new(other)).unwrap());
    while first.wants_write() || other.wants_write() {
        let (mut up, mut down) = (Vec::new(), Vec::new());
        while first.wants_write() {
            first.write_tls(&mut up).unwrap();
        }
        other.read_tls(&mut &up[..]).unwrap();
        other.process_new_packets().unwrap();
        while other.wants_write() {
            other.write_tls(&mut down).unwrap();
        }
        first.read_tls(&mut &down[..]).unwrap();
        first.process_new_packets().unwrap();
    }

    let mut second = connect();
    second.early_data().expect("a session").write_all(&[b'x'; 15 << 10]).unwrap();
    let (second, got) = greet(server, second);
    assert!(!second.is_early_data_accepted());
    assert_eq!(got, b"hello");
}

/// A ticketer that issues no tickets, so that a server keeps its sessions itself.
#[derive(Debug)]
struct NoTickets;

impl rustls::server::ProducesTickets for NoTickets {
    fn enabled(&self) -> bool {
        false
    }

    fn lifetime(&self) -> u32 {
        0
    }

    fn encrypt(&self, _: &[u8]) -> Option<Vec<u8>> {
        None
    }

    fn decrypt(&self, _: &[u8]) -> Option<Vec<u8>> {
        None
    }
}

/// A silent client times out, and plaintext is counted separately.
#[test]
fn failed_handshakes_are_counted_by_cause() {
    let (server, _) = configs();
    for (message, counted) in [(&b""[..], "timeout"), (b"GET / HTTP/1.1\r\n\r\n", "not_tls")] {
        let net = Net::new(1, KIND, 1);
        let (mut echo, link) = accept(&net, server.clone());
        net.borrow_mut().write(link, message);
        net.borrow_mut().deliver(link, Direction::Up, usize::MAX);
        let mut events = Vec::new();
        echo.driver.turn(Wait::Poll, &mut events).unwrap();
        net.borrow_mut().advance(Nanos(11 * Nanos::SECOND.0));
        echo.driver.turn(Wait::Poll, &mut events).unwrap();
        assert!(matches!(events[..], [Event::Reset(key, _)] if key == echo.key), "{events:?}");
        let stats = &echo.driver.stats;
        let counts = (stats.failed_timeout.get(), stats.failed_not_tls.get());
        assert_eq!(counts, if counted == "timeout" { (1, 0) } else { (0, 1) });
        net.borrow_mut().deliver(link, Direction::Down, usize::MAX);
        let mut reported = Vec::new();
        net.borrow_mut().read(link, usize::MAX, &mut reported);
        let reported = String::from_utf8(reported).unwrap();
        assert_eq!(reported.as_bytes() == REFUSAL, counted == "not_tls", "{reported}");
    }
}

/// A wrong message type and an oversized ClientHello get different alerts.
#[test]
fn an_invalid_client_hello_gets_an_alert() {
    let (server, _) = configs();
    for (message, alert) in [([14, 0, 0, 0], 10), ([1, 1, 0, 0], 50)] {
        let net = Net::new(1, KIND, 1);
        let (mut echo, link) = accept(&net, server.clone());
        net.borrow_mut().write(link, &[&[22, 3, 1, 0, 4][..], &message].concat());
        net.borrow_mut().deliver(link, Direction::Up, usize::MAX);
        let mut events = Vec::new();
        echo.driver.turn(Wait::Poll, &mut events).unwrap();
        assert!(matches!(events[..], [Event::Reset(key, _)] if key == echo.key), "{events:?}");
        net.borrow_mut().deliver(link, Direction::Down, usize::MAX);
        let mut reported = Vec::new();
        net.borrow_mut().read(link, usize::MAX, &mut reported);
        assert_eq!(reported, [21, 3, 3, 0, 2, 2, alert]);
    }
}

/// A send failure during the handshake is reported as a reset. `SendFailed` would make the protocol
/// drop data that it can retry.
#[test]
fn a_send_that_fails_in_a_handshake_is_a_reset() {
    let (_, config) = configs();
    let net = Net::new(1, KIND, 1);
    let mut driver = Tls::new(SimDriver::new(net.clone(), 0), Arc::default());
    let peer = SocketAddr::from(([127, 0, 0, 1], 443));
    let key = driver.connect(peer).unwrap();
    let name = "localhost".try_into().unwrap();
    driver.secure(key, Security::Client { config, name, peer, preface: Vec::new() }).unwrap();
    let (link, _) = net.borrow_mut().next_connect().unwrap();
    net.borrow_mut().answer_connect(link, true);
    net.borrow_mut().reset(link, true);
    let mut events = Vec::new();
    (0..3).for_each(|_| driver.turn(Wait::Poll, &mut events).unwrap());
    assert!(matches!(events[..], [Event::Reset(to, _)] if to == key), "{events:?}");
    assert_eq!(driver.stats.failed_closed.get(), 1);
}

/// A server may respond and close before reading everything. Its response and its reset are still
/// delivered.
#[test]
fn a_response_is_delivered_after_a_failed_send() {
    // Long records are sent synchronously.
    [100, 100_000].into_iter().for_each(respond_and_fail_a_send);
}

fn respond_and_fail_a_send(len: usize) {
    let (server, config) = configs();
    let net = Net::new(1, KIND, 1);
    let mut driver = Tls::new(SimDriver::new(net.clone(), 0), Arc::default());
    let peer = SocketAddr::from(([127, 0, 0, 1], 443));
    let key = driver.connect(peer).unwrap();
    let name = "localhost".try_into().unwrap();
    driver.secure(key, Security::Client { config, name, peer, preface: Vec::new() }).unwrap();
    let (link, _) = net.borrow_mut().next_connect().unwrap();
    net.borrow_mut().answer_connect(link, true);
    let mut server = rustls::ServerConnection::new(server.any().clone()).unwrap();
    let mut events = Vec::new();
    while !events.iter().any(|event| matches!(event, Event::Connected(_))) {
        driver.turn(Wait::Poll, &mut events).unwrap();
        net.borrow_mut().deliver(link, Direction::Down, usize::MAX);
        let mut bytes = Vec::new();
        net.borrow_mut().read(link, usize::MAX, &mut bytes);
        server.read_tls(&mut &bytes[..]).unwrap();
        server.process_new_packets().unwrap();
        server.write_tls(&mut Wire(net.clone(), link)).unwrap();
        net.borrow_mut().deliver(link, Direction::Up, usize::MAX);
    }
    events.clear();
    server.writer().write_all(b"too long").unwrap();
    while server.wants_write() {
        server.write_tls(&mut Wire(net.clone(), link)).unwrap();
    }
    net.borrow_mut().deliver(link, Direction::Up, usize::MAX);
    net.borrow_mut().reset(link, false);
    assert!(driver.send(key, Payload::new(vec![0; len], Vec::new())).is_none());
    let (mut seen, mut response) = (Vec::new(), Vec::new());
    for _ in 0..3 {
        driver.turn(Wait::Poll, &mut events).unwrap();
        for event in events.drain(..) {
            match event {
                Event::SendFailed(..) => seen.push("send failed"),
                Event::Received(_, buffer) => response.extend_from_slice(driver.bytes(buffer)),
                Event::Reset(..) => seen.push("reset"),
                other => panic!("{other:?}"),
            }
        }
    }
    assert_eq!((&seen[..], &response[..]), (&["send failed", "reset"][..], &b"too long"[..]));
}

/// Gives `records` to a server, and returns their plaintext.
fn receive(server: &mut ServerConnection, mut records: &[u8]) -> Vec<u8> {
    while !records.is_empty() {
        server.read_tls(&mut records).unwrap();
        server.process_new_packets().unwrap();
    }
    let mut text = Vec::new();
    // `WouldBlock` ends the read.
    let _ = server.reader().read_to_end(&mut text);
    text
}

fn pending_records(server: &mut ServerConnection) -> Vec<u8> {
    let mut records = Vec::new();
    while server.wants_write() {
        server.write_tls(&mut records).unwrap();
    }
    records
}

/// Connects through a tunnel to a server that greets, and then lets the tunnel end. The names are
/// those that the client expects. Returns the client's session and its plaintext.
fn connect_tunneled(
    tunnel_name: &'static str,
    inner_name: &'static str,
) -> Result<(Session, Vec<u8>), rustls::Error> {
    let (server, client) = configs();
    let [tunnel, inner] = [tunnel_name, inner_name].map(|name| {
        Box::new(Security::Client {
            config: client.clone(),
            name: name.try_into().unwrap(),
            peer: ([127, 0, 0, 1], 443).into(),
            preface: Vec::new(),
        })
    });
    let key = accept(&Net::new(1, KIND, 0), server.clone()).0.key;
    let mut session = Session::new(key, Security::Tunneled { tunnel, inner })?;
    let [mut relay, mut origin] =
        [(); 2].map(|()| ServerConnection::new(server.any().clone()).unwrap());
    origin.writer().write_all(b"hello").unwrap();
    let mut text = Vec::new();
    // Enough round trips for both handshakes.
    for _ in 0..6 {
        let mut records = Vec::new();
        session.seal(&mut records, session::SEAL_BYTES);
        receive(&mut origin, &receive(&mut relay, &records));
        relay.writer().write_all(&pending_records(&mut origin)).unwrap();
        for piece in pending_records(&mut relay).chunks(7) {
            session.open(piece, &mut text)?;
        }
    }
    relay.send_close_notify();
    session.open(&pending_records(&mut relay), &mut text)?;
    Ok((session, text))
}

#[test]
fn a_tunneled_session_verifies_both_certificates() {
    for (tunnel, inner) in [("other.test", "localhost"), ("localhost", "other.test")] {
        let error = connect_tunneled(tunnel, inner).err();
        assert!(matches!(error, Some(rustls::Error::InvalidCertificate(_))), "{error:?}");
    }
}

#[test]
fn the_end_of_a_tunnel_is_no_close_notify_of_its_inner_session() {
    let (session, text) = connect_tunneled("localhost", "localhost").unwrap();
    assert_eq!(text, b"hello");
    assert!(session.has_ended);
    assert!(!session.is_notified);
}
