//! A network with a sidecar beside each program, and mutual TLS between the two.
//!
//! Each sidecar is a simulated node with its own [`Net`]. A bridge joins each connection that the
//! caller's sidecar dials to one that the callee's sidecar accepts.

use std::cell::RefMut;
use std::collections::VecDeque;
use std::fs;
use std::net::SocketAddr;

use dataplane::publish::publication;
use driver::ListenerId;
use driver::sim::{FaultRates, Net, Read};
use driver::tls::{
    Identity, InnerProtocol, TlsConfigs, TrustBundle, UpstreamTls, mesh_server_config,
};
use proxy::{ActiveInputs, Direction, EndpointGroup, EndpointRegistry, ListenerRole, MeshInputs};
use routing::config::ProxySettings;
use routing::config::input::{self, Backend, ConfigInput, Listener, Route, Rule};
use shards::settings::Settings;
use shards::time::Nanos;
use support::certificates::Authority;

use super::Protocol;
use super::network::{Network, Side, Socket, WINDOW};
use crate::node::{HTTP, HTTPS, Node, TCP, TCP_TLS};

const DOMAIN: &str = "mesh.test";
const SPIFFE_ID: &str = "spiffe://mesh.test/ns/default/sa/api";
const BACKEND: &str = "default/api:80";

pub(super) struct Sidecars {
    /// The sidecar of each side.
    nodes: [Node; 2],
    listeners: [ListenerId; 2],
    /// The two links of each connection between the sidecars.
    bridges: Vec<[usize; 2]>,
    backlog: VecDeque<usize>,
    is_busy: bool,
}

/// Creates a sidecar with one listener, whose only endpoint has the settings `tls`.
fn sidecar(
    protocol: Protocol,
    direction: Direction,
    tls: Option<UpstreamTls>,
    settings: &ProxySettings,
    seed: u64,
) -> Node {
    let listener = Listener {
        name: "1".into(),
        port: 1,
        hostname: None,
        protocol: if protocol == Protocol::Tcp {
            input::Protocol::Tcp
        } else {
            input::Protocol::Http
        },
    };
    let rule = Rule { backends: vec![(1, Some(0))], ..Rule::default() };
    let is_http2 = protocol == Protocol::Http2;
    let config = ConfigInput {
        listeners: vec![listener],
        routes: vec![Route {
            name: "api".into(),
            listeners: vec![0],
            rules: vec![rule],
            ..Route::default()
        }],
        backends: vec![Backend { name: BACKEND.into(), is_http2, ..Backend::default() }],
        ..ConfigInput::default()
    };

    let addresses = vec![SocketAddr::from(([127, 0, 1, 1], 9000))];
    let group = EndpointGroup { addresses, tls, ..EndpointGroup::default() };
    let mesh = MeshInputs {
        roles: [(1, ListenerRole::Sidecar(direction))].into(),
        endpoints: [(BACKEND.into(), vec![group])].into(),
        ..MeshInputs::default()
    };
    let settings = proxy::sidecar_settings(settings);
    let inputs = ActiveInputs { mesh, settings, ..ActiveInputs::default() };
    let served =
        EndpointRegistry::new(1).activate_with(config.compile().unwrap(), &[Some(1)], &inputs);

    // An upgraded connection ends with a close_notify right before the close. Real drivers write that
    // at once into an empty queue, so the simulator must neither delay nor cut it.
    let has_send_faults = protocol != Protocol::WebSocket;
    // A TCP relay also closes right after its last close_notify.
    let delays_sends = has_send_faults && protocol != Protocol::Tcp && !seed.is_multiple_of(2);
    let rates = FaultRates {
        window: WINDOW,
        buffers: 256,
        cut_reads: 10,
        cut_sends: if has_send_faults { 10 } else { 0 },
        late_reads: 30,
        sends_at_once: !delays_sends,
    };
    Node::new(1, 1, Settings::default(), rates, seed, Some(publication(served.unwrap())))
}

impl Sidecars {
    pub(super) fn new(protocol: Protocol, settings: &ProxySettings, seed: u64) -> Self {
        let authority = Authority::new();
        let issued = authority.issue_uri("api", SPIFFE_ID);
        let [certificate, key] = [issued.certificate, issued.key].map(|it| fs::read(it).unwrap());
        let identity = Identity::from_pem(&certificate, &key).unwrap();
        let authorities = fs::read_to_string(authority.file()).unwrap();
        let bundle = TrustBundle { domain: DOMAIN.into(), authorities };

        let name = format!("80.api.default.svc.{DOMAIN}");
        let client = bundle.client(&identity, name, vec![SPIFFE_ID.into()]).unwrap();
        let caller = sidecar(protocol, Direction::Outbound, Some(client), settings, seed);

        let (within, listeners) = match protocol {
            Protocol::Tcp => (InnerProtocol::Relayed, [TCP, TCP_TLS]),
            _ => (InnerProtocol::Http, [HTTP, HTTPS]),
        };
        let server = mesh_server_config(&identity, (&bundle, &[]), within).unwrap();
        let mut callee = sidecar(protocol, Direction::Inbound, None, settings, seed);
        callee.secure(&publication(TlsConfigs { resp: None, listeners: vec![Some(server)] }));

        Self {
            nodes: [caller, callee],
            listeners,
            bridges: Vec::new(),
            backlog: VecDeque::new(),
            is_busy: false,
        }
    }

    fn net(&self, side: Side) -> RefMut<'_, Net> {
        self.nodes[side as usize].net.borrow_mut()
    }

    /// Accepts the next connection that the sidecar of `side` has dialled.
    fn answer(&self, side: Side) -> Option<usize> {
        let mut net = self.net(side);
        let (link, _) = net.next_connect()?;
        net.answer_connect(link, true);
        Some(link)
    }

    /// Moves bytes and the end across a bridge. Returns whether any bytes have moved.
    fn cross(&self, from: Socket, to: Socket) -> bool {
        let mut receiver = self.net(to.side);
        let mut bytes = Vec::new();
        let state = self.net(from.side).read(from.link, receiver.room(to.link), &mut bytes);
        receiver.write(to.link, &bytes);

        match state {
            Read::Ended => receiver.finish(to.link),
            // The reset would discard the bytes before they have arrived.
            Read::Reset if bytes.is_empty() => receiver.reset(to.link, false),
            Read::Reset | Read::Open => {}
        }
        !bytes.is_empty()
    }

    /// Delivers what is on the wires of one sidecar, and gives it a turn.
    fn run_sidecar(&mut self, side: Side) -> bool {
        let moving: Vec<_> = self.net(side).moving().collect();
        for (link, direction) in &moving {
            self.net(side).deliver(*link, *direction, usize::MAX);
        }

        let node = &mut self.nodes[side as usize];
        let is_runnable = node.is_runnable(0);
        if is_runnable {
            node.step(0);
        }
        is_runnable || !moving.is_empty()
    }
}

impl Network for Sidecars {
    fn connect(&mut self) -> Socket {
        let link = self.net(Side::Client).connect_to(self.listeners[0]).unwrap();
        Socket { side: Side::Client, link }
    }

    fn accept(&mut self) -> Option<Socket> {
        self.backlog.pop_front().map(|link| Socket { side: Side::Server, link })
    }

    fn set_busy(&mut self, is_busy: bool) {
        self.is_busy = is_busy;
    }

    fn write(&mut self, socket: Socket, bytes: &[u8]) -> usize {
        self.net(socket.side).write(socket.link, bytes)
    }

    fn read(&mut self, socket: Socket, into: &mut Vec<u8>) -> Read {
        self.net(socket.side).read(socket.link, usize::MAX, into)
    }

    fn finish(&mut self, socket: Socket) {
        self.net(socket.side).finish(socket.link);
    }

    fn reset(&mut self, socket: Socket) {
        self.net(socket.side).reset(socket.link, false);
    }

    fn run(&mut self) -> bool {
        let mut has_moved = false;
        while let Some(dialled) = self.answer(Side::Client) {
            let accepted = self.net(Side::Server).connect_to(self.listeners[1]).unwrap();
            self.bridges.push([dialled, accepted]);
        }
        while !self.is_busy
            && let Some(link) = self.answer(Side::Server)
        {
            self.backlog.push_back(link);
        }

        for links in &self.bridges {
            let [caller, callee] =
                Side::BOTH.map(|side| Socket { side, link: links[side as usize] });
            has_moved |= self.cross(caller, callee) | self.cross(callee, caller);
        }
        for side in Side::BOTH {
            has_moved |= self.run_sidecar(side);
        }
        has_moved
    }

    fn advance(&mut self, span: Nanos) {
        Side::BOTH.into_iter().for_each(|side| self.net(side).advance(span));
    }
}
