//! What a new configuration costs a shard: how long its turn is held up by 10,000 routes to as
//! many endpoints that have just been published, against a turn without news.
//!
//! `cargo run --release -p dataplane --example publish_cost [-- ROUTES]`
//!
//! Microseconds on a virtual core of 2026, 10,000 routes, 200 generations, half of whose
//! endpoints are new each time:
//!
//! | | median | longest |
//! | --- | --- | --- |
//! | a turn without news | 0.1 | 0.3 to 0.4 |
//! | the turn that takes a generation over | 3.0 to 3.1 | 6 to 19 |
//! | on the control side: compiling it | 28,200 to 30,000 | 51,000 to 53,000 |
//! | numbering endpoints | 4,230 to 4,330 | 7,700 to 9,400 |
//! | publishing, and freeing the one before | 92 to 96 | 810 to 860 |
//!
//! Without connections to servers: each endpoint that has some is looked for in the new
//! configuration besides, by its number, and those to endpoints that have gone are closed in the
//! turns that follow, 16 in each.

#![forbid(unsafe_code)]

use std::io;
use std::sync::Arc;
use std::time::Instant;

use dataplane::driver::Driver;
use dataplane::driver::epoll::Epoll;
use dataplane::proxy::{self, ActiveConfig, EndpointRegistry};
use dataplane::publish::{Publisher, UpdateError, publication};
use dataplane::shard::{EventLoop, ProtocolSetup, Setup, ShardHandle};
use routing::config::CompiledConfig;
use routing::config::input::{Backend, ConfigInput, Listener, Route, Rule};
use shards::command::NodeInfo;
use shards::memory_budget::MemoryBudget;
use shards::settings::Settings;
use shards::time::Nanos;

/// Generations that are published one after the other.
const GENERATIONS: usize = 200;

/// Routes with a host and an endpoint each.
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

/// Runs something and adds how many microseconds it took.
fn timed<T>(times: &mut Vec<f64>, f: impl FnOnce() -> T) -> T {
    let start = Instant::now();
    let result = f();
    times.push(start.elapsed().as_nanos() as f64 / 1e3);
    result
}

fn tell(what: &str, mut times: Vec<f64>) {
    times.sort_by(f64::total_cmp);
    let (median, longest) = (times[times.len() / 2], times[times.len() - 1]);
    println!("{what:<40} {median:>9.1} {longest:>9.1}");
}

/// A shard with nothing but a proxy.
fn setup(served: Publisher<ActiveConfig>) -> Setup {
    let control: Arc<ShardHandle> = Arc::default();
    let proxy = proxy::Setup {
        traces: None,
        served,
        stats: control.protocols.http.clone(),
        causes: control.protocols.http_errors.clone(),
        log: None,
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
        facts: NodeInfo {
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
        waker.wake(); // as whoever publishes does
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
    tell("a turn without news", quiet);
    tell("the turn that takes a generation over", news);
    tell("compiling", compiling);
    tell("numbering endpoints", numbering);
    tell("publishing", publishing);
    Ok(())
}
