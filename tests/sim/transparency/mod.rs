//! Two programs must see through two sidecars what they see over a direct connection.
//!
//! A script runs twice, once on each [`Network`]. After each of its rounds, every side that reads must
//! have received the same bytes, trailers and end in both runs.

mod byte_program;
mod http2_program;
mod network;
mod script;
mod sidecars;

use std::ops::Range;

use routing::config::{ProxySettings, SidecarSettings};
use shards::time::Nanos;

use super::seeds;
use super::trace::Trace;
use byte_program::ByteProgram;
use http2_program::Http2Program;
use network::{Direct, Network, Side};
use script::{Action, Round, Step};
use sidecars::Sidecars;

/// The seeds to run unless `SIM_SEEDS` is set. Each runs all protocols.
const SEEDS: Range<u64> = 0..40;
const HOUR: u64 = 3_600;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Protocol {
    Tcp,
    WebSocket,
    Http1,
    Http2,
}

const PROTOCOLS: [Protocol; 4] =
    [Protocol::Tcp, Protocol::WebSocket, Protocol::Http1, Protocol::Http2];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    Finished,
    Aborted,
}

/// One side of a connection, request or HTTP/2 stream, as its program sees it.
#[derive(Debug, Default)]
struct Stream {
    is_paused: bool,
    /// The body, followed by the trailers.
    received: Vec<u8>,
    /// The first end that the program has seen.
    end: Option<End>,
}

/// The trailer lines with which both sides of a stream end their message.
fn trailers(stream: usize) -> &'static [u8] {
    if stream.is_multiple_of(2) { b"x-sum: 42\r\n" } else { b"" }
}

/// The client or the server.
trait Program {
    /// Starts the client's next stream.
    fn open(&mut self, network: &mut dyn Network);
    fn send(&mut self, stream: usize, bytes: &[u8]);
    fn finish(&mut self, stream: usize);
    fn reset(&mut self, network: &mut dyn Network, stream: usize);
    /// Accepts, reads and writes what it can. Returns whether anything has happened.
    fn run(&mut self, network: &mut dyn Network) -> bool;
    fn streams(&mut self) -> &mut Vec<Stream>;
}

/// Both programs on one network.
struct Pair {
    network: Box<dyn Network>,
    programs: [Box<dyn Program>; 2],
}

impl Pair {
    fn new(protocol: Protocol, network: impl Network + 'static) -> Self {
        let program = |side| -> Box<dyn Program> {
            match protocol {
                Protocol::Http2 => Box::new(Http2Program::new(side)),
                _ => Box::new(ByteProgram::new(side, protocol)),
            }
        };
        Self { network: Box::new(network), programs: Side::BOTH.map(program) }
    }

    fn settle(&mut self) {
        loop {
            let mut has_moved = self.network.run();
            for program in &mut self.programs {
                has_moved |= program.run(&mut *self.network);
            }
            if !has_moved {
                return;
            }
        }
    }

    fn play(&mut self, round: &Round) {
        for step in round {
            match *step {
                Step::Open => self.programs[0].open(&mut *self.network),
                Step::Act { stream, side, action } => self.act(stream, side, action),
                Step::Busy(is_busy) => self.network.set_busy(is_busy),
                // Timers fire late, but each timeout below a tenth of the time still expires.
                Step::Idle { seconds } => (0..20).for_each(|_| {
                    self.settle();
                    self.network.advance(Nanos(seconds * Nanos::SECOND.0 / 20));
                }),
            }
        }
        self.settle();
    }

    fn act(&mut self, stream: usize, side: Side, action: Action) {
        let program = &mut self.programs[side as usize];
        match action {
            Action::Send { len, seed } => {
                let bytes: Vec<_> = (0..len).map(|at| ((seed + at) % 251) as u8).collect();
                program.send(stream, &bytes);
            }
            Action::Pause => program.streams()[stream].is_paused = true,
            Action::Resume => program.streams()[stream].is_paused = false,
            Action::Finish => program.finish(stream),
            Action::Reset => program.reset(&mut *self.network, stream),
        }
    }
}

/// Plays a script directly and through sidecars with `settings`, and returns the first difference.
fn compare(
    protocol: Protocol,
    script: &[Round],
    settings: &ProxySettings,
    seed: u64,
) -> Result<(), String> {
    let mut direct = Pair::new(protocol, Direct::default());
    let mut meshed = Pair::new(protocol, Sidecars::new(protocol, settings, seed));

    for (number, round) in script.iter().enumerate() {
        direct.play(round);
        meshed.play(round);

        for side in Side::BOTH {
            let expected = direct.programs[side as usize].streams();
            let seen = meshed.programs[side as usize].streams();
            if let Some(difference) = difference(expected, seen) {
                let start = &round[..round.len().min(3)];
                return Err(format!(
                    "{protocol:?}, round {number} {start:?}: {side:?} {difference}"
                ));
            }
        }
    }
    Ok(())
}

fn difference(expected: &[Stream], seen: &[Stream]) -> Option<String> {
    if expected.len() != seen.len() {
        return Some(format!("has {} streams instead of {}", seen.len(), expected.len()));
    }

    let mut pairs = expected.iter().zip(seen).enumerate().filter(|(_, (it, _))| !it.is_paused);
    let (index, (expected, seen)) =
        pairs.find(|(_, (one, other))| one.received != other.received || one.end != other.end)?;
    Some(format!(
        "sees {} bytes and {:?} on stream {index}, instead of {} and {:?}",
        seen.received.len(),
        seen.end,
        expected.received.len(),
        expected.end
    ))
}

fn run_seed(seed: u64, _: &mut Trace) -> Result<(), String> {
    PROTOCOLS.into_iter().try_for_each(|protocol| {
        compare(protocol, &script::drawn(protocol, seed), &ProxySettings::default(), seed)
    })
}

#[test]
#[ignore = "sampled: seeds"]
fn transparency_seeds() {
    for seed in seeds::wanted(SEEDS) {
        seeds::check(seed, "transparency::transparency_seeds", run_seed);
    }
}

#[test]
#[ignore = "all: slow"]
fn thousands_of_streams_pass_stalled_ones() {
    let script = script::crowd(2_000);
    compare(Protocol::Http2, &script, &ProxySettings::default(), 1).unwrap();
}

#[test]
fn an_upload_outlasts_its_response() {
    for protocol in PROTOCOLS {
        compare(protocol, &script::early_response(), &ProxySettings::default(), 1).unwrap();
    }
}

#[test]
fn the_end_of_an_empty_upload_outlasts_its_response() {
    for protocol in [Protocol::Http1, Protocol::Http2] {
        for seed in 0..2 {
            compare(protocol, &script::empty_upload(), &ProxySettings::default(), seed).unwrap();
        }
    }
}

#[test]
fn callers_wait_for_a_busy_program() {
    for protocol in PROTOCOLS {
        compare(protocol, &script::busy_server(), &ProxySettings::default(), 1).unwrap();
    }
}

/// This also shows that the comparison can fail.
#[test]
fn the_fields_for_sidecars_set_their_timeouts() {
    let minute = Some(Nanos(60 * Nanos::SECOND.0));
    let sidecars = SidecarSettings {
        send_timeout: minute,
        tunnel_timeout: minute,
        ..SidecarSettings::default()
    };
    let limited = ProxySettings { sidecars, ..ProxySettings::default() };

    for protocol in PROTOCOLS {
        let script = script::slow_reader();
        compare(protocol, &script, &ProxySettings::default(), 1).unwrap();

        let difference = compare(protocol, &script, &limited, 1).unwrap_err();
        assert!(difference.contains("Aborted"), "{difference}");
    }
}
