//! The cursor of a SCAN over all replica sets.
//!
//! ```text
//! version of the routes (6 bits) | index of the replica set (8) | the primary's cursor (39)
//! ```
//! It stays below 2^53, because some clients parse it as a double. A slot move or failover changes
//! the version. The scan then starts again, so it repeats keys but misses none.

use shards::reply::Reply;
use store::number;

use super::frames::string;
use super::routes::Routes;
use crate::resp::split_header;

const POSITION_BITS: u32 = 39;
const SET_BITS: u32 = 8;
const VERSIONS: u64 = 1 << 6;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ScanCursor {
    version: u64,
    pub(super) set: usize,
    /// The SCAN cursor to send to the primary of the replica set that is currently being scanned.
    pub(super) position: u64,
    is_last_set: bool,
}

impl ScanCursor {
    pub(super) fn decode(cursor: u64, routes: &Routes) -> Self {
        let version = routes.version() % VERSIONS;
        let set = (cursor >> POSITION_BITS) as usize % (1 << SET_BITS);
        let is_valid = cursor >> (POSITION_BITS + SET_BITS) == version && set < routes.sets();
        let (set, position) = if is_valid { (set, cursor % (1 << POSITION_BITS)) } else { (0, 0) };
        Self { version, set, position, is_last_set: set + 1 == routes.sets() }
    }

    /// Encodes the SCAN cursor for the client, after the current primary has returned the cursor
    /// `position`. Moves on to the next replica set when one is finished, and restarts if the
    /// topology's `version` has changed.
    fn next(self, position: u64, version: u64) -> u64 {
        let (set, position) = match position {
            0 if self.version != version % VERSIONS => (0, 1), // outdated, so the scan restarts
            0 if self.is_last_set => return 0,
            0 => (self.set + 1, 0),
            _ => (self.set, position),
        };
        (self.version << SET_BITS | set as u64) << POSITION_BITS | position
    }

    /// Appends a primary's SCAN reply to `out`, with its cursor replaced by the proxy's cursor over
    /// all replica sets.
    pub(super) fn write_page(self, reply: &[u8], version: u64, out: &mut Reply) {
        let page = split_header(reply).and_then(|(_, elements)| string(elements));
        match page.and_then(|(position, keys)| Some((number::unsigned(position)?, keys))) {
            Some((position, keys)) => {
                out.array(2);
                out.text(self.next(position, version));
                out.bytes.extend_from_slice(keys);
            }
            None => out.bytes.extend_from_slice(reply),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_ends_only_under_the_routes_that_it_began_with() {
        let routes = Routes::Single(None);
        let cursor = ScanCursor::decode(77, &routes);
        assert_eq!((cursor.position, cursor.next(78, 0), cursor.next(0, 0)), (77, 78, 0));
        assert_ne!(cursor.next(0, 1), 0);
        let outdated = ScanCursor { version: VERSIONS - 1, set: 255, ..cursor }.next(78, 0);
        assert!(outdated < 1 << 53);
        assert_eq!(ScanCursor::decode(outdated, &routes), ScanCursor::decode(0, &routes));
    }
}
