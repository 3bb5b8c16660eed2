//! Decoding of HPACK's Huffman code (RFC 7541 section 5.2 and appendix B).

use super::HpackError;

/// Bits in the code of each byte and of EOS. The code is canonical, so the lengths define it.
#[rustfmt::skip]
const CODE_LENGTHS: [u8; 257] = [
    13, 23, 28, 28, 28, 28, 28, 28, 28, 24, 30, 28, 28, 30, 28, 28,
    28, 28, 28, 28, 28, 28, 30, 28, 28, 28, 28, 28, 28, 28, 28, 28,
     6, 10, 10, 12, 13,  6,  8, 11, 10, 10,  8, 11,  8,  6,  6,  6,
     5,  5,  5,  6,  6,  6,  6,  6,  6,  6,  7,  8, 15,  6, 12, 10,
    13,  6,  7,  7,  7,  7,  7,  7,  7,  7,  7,  7,  7,  7,  7,  7,
     7,  7,  7,  7,  7,  7,  7,  7,  8,  7,  8, 13, 19, 13, 14,  6,
    15,  5,  6,  5,  6,  5,  6,  6,  6,  5,  7,  7,  6,  6,  6,  5,
     6,  7,  6,  5,  5,  6,  7,  7,  7,  7,  7, 15, 11, 14, 13, 28,
    20, 22, 20, 20, 22, 22, 22, 23, 22, 23, 23, 23, 23, 23, 24, 23,
    24, 24, 22, 23, 24, 23, 23, 23, 23, 21, 22, 23, 22, 23, 23, 24,
    22, 21, 20, 22, 22, 23, 23, 21, 23, 22, 22, 24, 21, 22, 23, 23,
    21, 21, 22, 21, 23, 22, 23, 23, 20, 22, 22, 22, 23, 22, 22, 23,
    26, 26, 20, 19, 22, 23, 22, 25, 26, 26, 26, 27, 27, 26, 24, 25,
    19, 21, 26, 27, 27, 26, 27, 24, 21, 21, 26, 26, 28, 27, 27, 27,
    20, 24, 20, 21, 22, 21, 21, 23, 22, 22, 25, 25, 24, 24, 26, 23,
    26, 27, 26, 26, 27, 27, 27, 27, 27, 28, 27, 27, 27, 27, 27, 26,
    30,
];
const MAX_CODE_BITS: usize = 30;
/// Maximum length in bits of the Huffman codes that are decoded with a single table lookup. They
/// cover almost all printable ASCII.
const SHORT_CODE_BITS: usize = 10;

struct Tables {
    /// Symbol and code length, by the next bits of the input. The length is 0 for longer codes.
    short: [(u8, u8); 1 << SHORT_CODE_BITS],
    /// All symbols in the order of their codes.
    symbols: [u16; 257],
    by_length: [CodeRange; MAX_CODE_BITS + 1],
}

/// The consecutive codes of one length.
#[derive(Clone, Copy)]
struct CodeRange {
    first_code: u32,
    count: u32,
    /// Index of the first code's symbol in [`Tables::symbols`].
    first_symbol: u32,
}

static TABLES: Tables = {
    let mut tables = Tables {
        short: [(0, 0); 1 << SHORT_CODE_BITS],
        symbols: [0; 257],
        by_length: [CodeRange { first_code: 0, count: 0, first_symbol: 0 }; MAX_CODE_BITS + 1],
    };
    let (mut code, mut assigned, mut bits) = (0, 0, 1);
    while bits <= MAX_CODE_BITS {
        tables.by_length[bits] = CodeRange { first_code: code, count: 0, first_symbol: assigned };
        let mut symbol = 0;
        while symbol < CODE_LENGTHS.len() {
            if CODE_LENGTHS[symbol] as usize == bits {
                tables.symbols[assigned as usize] = symbol as u16;
                tables.by_length[bits].count += 1;
                let mut suffix = 0;
                while bits <= SHORT_CODE_BITS && suffix < 1 << (SHORT_CODE_BITS - bits) {
                    let index = (code as usize) << (SHORT_CODE_BITS - bits) | suffix;
                    tables.short[index] = (symbol as u8, bits as u8);
                    suffix += 1;
                }
                (code, assigned) = (code + 1, assigned + 1);
            }
            symbol += 1;
        }
        (code, bits) = (code << 1, bits + 1);
    }
    tables
};

/// Appends the decoded `input` to `out`.
pub(super) fn decode(mut input: &[u8], out: &mut Vec<u8>) -> Result<(), HpackError> {
    out.reserve(input.len() * 8 / 5);
    // The next bit is the highest one of `window`.
    let (mut window, mut available) = (0u64, 0);
    loop {
        if available < MAX_CODE_BITS {
            if let Some((word, rest)) = input.split_first_chunk() {
                window |= u64::from(u32::from_be_bytes(*word)) << (32 - available);
                (input, available) = (rest, available + 32);
            } else {
                for byte in std::mem::take(&mut input) {
                    window |= u64::from(*byte) << (56 - available);
                    available += 8;
                }
            }
        }
        let (symbol, bits) = match TABLES.short[(window >> (64 - SHORT_CODE_BITS)) as usize] {
            (_, 0) => long_code(window),
            (symbol, bits) => (symbol.into(), bits.into()),
        };
        if bits > available {
            // Only padding may be left: fewer than eight bits, all of them set.
            let is_padding = available < 8 && window.leading_ones() as usize == available;
            return if is_padding { Ok(()) } else { Err(HpackError::Huffman) };
        }
        out.push(u8::try_from(symbol).map_err(|_| HpackError::Huffman)?);
        (window, available) = (window << bits, available - bits);
    }
}

/// The symbol at the start of `window`, and the length of its code.
fn long_code(window: u64) -> (u16, usize) {
    for (bits, range) in TABLES.by_length.iter().enumerate().skip(SHORT_CODE_BITS + 1) {
        let offset = ((window >> (64 - bits)) as u32).wrapping_sub(range.first_code);
        if offset < range.count {
            return (TABLES.symbols[(range.first_symbol + offset) as usize], bits);
        }
    }
    unreachable!("the code is complete, so every 30 bits begin with a symbol")
}
