//! The server's end of a simulated connection, before a driver opens it.
//!
//! Like a file descriptor it can move between shards, so it is `Send`. All that it shares with the
//! simulated network is whether it was dropped or rejected.

#![forbid(unsafe_code)]

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

/// The port that simulated servers listen on.
const SERVER_PORT: u16 = 6379;
/// The first ephemeral port of simulated clients.
const CLIENT_PORTS: u16 = 20_000;

/// An accepted socket of the simulated network.
#[derive(Debug)]
pub struct SimSocket {
    number: u32,
    outcome: Arc<AcceptOutcome>,
}

/// Records whether the server dropped or rejected a simulated socket before a driver opened it. The
/// network then applies that to the connection.
#[derive(Debug, Default)]
pub(super) struct AcceptOutcome {
    /// Set once the server has dropped, and so closed, the socket.
    pub(super) dropped: AtomicBool,
    /// The rejection message sent before the close.
    pub(super) rejection_text: OnceLock<&'static [u8]>,
}

impl SimSocket {
    /// Creates the server's socket for the simulated connection with index `number`, and the shared
    /// state through which the network learns that the socket was dropped or rejected.
    pub(super) fn new(number: u32) -> (Self, Arc<AcceptOutcome>) {
        let outcome = Arc::new(AcceptOutcome::default());
        (Self { number, outcome: outcome.clone() }, outcome)
    }

    /// Creates a socket of a simulated network that does not track rejected connections.
    pub fn numbered(number: u32) -> Self {
        Self::new(number).0
    }

    /// The index of the socket's connection in the simulated network.
    pub fn number(&self) -> u32 {
        self.number
    }

    /// The client's and the server's address.
    pub(in crate::driver) fn addresses(&self) -> (Option<SocketAddr>, Option<SocketAddr>) {
        let at = |port| Some(SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
        (at(CLIENT_PORTS + self.number as u16 % CLIENT_PORTS), at(SERVER_PORT))
    }

    /// Sends `text` to the client and closes.
    pub(in crate::driver) fn refuse(self, text: &'static [u8]) {
        // Set once, since the socket is gone afterwards.
        let _ = self.outcome.rejection_text.set(text);
    }
}

impl Drop for SimSocket {
    fn drop(&mut self) {
        self.outcome.dropped.store(true, Ordering::Release);
    }
}
