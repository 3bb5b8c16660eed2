//! The stateless HPACK encoder.

const INDEXED: u8 = 0x80;
const WITHOUT_INDEXING: u8 = 0x00;
const NEVER_INDEXED: u8 = 0x10;

/// Tells the peer's decoder that the dynamic table has size 0. Must begin a block.
pub fn empty_table(out: &mut Vec<u8>) {
    out.push(0x20);
}

/// Appends a field whose name is in lower case.
#[inline]
pub fn field(out: &mut Vec<u8>, name: &[u8], value: &[u8]) {
    let (representation, index) = match (name, value) {
        (b":method", b"GET") => return out.push(INDEXED | 2),
        (b":method", b"POST") => return out.push(INDEXED | 3),
        (b":path", b"/") => return out.push(INDEXED | 4),
        (b":scheme", b"http") => return out.push(INDEXED | 6),
        (b":scheme", b"https") => return out.push(INDEXED | 7),
        (b":status", b"200") => return out.push(INDEXED | 8),
        // Later hops must not compress credentials either (RFC 7541 section 7.1.3).
        (b"authorization", _) => (NEVER_INDEXED, 23),
        (b"cookie", _) => (NEVER_INDEXED, 32),
        (b"set-cookie", _) => (NEVER_INDEXED, 55),
        _ => (WITHOUT_INDEXING, name_index(name)),
    };
    integer(out, representation, 4, index);
    if index == 0 {
        string(out, name);
    }
    string(out, value);
}

/// The index of a common name in the static table, or 0.
#[inline]
fn name_index(name: &[u8]) -> usize {
    match name {
        b":authority" => 1,
        b":method" => 2,
        b":path" => 4,
        b":status" => 8,
        b"accept-encoding" => 16,
        b"accept-language" => 17,
        b"accept-ranges" => 18,
        b"accept" => 19,
        b"cache-control" => 24,
        b"content-encoding" => 26,
        b"content-length" => 28,
        b"content-type" => 31,
        b"date" => 33,
        b"etag" => 34,
        b"last-modified" => 44,
        b"location" => 46,
        b"referer" => 51,
        b"server" => 54,
        b"user-agent" => 58,
        b"vary" => 59,
        b"via" => 60,
        _ => 0,
    }
}

#[inline]
pub(crate) fn string(out: &mut Vec<u8>, bytes: &[u8]) {
    integer(out, 0, 7, bytes.len());
    out.extend_from_slice(bytes);
}

#[inline]
pub(crate) fn integer(out: &mut Vec<u8>, flags: u8, prefix_bits: u32, value: usize) {
    let mask = (1 << prefix_bits) - 1;
    out.push(flags | value.min(mask) as u8);
    let Some(mut rest) = value.checked_sub(mask) else { return };
    while rest >= 0x80 {
        out.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    out.push(rest as u8);
}
