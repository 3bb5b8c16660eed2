//! Messages and records of Raft: decoding never panics, and what decodes survives a round trip.

/// Decodes the bytes as every message and record.
pub fn raft_wire(data: &[u8]) {
    raft::check_round_trips(data);
}
