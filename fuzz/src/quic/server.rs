//! A shard that serves HTTP/3 on the simulated network. Its backend never accepts.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use dataplane::publish::{Publisher, publication};
use dataplane::shard::{EventLoop, ProtocolSetup, Setup, ShardHandle};
use driver::quic::{QuicPort, Succession};
use driver::sim::{FaultRates, Net, SimDriver};
use driver::tls::{
    Certificates, Identity, InnerProtocol, ServerOptions, Tickets, TlsConfigs, server_config,
};
use proxy::{ActiveConfig, EndpointRegistry};
use shards::command::NodeInfo;
use shards::memory_budget::MemoryBudget;
use shards::settings::Settings;
use shards::time::Nanos;

const CERTIFICATE: &[u8] = include_bytes!("../../../tests/sim/tls_clients/localhost.crt");
const KEY: &[u8] = include_bytes!("../../../tests/sim/tls_clients/localhost.key");

const DOCUMENTS: &str = "\
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: r}
spec: {rules: [{matches: [{method: POST}], backendRefs: [{name: s, port: 80}]}]}
---
apiVersion: v1
kind: Service
metadata: {name: s}
spec: {ports: [{port: 80}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
addressType: IPv4
metadata: {name: s, labels: {kubernetes.io/service-name: s}}
endpoints: [{addresses: [127.0.1.1]}]
ports: [{port: 9000}]
";

pub(super) struct Server {
    pub(super) net: Rc<RefCell<Net>>,
    shard: EventLoop<SimDriver>,
    handle: Arc<ShardHandle>,
    /// Dropped after the shard: only a publisher frees a published value.
    _publishers: Publishers,
}

struct Publishers {
    routes: Publisher<ActiveConfig>,
    settings: Publisher<Settings>,
    tls: Publisher<TlsConfigs>,
}

impl Server {
    pub(super) fn new() -> Self {
        let rates = FaultRates {
            window: 1 << 16,
            buffers: 16,
            cut_reads: 0,
            cut_sends: 0,
            late_reads: 0,
            sends_at_once: true,
        };
        let net = Net::new(1, rates, 1);
        let handle = Arc::<ShardHandle>::default();
        let publishers = Publishers {
            routes: publication(routes()),
            settings: publication(Settings::default()),
            tls: publication(tls()),
        };

        let shard = EventLoop::new(SimDriver::new(net.clone(), 0), setup(&handle, &publishers));
        let mut shard = shard.expect("a simulated driver starts");
        shard.with_tls(&publishers.tls, Vec::new()).expect("there is no socket to watch");

        Self { net, shard, handle, _publishers: publishers }
    }

    /// Runs enough event loop iterations for the datagrams that have arrived.
    pub(super) fn run(&mut self) {
        for _ in 0..3 {
            self.shard.prepare_wait().expect("a simulated driver does not fail");
            self.shard.poll().expect("a simulated driver does not fail");
        }
    }

    pub(super) fn connections(&self) -> u64 {
        self.handle.protocols.http.connections.get()
    }
}

fn setup(handle: &Arc<ShardHandle>, publishers: &Publishers) -> Setup {
    let proxy = proxy::Setup {
        served: publishers.routes.clone(),
        tasks: None,
        stats: handle.protocols.http.clone(),
        causes: handle.protocols.http_errors.clone(),
        log: None,
        traces: None,
        body_storage: Arc::default(),
        descriptors: 2_000,
        seed: 1,
    };
    let node_info = NodeInfo {
        version: "0".into(),
        driver: "sim",
        port: 6379,
        pid: 1,
        run_id: "0".repeat(40),
        started: 1_700_000_000,
        executable: "sim".into(),
        os: "sim".into(),
        shards: 1,
        cluster: Arc::default(),
    };

    Setup {
        listeners: Vec::new(),
        open_listeners: Vec::new(),
        protocols: ProtocolSetup { proxy: Some(proxy) },
        mesh: None,
        budget: Arc::new(MemoryBudget::new(1)),
        node: Arc::from([handle.clone()]),
        settings: publishers.settings.clone(),
        seed: 1,
        node_info,
        control: handle.clone(),
        spin: Nanos(0),
    }
}

fn routes() -> ActiveConfig {
    let Ok(loaded) = documents::load_text("fuzz", DOCUMENTS, 1) else {
        panic!("invalid documents")
    };
    let served = EndpointRegistry::new(1).activate(loaded.config, &[None]);

    let succession = Arc::new(Succession::first().expect("a memory file"));
    let port = Arc::new(QuicPort::simulated(1, succession));
    served.expect("a valid configuration").with_quic(vec![Some(port)])
}

fn tls() -> TlsConfigs {
    let identity = Identity::from_pem(CERTIFICATE, KEY).expect("a valid certificate");
    let options = ServerOptions {
        certificates: Certificates::by_own_names([&identity]),
        clients: None,
        is_client_auth_optional: false,
        within: InnerProtocol::Http,
        tickets: Tickets::new().expect("random numbers"),
    };

    TlsConfigs { resp: None, listeners: vec![Some(server_config(options).expect("valid options"))] }
}
