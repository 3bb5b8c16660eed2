//! Finds keys whose position depends on a command's options.
//!
//! Each search must skip options exactly as the command's own parser does. Otherwise the command
//! could use a key of another shard.

#![forbid(unsafe_code)]

use std::ops::Range;

use super::Args;
use super::types::options::is;

/// How to find the keys that follow a keyword.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeySearch {
    /// The keys are the first half of the arguments after STREAMS.
    Streams,
    /// The key is the argument after the last STORE or STOREDIST option. Holds the index of the
    /// first option argument.
    Store(u8),
}

impl KeySearch {
    /// Indexes of the keys; empty if the options are invalid.
    pub(super) fn find(self, args: &Args<'_>) -> Range<usize> {
        match self {
            Self::Streams => streams(args),
            Self::Store(first_option) => destination(args, first_option.into()),
        }
    }
}

fn streams(args: &Args<'_>) -> Range<usize> {
    let mut n = 1;
    while let Some(word) = args.get(n) {
        n += 1;
        if is(word, "streams") {
            let rest = args.len() - n;
            return if rest.is_multiple_of(2) { n..n + rest / 2 } else { 0..0 };
        } else if is(word, "group") {
            n += 2;
        } else if !is(word, "noack") {
            n += 1;
        }
    }
    0..0
}

fn destination(args: &Args<'_>, mut n: usize) -> Range<usize> {
    let mut found = 0..0;
    while n + 1 < args.len() {
        let word = args.at(n);
        n += 1;
        if is(word, "store") || is(word, "storedist") {
            found = n..n + 1;
            n += 1;
        } else if is(word, "by") || is(word, "get") {
            n += 1; // the values of other options are numbers, which cannot be mistaken for keywords
        }
    }
    found
}
