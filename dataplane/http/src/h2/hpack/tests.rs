//! HPACK tests: the examples of RFC 7541, invalid blocks, and round trips.

use proptest::prelude::*;

use super::static_table::STATIC_TABLE;
use super::{Decoder, HpackError, encode};

type FieldList = Vec<(Vec<u8>, Vec<u8>)>;

fn decode(decoder: &mut Decoder, block: &[u8]) -> Result<FieldList, HpackError> {
    let mut fields = Vec::new();
    let push = |name: &[u8], value: &[u8]| fields.push((name.to_vec(), value.to_vec()));
    decoder.decode(block, 1 << 16, &mut Vec::new(), push).map(|()| fields)
}

#[test]
fn requests_with_huffman_coding_from_appendix_c() {
    let mut decoder = Decoder::default();
    for (block, expected) in [
        (
            &b"\x82\x86\x84\x41\x8c\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff"[..],
            ":method=GET :scheme=http :path=/ :authority=www.example.com",
        ),
        (
            b"\x82\x86\x84\xbe\x58\x86\xa8\xeb\x10\x64\x9c\xbf",
            ":method=GET :scheme=http :path=/ :authority=www.example.com cache-control=no-cache",
        ),
    ] {
        let fields = decode(&mut decoder, block).unwrap().into_iter();
        let fields =
            fields.map(|(name, value)| format!("{}={}", name.escape_ascii(), value.escape_ascii()));
        assert_eq!(fields.collect::<Vec<_>>().join(" "), expected);
    }
}

#[test]
fn invalid_blocks() {
    let bomb = [&b"\x40\x01a\x7f\x81\x1e"[..], &[b'x'; 3_968], &[0xbe; 20]].concat();
    for (block, expected) in [
        (&b"\x80"[..], HpackError::Index),
        (b"\xbe", HpackError::Index),
        (b"\x01\x05abc", HpackError::Truncated),
        (b"\xff\xff\xff\xff\xff\xff\x01", HpackError::Integer),
        (b"\x01\x81\x00", HpackError::Huffman),
        (b"\x01\x82\x1f\xff", HpackError::Huffman),
        (b"\x01\x84\xff\xff\xff\xff", HpackError::Huffman),
        (b"\x3f\xe2\x1f", HpackError::TableSize),
        (b"\x82\x20", HpackError::TableSize),
        (&bomb, HpackError::ListTooLarge),
    ] {
        assert_eq!(decode(&mut Decoder::default(), block), Err(expected), "{block:x?}");
    }
}

proptest! {
    #[test]
    fn encoded_fields_decode_to_themselves(index in 0..61usize, value in prop::collection::vec(any::<u8>(), 0..400)) {
        let (name, own_value) = STATIC_TABLE[index];
        let fields = [own_value.as_bytes(), &value].map(|value| (name.as_bytes().to_vec(), value.to_vec()));
        let mut block = Vec::new();
        fields.iter().for_each(|(name, value)| encode::field(&mut block, name, value));
        prop_assert_eq!(decode(&mut Decoder::default(), &block), Ok(fields.to_vec()));
    }
}
