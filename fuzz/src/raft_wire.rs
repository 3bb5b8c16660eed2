//! Fuzzes Raft messages and records: decoding never panics, and decoded values round-trip.

/// Tries to decode `data` as each type of Raft message and record.
pub fn raft_wire(data: &[u8]) {
    raft::check_round_trips(data);
}
