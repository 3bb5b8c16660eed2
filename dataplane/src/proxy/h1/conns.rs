//! The two kinds of connections of a proxy.
//!
//! Owns their state; decides nothing. What a request has come to is in its exchange, which both
//! name by its id.
//!
//! ```text
//! client:   Head --head is whole--> Exchange --answered--> Head ...
//!             |                        |  \--101--> Tunnel
//!             +---- refused, last -----+-----> Closing --peer gone, or its time is up--> gone
//! upstream: Connecting --> Busy <--answered, request--> Idle --lent--> another shard's Idle
//!                            \--101--> Tunnel
//! ```

#![forbid(unsafe_code)]

use std::io::Write;
use std::net::{IpAddr, SocketAddr};

use routing::config::{BackendId, LimitId, RuleId};
use shards::limit::BucketHandle;
use shards::time::Nanos;

use crate::conn::{Deadline, Keyed};
use crate::driver::ConnKey;
use crate::http::write::{Address, Scheme};
use crate::http::{Body, Scan};
use crate::proxy::exchange_slab::ExchangeId;
use crate::proxy::output::Output;

/// Where a client's connection stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// Between requests, or amid a head.
    Head,
    /// A request is being answered.
    Exchange,
    /// Bytes go both ways as they come.
    Tunnel,
    /// The last answer is on its way; what still comes is thrown away.
    Closing,
}

/// A client that is not served, and goes once it has been told so.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Refused {
    /// Whether it is among the node's clients, for which a node that ends waits.
    pub(crate) counted: bool,
}

/// The bucket that a client's last request has taken from, where all its requests take from the same.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KnownBucket {
    /// Of the configuration that has the limit.
    pub(crate) generation: u64,
    pub(crate) limit: LimitId,
    pub(crate) handle: BucketHandle,
}

/// A client's connection.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) key: ConnKey,
    pub(crate) refused: Option<Refused>,
    pub(crate) listener: u16,
    /// Who asks: the peer, or who the request at hand is from, where the peer is a trusted proxy.
    pub(crate) ip: IpAddr,
    /// The same as it is written.
    pub(crate) address: Address,
    /// The peer itself.
    pub(crate) peer: Address,
    /// Whether that is a proxy whose word about its clients is taken.
    pub(crate) is_trusted: bool,
    /// Whether it speaks TLS.
    pub(crate) secured: bool,
    /// Names in the client's certificate. Read at the first request over TLS.
    pub(crate) identities: Option<Box<[Box<str>]>>,
    pub(crate) stage: Stage,
    /// Received and not used, behind the first `skip` bytes: part of a head, or of what follows
    /// the request at hand. Empty when nothing is left.
    pub(crate) input: Vec<u8>,
    pub(crate) skip: usize,
    /// Whether, while it is being fed, more of its bytes follow the head at hand.
    pub(crate) behind: bool,
    pub(crate) scan: Scan,
    pub(crate) out: Output,
    pub(crate) alarm: Deadline,
    /// The request at hand, while `stage` is `Exchange` or `Tunnel`.
    pub(crate) exchange: Option<ExchangeId>,
    pub(crate) bucket: Option<KnownBucket>,
    /// Whether receiving is stopped.
    pub(crate) paused: bool,
    /// Whether the client will send no more.
    pub(crate) ended: bool,
    /// Whether its last answer was cut short, which the end of the connection has to tell.
    pub(crate) broken: bool,
    /// Whether its last answer ends with the connection.
    pub(crate) by_close: bool,
    /// Whether it has switched to another protocol, in which many ends of connections are half closes.
    pub(crate) tunnelled: bool,
    /// Whether the clock runs for a head that has begun.
    pub(crate) heading: bool,
    /// Since when it is between two requests, if it is.
    pub(crate) rests_since: Nanos,
    /// Since when it has its last answer, and whether it has sent more since it was looked at.
    pub(crate) lingers_since: Nanos,
    pub(crate) sends_on: bool,
    /// Whether the client is told, once it has taken all, that no more comes.
    pub(crate) finishing: bool,
    /// Whether `input` is to be looked at in this turn.
    pub(crate) waiting: bool,
}

impl Client {
    /// What its connection speaks.
    pub(crate) fn scheme(&self) -> Scheme {
        if self.secured { Scheme::Https } else { Scheme::Http }
    }

    /// Whether nothing can come behind the request at hand.
    pub(crate) fn is_last(&self) -> bool {
        self.ended && self.input.is_empty() && !self.behind
    }
}

impl Keyed for Client {
    fn key(&self) -> ConnKey {
        self.key
    }
}

/// The endpoint of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) address: SocketAddr,
    /// Whether it is spoken to over TLS.
    pub(crate) secured: bool,
    /// The endpoint's number on this node, the same in every generation.
    pub(crate) slot: u32,
    /// Its place in the list of all, as long as that is the same.
    pub(crate) index: u32,
    pub(crate) list: u32,
    /// The generation of the configuration, and what led there.
    pub(crate) generation: u64,
    pub(crate) rule: RuleId,
    pub(crate) backend: BackendId,
    /// What it was chosen by, where that is a key of the request.
    pub(crate) key: u64,
    /// Whether endpoints of its backend are chosen by how long they take.
    pub(crate) is_timed: bool,
    /// Other endpoints that have failed this request, the latest first.
    pub(crate) failed: [Option<u32>; 2],
}

/// An address with its port as it is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AddressText {
    text: [u8; Self::LONGEST],
    len: u8,
}

impl AddressText {
    const LONGEST: usize = 55;

    pub(crate) fn of(address: SocketAddr) -> Self {
        let mut text = [0; Self::LONGEST];
        let mut left = &mut text[..];
        // What does not fit, which only a scope can cause, is cut.
        let _ = write!(left, "{address}");
        let len = (Self::LONGEST - left.len()) as u8;
        Self { text, len }
    }

    pub(crate) fn get(&self) -> &[u8] {
        &self.text[..usize::from(self.len)]
    }
}

/// Where an upstream connection stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UpstreamState {
    Connecting,
    Busy,
    Idle,
    Tunnel,
}

/// A connection to a server.
#[derive(Debug)]
pub(crate) struct Upstream {
    pub(crate) key: ConnKey,
    pub(crate) target: Target,
    pub(crate) state: UpstreamState,
    /// The request that it answers.
    pub(crate) exchange: Option<ExchangeId>,
    /// Whether any byte has come of the answer at hand.
    pub(crate) answering: bool,
    /// Whether it has answered a request before.
    pub(crate) reused: bool,
    /// Whether the request at hand may be sent again, and all of it that has been sent.
    pub(crate) replayable: bool,
    pub(crate) kept: Vec<u8>,
    /// Part of an answer's head.
    pub(crate) input: Vec<u8>,
    pub(crate) scan: Scan,
    /// What is still to come of the answer, once its head is there.
    pub(crate) response: Option<Body>,
    /// Whether the server lets this connection live after the answer, and for how long it may be
    /// unused.
    pub(crate) keep_alive: bool,
    pub(crate) idle_timeout: Nanos,
    pub(crate) out: Output,
    pub(crate) alarm: Deadline,
    pub(crate) paused: bool,
    /// Since when, where a client's slowness is the reason.
    pub(crate) held_since: Option<Nanos>,
    /// Whether it receives long content piece by piece, and is paused after each.
    pub(crate) pieces: bool,
    /// Whether the server takes nothing any more.
    pub(crate) send_failed: bool,
    /// Whether it has reset the connection: what has come of it may still be read, and is not
    /// whole because it ends.
    pub(crate) broken: bool,
    /// Whether the server of a tunnel will send no more.
    pub(crate) ended: bool,
    /// Whether the server is told, once it has taken all, that no more comes.
    pub(crate) finishing: bool,
}

impl Keyed for Upstream {
    fn key(&self) -> ConnKey {
        self.key
    }
}
