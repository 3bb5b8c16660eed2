//! The sockets of the two programs, and a network that connects them directly.

use std::collections::VecDeque;

use driver::sim::Read;
use shards::time::Nanos;

/// Bytes that one direction of a connection buffers.
pub(super) const WINDOW: usize = 64 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    Client,
    Server,
}

impl Side {
    pub(super) const BOTH: [Self; 2] = [Self::Client, Self::Server];
}

/// One program's end of a connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct Socket {
    pub(super) side: Side,
    pub(super) link: usize,
}

pub(super) trait Network {
    fn connect(&mut self) -> Socket;
    fn accept(&mut self) -> Option<Socket>;
    /// Makes connections to the server wait, or lets them in again.
    fn set_busy(&mut self, is_busy: bool);
    /// Returns how many bytes fitted.
    fn write(&mut self, socket: Socket, bytes: &[u8]) -> usize;
    fn read(&mut self, socket: Socket, into: &mut Vec<u8>) -> Read;
    fn finish(&mut self, socket: Socket);
    fn reset(&mut self, socket: Socket);
    /// Does the work between the programs. Returns whether there was any.
    fn run(&mut self) -> bool;
    fn advance(&mut self, span: Nanos);
}

/// Writes as much of `unsent` as fits. Returns whether anything did.
pub(super) fn flush(network: &mut dyn Network, socket: Socket, unsent: &mut Vec<u8>) -> bool {
    let len = if unsent.is_empty() { 0 } else { network.write(socket, unsent) };
    unsent.drain(..len);
    len > 0
}

#[derive(Default)]
pub(super) struct Direct {
    connections: Vec<Connection>,
    backlog: VecDeque<usize>,
    is_busy: bool,
}

/// The arrays are indexed by the sending side.
#[derive(Default)]
struct Connection {
    bytes: [Vec<u8>; 2],
    has_finished: [bool; 2],
    is_reset: bool,
}

impl Network for Direct {
    fn connect(&mut self) -> Socket {
        let link = self.connections.len();
        self.connections.push(Connection::default());
        self.backlog.push_back(link);
        Socket { side: Side::Client, link }
    }

    fn accept(&mut self) -> Option<Socket> {
        if self.is_busy {
            return None;
        }
        self.backlog.pop_front().map(|link| Socket { side: Side::Server, link })
    }

    fn set_busy(&mut self, is_busy: bool) {
        self.is_busy = is_busy;
    }

    fn write(&mut self, socket: Socket, bytes: &[u8]) -> usize {
        let queue = &mut self.connections[socket.link].bytes[socket.side as usize];
        let len = bytes.len().min(WINDOW - queue.len());
        queue.extend_from_slice(&bytes[..len]);
        len
    }

    fn read(&mut self, socket: Socket, into: &mut Vec<u8>) -> Read {
        let connection = &mut self.connections[socket.link];
        let sender = 1 - socket.side as usize;
        into.append(&mut connection.bytes[sender]);

        match (connection.is_reset, connection.has_finished[sender]) {
            (true, _) => Read::Reset,
            (false, true) => Read::Ended,
            (false, false) => Read::Open,
        }
    }

    fn finish(&mut self, socket: Socket) {
        self.connections[socket.link].has_finished[socket.side as usize] = true;
    }

    fn reset(&mut self, socket: Socket) {
        self.connections[socket.link].is_reset = true;
    }

    fn run(&mut self) -> bool {
        false
    }

    fn advance(&mut self, _: Nanos) {}
}
