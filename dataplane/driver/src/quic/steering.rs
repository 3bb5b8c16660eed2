//! Connection IDs that name their socket, and the BPF program with which the kernel reads them.
//!
//! ```text
//! | socket number: 1 byte | marker: 3 bytes | random: 8 bytes |
//! ```
//!
//! A packet with such an ID goes to its socket, from whatever address it comes. Any other packet
//! may begin a connection, and goes to a shard of the live process.

use std::time::Duration;

use libc::sock_filter;
use quinn_proto::{ConnectionId, ConnectionIdGenerator, InvalidCid, RandomConnectionIdGenerator};

const ID_BYTES: usize = 12;
/// Tells our IDs from those that clients choose for their first packets. Processes of different
/// releases steer each other's packets in an upgrade, so the format must not change.
const MARKER: [u8; 3] = [0xc0, 0x1a, 0x9e];

const LOAD_BYTE: u16 = 0x30;
const LOAD_WORD_AT_X: u16 = 0x40;
const LOAD_BYTE_AT_X: u16 = 0x50;
const SET_X: u16 = 0x01;
const JUMP: u16 = 0x05;
const JUMP_IF_EQUAL: u16 = 0x15;
const JUMP_IF_SET: u16 = 0x45;
const OR: u16 = 0x44;
const AND: u16 = 0x54;
const MODULO: u16 = 0x94;
const RETURN: u16 = 0x16;

/// Generates the connection IDs of one socket.
pub(super) struct SteeredIds {
    prefix: [u8; 4],
    random: RandomConnectionIdGenerator,
}

impl SteeredIds {
    pub(super) fn new(socket: u8) -> Self {
        let prefix = [socket, MARKER[0], MARKER[1], MARKER[2]];
        Self { prefix, random: RandomConnectionIdGenerator::new(ID_BYTES) }
    }
}

impl ConnectionIdGenerator for SteeredIds {
    fn generate_cid(&mut self) -> ConnectionId {
        let mut id = self.random.generate_cid();
        id[..self.prefix.len()].copy_from_slice(&self.prefix);
        id
    }

    fn validate(&self, id: &ConnectionId) -> Result<(), InvalidCid> {
        if id.starts_with(&self.prefix) { Ok(()) } else { Err(InvalidCid) }
    }

    fn cid_len(&self) -> usize {
        ID_BYTES
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

/// The program that returns a packet's socket, of which shard `n` has `2 * n` and `2 * n + 1`.
pub(super) fn program(sockets: u32, live_bank: u32) -> [sock_filter; 18] {
    let step = |code, k| sock_filter { code, jt: 0, jf: 0, k };
    // A branch skips `jt` instructions if its condition holds, and otherwise `jf`.
    let branch = |code, k, jt, jf| sock_filter { code, jt, jf, k };
    let marker = u32::from_be_bytes([0, MARKER[0], MARKER[1], MARKER[2]]);

    [
        step(LOAD_BYTE, 0),
        branch(JUMP_IF_SET, 0x80, 2, 0),
        // A short header has the ID after its first byte.
        step(SET_X, 1),
        step(JUMP, 3),
        // A long header has the ID after the version and the ID's length.
        step(LOAD_BYTE, 5),
        step(SET_X, 6),
        branch(JUMP_IF_EQUAL, ID_BYTES as u32, 0, 6),
        // Look for the marker.
        step(LOAD_WORD_AT_X, 0),
        step(AND, 0x00ff_ffff),
        branch(JUMP_IF_EQUAL, marker, 0, 3),
        // The ID is ours.
        step(LOAD_BYTE_AT_X, 0),
        step(MODULO, sockets),
        step(RETURN, 0),
        // The ID is the client's, and random.
        step(LOAD_BYTE_AT_X, 0),
        step(MODULO, sockets),
        step(AND, !1),
        step(OR, live_bank),
        step(RETURN, 0),
    ]
}
