//! What the two programs do, in rounds. The network settles after each round.

use driver::sim::Rng;

use super::network::Side;
use super::{HOUR, Protocol};

/// More than the sidecars and the simulated sockets buffer for one stream.
const STALLING_BYTES: usize = 1_500_000;

pub(super) type Round = Vec<Step>;

#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    Open,
    Act {
        stream: usize,
        side: Side,
        action: Action,
    },
    Idle {
        seconds: u64,
    },
    /// Whether the server is too busy to accept, and its backlog is full.
    Busy(bool),
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Action {
    Send {
        len: usize,
        seed: usize,
    },
    /// Stops reading.
    Pause,
    Resume,
    /// Half-closes, or ends the message. Every second stream has trailers.
    Finish,
    Reset,
}

/// The sides of a stream that have ended.
#[derive(Clone, Copy, Default)]
struct Progress {
    has_finished: [bool; 2],
    is_reset: bool,
}

fn act(stream: usize, side: Side, action: Action) -> Step {
    Step::Act { stream, side, action }
}

fn resume_both(stream: usize) -> Round {
    Side::BOTH.map(|side| act(stream, side, Action::Resume)).into()
}

/// A random conversation on a few streams.
pub(super) fn drawn(protocol: Protocol, seed: u64) -> Vec<Round> {
    let mut rng = Rng::new(seed ^ ((protocol as u64) << 32));
    let mut streams = vec![Progress::default(); rng.between(1, 4)];
    let mut script = vec![vec![Step::Open]; streams.len()];

    for _ in 0..30 {
        let stream = rng.below(streams.len());
        let side = *rng.pick(&Side::BOTH);
        let progress = &mut streams[stream];
        if progress.is_reset {
            continue;
        }

        let may_send = !progress.has_finished[side as usize];
        let action = match rng.below(20) {
            0..=7 if may_send => {
                let max = *rng.pick(&[10, 2_000, 100_000, STALLING_BYTES / 2]);
                Action::Send { len: rng.between(1, max), seed: rng.below(251) }
            }
            8..=11 => Action::Pause,
            12..=13 => Action::Resume,
            14..=15 if may_send => Action::Finish,
            16 if progress.has_finished != [true; 2] => Action::Reset,
            _ => {
                script
                    .push(vec![Step::Idle { seconds: *rng.pick(&[2, 100, 3 * HOUR, 50 * HOUR]) }]);
                continue;
            }
        };

        match action {
            // A reset discards unread data, also on a direct connection.
            Action::Reset => {
                script.push(resume_both(stream));
                progress.is_reset = true;
            }
            Action::Finish => progress.has_finished[side as usize] = true,
            _ => {}
        }
        script.push(vec![act(stream, side, action)]);
    }

    script.push((0..streams.len()).flat_map(resume_both).collect());
    script
}

/// The client reads nothing of a long response for an hour.
pub(super) fn slow_reader() -> Vec<Round> {
    vec![
        vec![Step::Open],
        vec![act(0, Side::Client, Action::Finish), act(0, Side::Client, Action::Pause)],
        vec![act(0, Side::Server, Action::Send { len: STALLING_BYTES, seed: 0 })],
        vec![Step::Idle { seconds: HOUR }],
        resume_both(0),
    ]
}

/// The server responds at once, and reads the upload an hour later.
pub(super) fn early_response() -> Vec<Round> {
    vec![
        vec![Step::Open],
        vec![act(0, Side::Server, Action::Pause), act(0, Side::Server, Action::Finish)],
        vec![act(0, Side::Client, Action::Send { len: STALLING_BYTES, seed: 0 })],
        vec![act(0, Side::Client, Action::Finish), Step::Idle { seconds: HOUR }],
        resume_both(0),
    ]
}

/// The server responds before the client ends a message that has only trailers.
pub(super) fn empty_upload() -> Vec<Round> {
    vec![
        vec![Step::Open],
        vec![act(0, Side::Server, Action::Finish)],
        vec![act(0, Side::Client, Action::Finish)],
    ]
}

/// The server accepts nothing for a minute.
pub(super) fn busy_server() -> Vec<Round> {
    vec![
        vec![Step::Busy(true), Step::Open],
        vec![act(0, Side::Client, Action::Send { len: 100, seed: 0 }), Step::Idle { seconds: 60 }],
        vec![Step::Busy(false)],
        Side::BOTH.map(|side| act(0, side, Action::Finish)).into(),
    ]
}

/// Many streams, of which some stall in each direction, and most are cancelled at once.
pub(super) fn crowd(count: usize) -> Vec<Round> {
    const STALLED: usize = 300;
    let reader = |stream: usize| Side::BOTH[stream % 2];
    let send = |stream, side, len| act(stream, side, Action::Send { len, seed: stream });
    let greetings = || {
        (STALLED..count).flat_map(|stream| Side::BOTH.map(|side| send(stream, side, 20))).collect()
    };

    vec![
        vec![Step::Open; count],
        (0..STALLED).map(|stream| act(stream, reader(stream), Action::Pause)).collect(),
        (0..STALLED).map(|stream| send(stream, reader(stream + 1), 300_000)).collect(),
        greetings(),
        vec![Step::Idle { seconds: 3 * HOUR }],
        greetings(),
        (STALLED..count).map(|stream| act(stream, Side::Client, Action::Reset)).collect(),
        (0..STALLED).flat_map(resume_both).collect(),
    ]
}
