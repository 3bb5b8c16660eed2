//! The connections of a virtual node, and the peers at their far ends.
//!
//! The network loses nothing and has no window. Bytes wait in a connection until the agenda says that
//! they have arrived.

use std::collections::VecDeque;

use driver::ConnKey;

/// A reply or request that a peer did not expect.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct PeerError(pub String);

/// The far end of a connection: a client or a backend. Its work takes no virtual time.
pub trait Peer {
    /// Consumes bytes from the node, and appends the bytes to send to `output`. A client is first called
    /// with no input. Returns the number of replies that it has completed.
    ///
    /// # Errors
    /// Fails if the input is wrong, which ends the simulation.
    fn receive(&mut self, input: &[u8], output: &mut Vec<u8>) -> Result<u64, PeerError>;
}

/// The index of a connection. It stays the same when the connection moves to another shard.
pub(crate) type ConnId = usize;

pub(crate) struct Connection {
    pub(crate) peer: Box<dyn Peer>,
    pub(crate) is_client: bool,
    /// The shard that has opened the connection, and its key there.
    pub(crate) owner: Option<(usize, ConnKey)>,
    pub(crate) is_paused: bool,
    /// Bytes that the node has sent, and the peer has not received yet.
    pub(crate) outbound: Vec<u8>,
    /// Bytes that the peer has sent, and the node has not received yet.
    inbound: VecDeque<u8>,
    /// How many of the inbound bytes have arrived.
    pub(crate) arrived: usize,
}

impl Connection {
    pub(crate) fn new(peer: Box<dyn Peer>, is_client: bool) -> Self {
        Self {
            peer,
            is_client,
            owner: None,
            is_paused: false,
            outbound: Vec::new(),
            inbound: VecDeque::new(),
            arrived: 0,
        }
    }

    /// Gives `len` outbound bytes to the peer, and queues its `output`. Returns the number of completed
    /// replies.
    pub(crate) fn run_peer(&mut self, len: usize, output: &mut Vec<u8>) -> Result<u64, PeerError> {
        output.clear();
        let replies = self.peer.receive(&self.outbound[..len], output)?;
        self.outbound.drain(..len);
        self.inbound.extend(&output[..]);
        Ok(replies)
    }

    /// Moves arrived bytes into `buffer`, and returns their number.
    pub(crate) fn read(&mut self, buffer: &mut [u8]) -> usize {
        let len = self.arrived.min(buffer.len());
        buffer[..len].copy_from_slice(&self.inbound.make_contiguous()[..len]);
        self.inbound.drain(..len);
        self.arrived -= len;
        len
    }
}
