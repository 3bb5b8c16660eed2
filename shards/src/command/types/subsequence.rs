//! LCS: the longest common subsequence of two strings.
//!
//! 64 bytes are compared at once (Hyyrö, "Bit-parallel LCS-length computation revisited", 2004).
//! Which of several subsequences of the same length is returned follows Valkey's code.

#![forbid(unsafe_code)]

use std::ops::RangeInclusive;

use store::Value;
use store::pace;

use crate::command::working_memory::ask;
use crate::command::{CommandError, Context};

type Done = Result<(), CommandError>;

/// Maximum product of the lengths of the two LCS inputs. At this size the table takes 16 MiB, and
/// computing it takes 30 ms on a busy machine.
const MAX_PAIRS: usize = 1 << 27;
/// Maximum length of an LCS input. A very long value paired with a short one stays within the limit
/// on the product of the lengths, but would still need gigabytes.
const MAX_BYTES: usize = 256 << 10;
const TOO_LONG: CommandError = CommandError::Text("ERR String too long for LCS");

/// The LCS length table, stored as one bit per cell.
struct Lengths {
    words: usize,
    /// The rows of the LCS table for the strings `a` and `b`, as bit vectors. Bit `i` of row `j` is
    /// 0 if byte `i` of `a` lengthens the LCS with the first `j` bytes of `b`.
    rows: Vec<u64>,
}

impl Lengths {
    /// Computes the table of longest common subsequence lengths for `a` and `b`. Unless `all` is
    /// set, only the last row is kept.
    fn of(a: &[u8], b: &[u8], all: bool) -> Self {
        let words = a.len().div_ceil(64).max(1);
        let mut equal = vec![0u64; 256 * words];
        for (n, byte) in pace::each(a).enumerate() {
            equal[usize::from(*byte) * words + n / 64] |= 1 << (n % 64);
        }
        let mut rows = Vec::new();
        pace::resize(&mut rows, if all { (b.len() + 1) * words } else { words }, u64::MAX);
        for (n, byte) in b.iter().enumerate() {
            pace::item();
            pace::bytes(size_of::<u64>() * words);

            let equal = &equal[usize::from(*byte) * words..][..words];
            let from = if all { n * words } else { 0 };
            let to = if all { from + words } else { 0 };
            let mut carry = false;
            for word in 0..words {
                let old = rows[from + word];
                let both = old & equal[word];
                let (sum, first) = old.overflowing_add(both);
                let (sum, second) = sum.overflowing_add(carry.into());
                carry = first || second;
                rows[to + word] = sum | old & !equal[word];
            }
        }
        Self { words, rows }
    }

    /// The LCS length of the first `i` bytes of `a` and the first `j` bytes of `b`. With only the
    /// last row kept, `j` must be 0.
    fn get(&self, i: usize, j: usize) -> usize {
        let row = &self.rows[j * self.words..][..self.words];
        let whole: u32 = row[..i / 64].iter().map(|word| word.count_zeros()).sum();
        let rest = if i.is_multiple_of(64) {
            0
        } else {
            (!row[i / 64] & ((1 << (i % 64)) - 1)).count_ones()
        };
        (whole + rest) as usize
    }

    /// Whether byte `i` of `a` lengthens the LCS with the first `j` bytes of `b`.
    fn grows(&self, i: usize, j: usize) -> bool {
        self.rows[j * self.words + i / 64] >> (i % 64) & 1 == 0
    }
}

/// A contiguous part of the longest common subsequence, with its position in both strings.
struct Match {
    a: RangeInclusive<usize>,
    b: RangeInclusive<usize>,
}

impl Match {
    fn len(&self) -> usize {
        self.a.end() - self.a.start() + 1
    }
}

/// Computes the longest common subsequence of `a` and `b`, and its contiguous matching ranges from
/// last to first.
fn trace(a: &[u8], b: &[u8]) -> (Vec<u8>, Vec<Match>) {
    let lengths = Lengths::of(b, a, true);
    let (mut i, mut j) = (a.len(), b.len());
    let (mut common, mut matches) = (Vec::new(), Vec::<Match>::new());
    let mut continues = false;
    while i > 0 && j > 0 {
        pace::item();
        if a[i - 1] != b[j - 1] {
            continues = false;
            // Break ties as Valkey does.
            if lengths.grows(j - 1, i) {
                i -= 1
            } else {
                j -= 1
            }
            continue;
        }
        (i, j) = (i - 1, j - 1);
        common.push(a[i]);
        match matches.last_mut().filter(|_| continues) {
            Some(last) => (last.a, last.b) = (i..=*last.a.end(), j..=*last.b.end()),
            None => matches.push(Match { a: i..=i, b: j..=j }),
        }
        continues = true;
    }
    pace::free(lengths.rows);

    common.reverse();
    (common, matches)
}

#[derive(Default)]
struct Options {
    length: bool,
    matches: bool,
    with_length: bool,
    least: usize,
}

fn options(c: &Context<'_>) -> Result<Options, CommandError> {
    let (mut set, mut n) = (Options::default(), 3);
    while let Some(word) = c.args.get(n) {
        match (word.to_ascii_lowercase().as_slice(), c.args.get(n + 1)) {
            (b"len", _) => set.length = true,
            (b"idx", _) => set.matches = true,
            (b"withmatchlen", _) => set.with_length = true,
            (b"minmatchlen", Some(_)) => {
                n += 1;
                set.least = usize::try_from(c.integer(n)?).unwrap_or(0);
            }
            _ => return Err(CommandError::Syntax),
        }
        n += 1;
    }
    if set.length && set.matches {
        return Err(CommandError::Text(
            "ERR If you want both the length and indexes, please just use IDX.",
        ));
    }
    Ok(set)
}

pub(crate) fn lcs(c: &mut Context<'_>) -> Done {
    (1..=2).for_each(|n| c.notify_if_missing(c.key(n)));
    let (db, now, touch) = (c.session.db, c.now, c.touch());
    let mut read = |n: usize| {
        let found = c.shard.store.get(db, c.args.key(n, &c.shard.hasher), now, touch);
        let found = found
            .map_err(|_| CommandError::Text("ERR The specified keys must contain string values"))?;
        let bytes = found.map_or(&b""[..], Value::bytes);
        if bytes.len() > MAX_BYTES { Err(TOO_LONG) } else { Ok(bytes.to_vec()) }
    };
    let (a, b) = (read(1)?, read(2)?);
    let options = options(c)?;
    if a.len() * b.len() > MAX_PAIRS {
        return Err(TOO_LONG);
    }
    if options.length {
        c.reply.count(Lengths::of(&a, &b, false).get(a.len(), 0));
        return Ok(());
    }

    ask(a.len() * b.len() / 8)?;
    let (common, mut matches) = trace(&a, &b);
    if !options.matches {
        c.reply.bulk(&common);
        return Ok(());
    }
    matches.retain(|one| one.len() >= options.least);
    c.reply.map(2);
    c.reply.bulk(b"matches");
    c.reply.array(matches.len());
    for one in matches {
        c.reply.array(2 + usize::from(options.with_length));
        for part in [&one.a, &one.b] {
            c.reply.array(2);
            c.reply.count(*part.start());
            c.reply.count(*part.end());
        }
        if options.with_length {
            c.reply.count(one.len());
        }
    }
    c.reply.bulk(b"len");
    c.reply.count(common.len());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Computes the LCS length table by textbook dynamic programming, as a reference for tests.
    fn table(a: &[u8], b: &[u8]) -> Vec<Vec<usize>> {
        let mut table = vec![vec![0; b.len() + 1]; a.len() + 1];
        for i in 1..=a.len() {
            for j in 1..=b.len() {
                table[i][j] = if a[i - 1] == b[j - 1] {
                    table[i - 1][j - 1] + 1
                } else {
                    table[i - 1][j].max(table[i][j - 1])
                };
            }
        }
        table
    }

    /// Recovers the longest common subsequence by backtracking through the length table, as Valkey
    /// does.
    fn traced(table: &[Vec<usize>], a: &[u8], b: &[u8]) -> Vec<u8> {
        let (mut i, mut j, mut common) = (a.len(), b.len(), Vec::new());
        while i > 0 && j > 0 {
            if a[i - 1] == b[j - 1] {
                (i, j) = (i - 1, j - 1);
                common.insert(0, a[i]);
            } else if table[i - 1][j] > table[i][j - 1] {
                i -= 1;
            } else {
                j -= 1;
            }
        }
        common
    }

    proptest! {
        #[test]
        fn lengths_are_those_of_the_table(
            a in prop::collection::vec(0u8..4, 0..200), b in prop::collection::vec(0u8..4, 0..80),
        ) {
            let (expected, all) = (table(&a, &b), Lengths::of(&a, &b, true));
            for (i, row) in expected.iter().enumerate() {
                for (j, length) in row.iter().enumerate() {
                    prop_assert_eq!(all.get(i, j), *length);
                }
            }
            let length = expected[a.len()][b.len()];
            prop_assert_eq!(Lengths::of(&a, &b, false).get(a.len(), 0), length);
            let (common, matches) = trace(&a, &b);
            prop_assert_eq!(&common, &traced(&expected, &a, &b));
            prop_assert_eq!(common.len(), length);
            prop_assert_eq!(matches.iter().map(Match::len).sum::<usize>(), length);
        }
    }
}
