//! The parse result does not depend on how the input is fragmented.

use proptest::prelude::*;

use crate::cases;
use crate::read::{read, read_whole};

/// Mutates a message at one position by inserting, deleting or replacing bytes.
fn change(bytes: &mut Vec<u8>, at: usize, with: u8) {
    const PIECES: &[&[u8]] = &[
        b"\r\n",
        b"\n",
        b"\r",
        b" ",
        b"\t",
        b":",
        b"\0",
        b";",
        b",",
        b"\xff",
        b"0",
        b"5",
        b"%2e",
        b"/../",
        b"_",
        b"\r\n\r\n",
        b"Content-Length: 3\r\n",
        b"Transfer-Encoding: chunked\r\n",
        b"Host: b\r\n",
        b"Connection: host, x\r\n",
        b"\"",
        b"#",
    ];
    let at = at % (bytes.len() + 1);
    let piece = PIECES[usize::from(with) % PIECES.len()];
    match with / 86 {
        0 => _ = bytes.splice(at..at, piece.iter().copied()),
        1 if at < bytes.len() => _ = bytes.remove(at),
        _ if at < bytes.len() => bytes[at] = with,
        _ => {}
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(3000))]

    #[test]
    #[ignore = "ci: slow"]
    fn parsing_is_independent_of_chunking(
        which in any::<prop::sample::Index>(),
        changes in prop::collection::vec((any::<usize>(), any::<u8>()), 0..4),
        cuts in prop::collection::vec(any::<prop::sample::Index>(), 0..12),
    ) {
        let (kind, case) = which.get(cases::all());
        let mut bytes = case.bytes.clone();
        for (at, with) in changes {
            change(&mut bytes, at, with);
        }
        let mut ends: Vec<usize> = cuts.iter().map(|cut| cut.index(bytes.len() + 1)).collect();
        ends.sort_unstable();
        ends.push(bytes.len());
        prop_assert_eq!(read(*kind, &bytes, &ends), read_whole(*kind, &bytes));
    }

    #[test]
    #[ignore = "ci: slow"]
    fn byte_by_byte_is_the_same(
        which in any::<prop::sample::Index>(),
        changes in prop::collection::vec((any::<usize>(), any::<u8>()), 0..4),
    ) {
        let (kind, case) = which.get(cases::all());
        let mut bytes = case.bytes.clone();
        for (at, with) in changes {
            change(&mut bytes, at, with);
        }
        let ends: Vec<usize> = (0..=bytes.len()).collect();
        prop_assert_eq!(read(*kind, &bytes, &ends), read_whole(*kind, &bytes));
    }
}
