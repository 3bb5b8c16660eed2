//! Identifier newtypes for shards, slots, databases and clients.

#![forbid(unsafe_code)]

/// Number of hash slots. A key's slot is CRC16(key) mod 16384, as in Redis Cluster.
pub const SLOTS: u16 = 16_384;

/// A shard of this node, counted from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardId(pub u16);

/// One of the 16,384 slots; always below [`SLOTS`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SlotId(u16);

impl SlotId {
    /// The lowest slot, 0.
    pub const FIRST: Self = Self(0);
    /// The highest slot, 16383.
    pub const LAST: Self = Self(SLOTS - 1);

    /// Returns the slot with this number, or `None` if it is out of range.
    pub const fn new(number: u16) -> Option<Self> {
        if number < SLOTS { Some(Self(number)) } else { None }
    }

    /// The slot for a key's CRC16.
    pub const fn of_crc(crc: u16) -> Self {
        Self(crc % SLOTS)
    }

    /// The slot's number.
    pub const fn get(self) -> u16 {
        self.0
    }
}

/// A logical database, as `SELECT` names it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DbId(pub u8);

/// A client connection, unique for the life of the node; `CLIENT ID` shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClientId(pub u64);
