//! Two nodes on simulated networks, whose link is cut, refused and silenced again and again.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use base::link::LinkKind;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, ServerConfig};

use super::*;
use crate::driver::sim::{FaultRates, Net, Read, Rng, SimDriver};
use crate::peer::{LinkSecurity, Member};

const CERTIFICATE: &[u8] = include_bytes!("../../driver/tls/tests/localhost.crt");
const KEY: &[u8] = include_bytes!("../../driver/tls/tests/localhost.key");
const PREFACE: Preface = Preface { kind: LinkKind::LIMITS, version: 1 };
const TIMEOUT: Nanos = Nanos::SECOND;
const STEP: Nanos = Nanos(5 * Nanos::MILLISECOND.0);
const FAULTY_STEPS: usize = 1_500;
const CALM_STEPS: usize = 500;

/// Each side sends the bytes 0, 1, 2 and so on.
#[derive(Default)]
struct Counters {
    unsent: usize,
    sent: usize,
    received: usize,
}

struct Node {
    net: Rc<RefCell<Net>>,
    links: Connections<Counters, Tls<SimDriver>>,
    directory: PeerDirectory,
}

impl Node {
    /// Both nodes have one certificate, so `node_of` names the other node.
    fn new(node_of: fn(&[u8]) -> Option<MemberId>, rng: &mut Rng) -> Self {
        let chain = vec![CertificateDer::from_pem_slice(CERTIFICATE).unwrap()];
        let key = || PrivateKeyDer::from_pem_slice(KEY).unwrap();
        let roots = crate::tls::authorities(CERTIFICATE).unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone());
        let server = ServerConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions();
        let server = server.unwrap().with_client_cert_verifier(verifier.build().unwrap());
        let client =
            ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let client = client.unwrap().with_root_certificates(roots);
        let security = LinkSecurity {
            server: server.with_single_cert(chain.clone(), key()).unwrap().into(),
            client: client.with_client_auth_cert(chain, key()).unwrap().into(),
            node_of,
        };
        let member = Member {
            host: "localhost".into(),
            address: Some(([127, 0, 0, 1], 7900).into()),
            server_name: "localhost".try_into().unwrap(),
        };
        let members = [(1, member.clone()), (2, member)].into();
        let rates = FaultRates {
            window: rng.between(2_000, 8_000),
            buffers: 2,
            cut_reads: 30,
            cut_sends: 30,
            late_reads: 0,
            sends_at_once: rng.chance(50),
        };
        let net = Net::new(1, rates, rng.below(1_000) as u64);
        let links = Connections::new(Tls::new(SimDriver::new(net.clone(), 0), Arc::default()));
        Self {
            net,
            links,
            directory: PeerDirectory {
                members,
                security: Some(security),
                ..PeerDirectory::default()
            },
        }
    }

    fn step(&mut self, now: Nanos, rng: &mut Rng) {
        let mut events = Vec::new();
        self.links.driver.turn(Wait::Poll, &mut events).unwrap();
        for event in events.into_iter().rev() {
            match event {
                Event::Accepted(_, socket) => {
                    self.links.accept(&self.directory, socket, Counters::default(), now)
                }
                event => self.links.events.extend(event.conn().map(|_| event)),
            }
        }
        while let Some((key, activity)) = self.links.next_activity(&self.directory, now) {
            match activity {
                Activity::Received(_, counters, bytes) => {
                    let expected = (counters.received..).map(|n| n as u8);
                    assert!(bytes.iter().copied().eq(expected.take(bytes.len())));
                    counters.received += bytes.len();
                }
                Activity::Failed => drop(self.links.close(key)),
                Activity::Established(_) | Activity::Ignored => {}
            }
        }
        for key in self.links.expired(&self.directory, TIMEOUT, now) {
            self.links.close(key);
        }
        self.links.iter_mut().for_each(|link| link.state.unsent += rng.below(300));
        self.links.flush(|counters, out| {
            let len = std::mem::take(&mut counters.unsent);
            out.extend((counters.sent..).take(len).map(|n| n as u8));
            counters.sent += len;
        });
    }
}

/// Carries bytes between a connection of each node's network.
struct Transport {
    ends: [usize; 2],
    /// The peer port reads the preface before it passes the socket on.
    unread_preface: usize,
    is_silent: bool,
}

impl Transport {
    fn carry(&mut self, nodes: &[Node; 2]) {
        for from in [0, 1] {
            let (mut source, mut target) =
                (nodes[from].net.borrow_mut(), nodes[1 - from].net.borrow_mut());
            let (end, mut bytes) = (self.ends[1 - from], Vec::new());
            let state = source.read(self.ends[from], target.room(end), &mut bytes);
            let skipped = if from == 0 { self.unread_preface.min(bytes.len()) } else { 0 };
            self.unread_preface -= skipped;
            target.write(end, &bytes[skipped..]);
            if !matches!(state, Read::Open) {
                target.reset(end, false);
            }
        }
    }
}

/// Returns the number of dials.
fn run(seed: u64) -> usize {
    let rng = &mut Rng::new(seed);
    let mut nodes = [Node::new(|_| Some(2), rng), Node::new(|_| Some(1), rng)];
    let (mut transports, mut dials, mut now) = (Vec::<Transport>::new(), Vec::new(), Nanos::SECOND);
    for step in 0..FAULTY_STEPS + CALM_STEPS {
        now = now.after(STEP);
        let Node { links, directory, net } = &mut nodes[0];
        if links.iter().next().is_none() && links.dial(directory, 2, PREFACE, now).is_ok() {
            dials.push(now);
            let (end, _) = net.borrow_mut().next_connect().unwrap();
            let accepts = step >= FAULTY_STEPS || rng.chance(70);
            net.borrow_mut().answer_connect(end, accepts);
            transports.extend(accepts.then(|| Transport {
                ends: [end, nodes[1].net.borrow_mut().connect().unwrap()],
                unread_preface: Preface::BYTES,
                is_silent: false,
            }));
        }
        if let Some(transport) = transports.last_mut().filter(|_| step < FAULTY_STEPS) {
            match rng.below(300) {
                0 => transport.is_silent = true,
                side @ 1..=2 => {
                    nodes[side - 1].net.borrow_mut().reset(transport.ends[side - 1], true)
                }
                _ => {}
            }
        }
        transports
            .iter_mut()
            .filter(|transport| !transport.is_silent)
            .for_each(|transport| transport.carry(&nodes));
        for node in &mut nodes {
            let moving: Vec<_> = node.net.borrow().moving().collect();
            moving.into_iter().for_each(|(end, to)| {
                node.net.borrow_mut().deliver(end, to, rng.between(1, 3_000))
            });
            node.step(now, rng);
        }
    }
    assert!(dials.windows(2).all(|pair| pair[1].since(pair[0]) >= REDIAL_INTERVAL), "seed {seed}");
    for (node, peer) in nodes.iter().zip([2, 1]) {
        let links: Vec<_> = node.links.iter().map(|it| (it.peer, it.state.received > 0)).collect();
        assert_eq!(links, [(Some(peer), true)], "seed {seed}");
    }
    dials.len()
}

#[test]
#[ignore = "ci: slow"]
fn one_link_with_ordered_bytes_remains_after_any_faults() {
    let dials: usize = (0..10).map(run).sum();
    assert!(dials > 20, "only {dials} dials");
}
