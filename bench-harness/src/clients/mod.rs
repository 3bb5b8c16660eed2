//! Protocol clients, which generate requests and check replies.
//!
//! They are sans-IO: [`Client::ask`] produces bytes and [`Client::read`] consumes them. Sockets,
//! clocks and the schedule belong to the engine.

pub(crate) mod http;
pub(crate) mod memcached;
pub(crate) mod redis;

use std::net::SocketAddr;

use shards::time::Nanos;

use crate::script::ScriptError;

/// The client side of a protocol.
pub(crate) trait Client {
    /// Per-request state needed to check its reply.
    type InFlight: Copy;
    /// The state of one connection, such as how far it has read a reply.
    type Reader: Default;

    /// Whether the protocol multiplexes requests on a connection, as HTTP/2 does, so that replies
    /// can arrive out of order.
    const IS_MULTIPLEXED: bool = false;

    /// Whether the protocol is HTTP/1.1. For other protocols, an HTTP/1.1 response reveals a
    /// mistaken URL.
    const IS_HTTP1: bool = false;

    /// Whether the protocol runs over QUIC, whose small packets take long to receive.
    const USES_QUIC: bool = false;

    /// Appends the setup requests of a new connection, such as AUTH. Their replies come first. An
    /// error reply is fatal unless the server has already replied during this run.
    fn write_handshake(&self, out: &mut Vec<u8>) -> Vec<Self::InFlight>;

    /// Appends the next request to `out` and to `in_flight`. A script may append several, or none.
    fn ask(
        &mut self,
        reader: &mut Self::Reader,
        out: &mut Vec<u8>,
        in_flight: &mut Vec<Self::InFlight>,
    ) -> Result<(), ScriptError>;

    /// Parses received bytes up to the end of one reply. Returns the number of bytes consumed, and
    /// the result once the reply is complete. `oldest` is the oldest request in flight, and
    /// protocol control frames are written to `out`.
    fn read(
        &mut self,
        reader: &mut Self::Reader,
        oldest: Option<Self::InFlight>,
        bytes: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<(usize, Option<Completed>), ProtocolError>;

    /// The index of a request's template in the workload, which selects its row in the report's
    /// statistics by request name.
    fn request_index(_asked: Self::InFlight) -> Option<usize> {
        None
    }

    /// Makes the next [`Client::ask`] repeat a request that the server has not processed.
    fn repeat(&mut self, _asked: Self::InFlight) {}

    /// Tells a multiplexing reader the arrival time of the bytes that it reads next.
    fn set_arrival_time(_reader: &mut Self::Reader, _now: Nanos) {}

    /// Details of the reply that `reader` has just completed.
    fn details(_reader: &Self::Reader) -> ReplyDetails<'_> {
        ReplyDetails::default()
    }

    /// Completes a reply that is delimited by the peer's close, if there is one.
    fn end(&self, _reader: &mut Self::Reader) -> Option<Completed> {
        None
    }

    /// Whether the latest reply can belong to the given request. The engine matches a reply to the
    /// oldest request for which this returns `true`.
    fn is_answered(_reader: &Self::Reader, _asked: Self::InFlight) -> bool {
        true
    }

    /// How many requests the server currently allows in flight on a connection.
    fn capacity(_reader: &Self::Reader) -> usize {
        usize::MAX
    }

    /// Called before each socket write, so that the protocol can append its own buffered output,
    /// such as the HTTP/2 connection preface.
    fn write_pending(_reader: &mut Self::Reader, _out: &mut Vec<u8>) {}

    /// Whether the server is draining the connection: it accepts no new requests, but finishes
    /// those in flight.
    fn is_draining(_reader: &Self::Reader) -> bool {
        false
    }

    /// Whether a draining server has signalled that it will not process the given request.
    fn is_unprocessed(_reader: &Self::Reader, _asked: Self::InFlight) -> bool {
        false
    }

    /// Whether `ask` or `deliver` run the user's Lua script, whose execution time has to be
    /// measured.
    fn runs_script(&self) -> bool {
        false
    }

    /// Passes the reply that `reader` has just completed to the `response` callback of the user's
    /// Lua script.
    fn deliver(&mut self, _reader: &mut Self::Reader) -> Result<(), ScriptError> {
        Ok(())
    }

    /// Whether the user's Lua script has stopped this load thread.
    fn is_stopped(&self) -> bool {
        false
    }

    /// The address that the user's Lua script has chosen for new connections.
    fn address(&self) -> Option<SocketAddr> {
        None
    }

    /// The router that chooses a cluster node for each request; `None` if any connection can take
    /// any request.
    fn router(&mut self) -> Option<&mut dyn Router<Self::InFlight, Self::Reader>> {
        None
    }
}

/// Chooses the node for each request of a cluster client. `A` is a request and `R` a reply reader.
pub(crate) trait Router<A, R> {
    /// Randomly picks the workload's next request, without encoding it yet.
    fn draw(&mut self) -> A;

    /// The node that a request goes to.
    fn destination(&self, request: A) -> SocketAddr;

    /// Appends an encoded request to `out`. Returns the command written before it, such as ASKING,
    /// if one is needed.
    fn encode(&mut self, request: A, out: &mut Vec<u8>) -> Option<A>;

    /// The request to send again, if the error that `reader` has just read is a redirection.
    fn redirect(&mut self, reader: &mut R, request: A) -> Option<A>;
}

/// The result of a complete reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Completed {
    pub(crate) verdict: Verdict,
    /// Whether the server accepts no more requests on this connection.
    pub(crate) closes: bool,
}

/// Protocol-specific details of a complete reply.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReplyDetails<'a> {
    /// The HTTP status.
    pub(crate) status: Option<u16>,
    /// The values of the `Server-Timing` headers, joined by commas.
    pub(crate) server_timing: &'a [u8],
    /// The text of an error reply.
    pub(crate) error: &'a [u8],
    /// The arrival time of the reply's first byte on a multiplexed connection.
    pub(crate) first_byte: Option<Nanos>,
}

/// The result of checking a reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The reply is as expected.
    Right,
    /// A cache miss, which may be legitimate.
    Missing,
    /// An error or unexpected reply, with a short reason by which such replies are grouped.
    Wrong(String),
}

impl From<Verdict> for Completed {
    fn from(verdict: Verdict) -> Self {
        Self { verdict, closes: false }
    }
}

/// A protocol violation by the server.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ProtocolError(pub(crate) &'static str);

impl ProtocolError {
    /// The error for bytes that arrive while no request is in flight.
    pub(crate) const UNSOLICITED: Self = Self("unsolicited response");
}

/// A weighted random choice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Weighted<T> {
    /// Each choice with its cumulative weight.
    choices: Vec<(u32, T)>,
}

impl<T> Weighted<T> {
    /// Creates a distribution with a single choice.
    pub(crate) fn only(choice: T) -> Self {
        Self { choices: vec![(1, choice)] }
    }

    /// Builds a choice from pairs of weight and value.
    ///
    /// # Errors
    /// Fails if there are no choices, a weight is 0, or the sum exceeds 32 bits.
    pub(crate) fn new(choices: impl IntoIterator<Item = (u32, T)>) -> Result<Self, String> {
        let mut sum = 0u32;
        let choices: Option<Vec<_>> = choices
            .into_iter()
            .map(|(weight, choice)| {
                sum = sum.checked_add(weight).filter(|_| weight > 0)?;
                Some((sum, choice))
            })
            .collect();
        choices
            .filter(|choices| !choices.is_empty())
            .map(|choices| Self { choices })
            .ok_or_else(|| "expected weights from 1 on, and at most 4 billion in all".into())
    }

    pub(crate) fn pick(&self, rng: &mut fastrand::Rng) -> &T {
        self.get(self.pick_index(rng))
    }

    pub(crate) fn pick_index(&self, rng: &mut fastrand::Rng) -> usize {
        let last = self.choices.len() - 1;
        if last == 0 {
            return 0;
        }
        let pick = rng.u32(..self.choices[last].0);
        self.choices.partition_point(|(sum, _)| *sum <= pick)
    }

    /// The index of the choice at `position` of an endless sequence, in which the choices take turns
    /// and each is repeated as often as its weight says.
    pub(crate) fn index_at(&self, position: usize) -> usize {
        let offset = (position % self.choices[self.choices.len() - 1].0 as usize) as u32;
        self.choices.partition_point(|(sum, _)| *sum <= offset)
    }

    pub(crate) fn get(&self, index: usize) -> &T {
        &self.choices[index].1
    }

    /// The number of choices.
    pub(crate) fn len(&self) -> usize {
        self.choices.len()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.choices.iter().map(|(_, choice)| choice)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn choices_come_by_their_weight() {
        let mix = Weighted::new([(1, 'a'), (3, 'b')]).unwrap();
        let mut rng = fastrand::Rng::with_seed(1);
        let b = (0..10_000).filter(|_| *mix.pick(&mut rng) == 'b').count();
        assert!((7_300..7_700).contains(&b), "{b}");
        assert_eq!((0..6).map(|n| mix.get(mix.index_at(n))).collect::<String>(), "abbbab");
        assert!(Weighted::<char>::new([]).is_err());
        assert!(Weighted::new([(0, 'a')]).is_err());
        assert!(Weighted::new([(u32::MAX, 'a'), (1, 'b')]).is_err());
    }
}
