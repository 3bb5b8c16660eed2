//! The memory that the allocator and the standard collections really take.

#![forbid(unsafe_code)]

/// Pairs in a node of a `BTreeMap`.
const NODE_CAPACITY: usize = 11;
/// Pairs for each node of a large `BTreeMap`, with the inner nodes counted. Ascending keys, such as
/// stream IDs, leave nodes about half full.
const PAIRS_PER_NODE: usize = 5;

/// The memory that an allocation of `bytes` takes, with the allocator's header and alignment.
pub const fn allocation(bytes: usize) -> usize {
    match bytes {
        0 => 0,
        1..=24 => 32,
        _ => (bytes + 8).next_multiple_of(16),
    }
}

/// The memory that each pair adds to a large `BTreeMap<K, V>`.
pub const fn btree_pair<K, V>() -> usize {
    btree::<K, V>(1) / PAIRS_PER_NODE
}

/// The memory of the nodes of a `BTreeMap<K, V>` with `len` pairs. An emptied map keeps one node.
pub const fn btree<K, V>(len: usize) -> usize {
    let node = allocation(16 + NODE_CAPACITY * (size_of::<K>() + size_of::<V>()));

    if len <= NODE_CAPACITY { node } else { node + node * len / PAIRS_PER_NODE }
}
