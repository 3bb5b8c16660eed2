//! Measures how long a shard takes to adopt a new configuration with 10,000 routes and endpoints,
//! compared with an idle event loop iteration.
//!
//! `cargo run --release -p dataplane --example publish_cost [-- ROUTES]`
//!
//! Microseconds on a virtual core of 2026, 10,000 routes, 200 generations, half of whose
//! endpoints are new each time:
//!
//! | | median | longest |
//! | --- | --- | --- |
//! | idle iteration | 0.1 | 0.3 to 0.4 |
//! | iteration that adopts a generation | 3.0 to 3.1 | 6 to 19 |
//! | control plane: compiling | 28,200 to 30,000 | 51,000 to 53,000 |
//! | numbering endpoints | 4,230 to 4,330 | 7,700 to 9,400 |
//! | publishing, and freeing the previous generation | 92 to 96 | 810 to 860 |
//!
//! This excludes upstream connections. A shard also looks up each connected endpoint in the new
//! configuration by its number, and closes connections to removed endpoints in later iterations,
//! 16 at a time.

#![forbid(unsafe_code)]

use std::io;
use std::sync::Arc;
use std::time::Instant;

use dataplane::publish::{Publisher, UpdateError, publication};
use dataplane::shard::{EventLoop, ProtocolSetup, Setup, ShardHandle};
use driver::Driver;
use driver::epoll::Epoll;
use proxy::{ActiveConfig, EndpointRegistry};
use routing::config::CompiledConfig;
use routing::config::input::{Backend, ConfigInput, Listener, Route, Rule};
use shards::command::NodeInfo;
use shards::memory_budget::MemoryBudget;
use shards::settings::Settings;
use shards::time::Nanos;

/// Number of configuration versions to publish.
const GENERATIONS: usize = 200;

/// Compiles `routes` routes, each with its own host and endpoint.
fn compile(routes: usize, generation: usize) -> CompiledConfig {
    let endpoint = |n: usize| {
        let third = (n.is_multiple_of(2) as usize * generation) as u8;
        ([10, third, (n >> 8) as u8, n as u8], 80).into()
    };
    let route = |n: usize| Route {
        name: format!("default/route-{n}"),
        created_us: None,
        listeners: vec![0],
        hostnames: vec![format!("service-{n}.example.com")],
        rules: vec![Rule { backends: vec![(1, Some(n))], ..Rule::default() }],
    };
    let backend = |n: usize| Backend {
        name: format!("default/service-{n}:80"),
        endpoints: vec![endpoint(n)],
        ..Backend::default()
    };
    let draft = ConfigInput {
        generation: generation as u64,
        listeners: vec![Listener { name: "default/http".into(), ..Listener::default() }],
        routes: (0..routes).map(route).collect(),
        backends: (0..routes).map(backend).collect(),
        ..ConfigInput::default()
    };
    draft.compile().expect("a configuration")
}

/// Runs `f` and appends its duration in microseconds to `times`.
fn timed<T>(times: &mut Vec<f64>, f: impl FnOnce() -> T) -> T {
    let start = Instant::now();
    let result = f();
    times.push(start.elapsed().as_nanos() as f64 / 1e3);
    result
}

fn report(what: &str, mut times: Vec<f64>) {
    times.sort_by(f64::total_cmp);
    let (median, longest) = (times[times.len() / 2], times[times.len() - 1]);
    println!("{what:<40} {median:>9.1} {longest:>9.1}");
}

/// Returns the setup of a shard that runs only the proxy.
fn setup(served: Publisher<ActiveConfig>) -> Setup {
    let control: Arc<ShardHandle> = Arc::default();
    let proxy = proxy::Setup {
        tasks: None,
        traces: None,
        served,
        stats: control.protocols.http.clone(),
        causes: control.protocols.http_errors.clone(),
        log: None,
        body_storage: Arc::default(),
        descriptors: 1_000,
        seed: 1,
    };
    Setup {
        listeners: Vec::new(),
        open_listeners: Vec::new(),
        protocols: ProtocolSetup { proxy: Some(proxy) },
        mesh: None,
        budget: Arc::new(MemoryBudget::new(1)),
        node: Arc::new([control.clone()]),
        settings: publication(Settings::default()),
        seed: 1,
        node_info: NodeInfo {
            version: String::new(),
            driver: "epoll",
            port: 0,
            pid: 0,
            run_id: String::new(),
            started: 0,
            executable: String::new(),
            os: String::new(),
            shards: 1,
            cluster: Arc::default(),
        },
        control,
        spin: Nanos(0),
    }
}

fn main() -> io::Result<()> {
    let routes = std::env::args().nth(1).map_or(10_000, |n| n.parse().expect("a number"));
    let mut endpoints = EndpointRegistry::new(1);
    let first = endpoints.activate(compile(routes, 1), &[None]).expect("it is served");
    let served = publication(first);
    let driver = Epoll::new()?;
    let waker = driver.waker();
    let mut shard = EventLoop::new(driver, setup(served.clone()))?;
    let mut turn = |times: &mut Vec<f64>| {
        waker.wake(); // as the publisher would
        timed(times, || shard.prepare_wait().and_then(|_| shard.poll())).map(drop)
    };
    turn(&mut Vec::new())?;
    let [mut compiling, mut numbering, mut publishing, mut quiet, mut news] =
        [const { Vec::new() }; 5];
    for generation in 2..GENERATIONS + 2 {
        let config = timed(&mut compiling, || compile(routes, generation));
        let next = timed(&mut numbering, || endpoints.activate(config, &[None])).expect("served");
        let mut next = Some(next);
        let publish = || served.update(|_| next.take().ok_or(UpdateError::<()>::TooManyLive));
        timed(&mut publishing, publish).expect("the shard keeps up");
        turn(&mut news)?;
        turn(&mut quiet)?;
    }
    println!("{routes} routes, microseconds{:>27} {:>9}", "median", "longest");
    report("idle iteration", quiet);
    report("iteration that adopts a generation", news);
    report("compiling", compiling);
    report("numbering endpoints", numbering);
    report("publishing", publishing);
    Ok(())
}
