//! A small hash that stays in its entry although it has a long value or fields that expire.
//!
//! Its first pair is not a user's. Its field is the [`MARKER`], and its value lists the expiry times.
//! Field names are interned as in any small hash, with the marker among them.
//!
//! ```text
//! hash   = MARKER | string of (expiry ..) | (string field | string value) ..
//! expiry = u8 rank of the field | u64 Unix time in milliseconds            in the order of ranks
//! ```

#![forbid(unsafe_code)]

use base::time::UnixMs;

use super::field_names::NamedValues;
use super::hash::Pairs;
use super::packed::{Length, MARKER, string};
use super::sequence::{Place, Sequence};

/// Maximum fields of an extended hash.
pub(super) const MAX_FIELDS: usize = 128;
const EXPIRY_BYTES: usize = 9;

type EncodedExpiry = [u8; EXPIRY_BYTES];

/// One field of an [`ExtendedHash`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Field<'a> {
    pub(super) name: &'a [u8],
    pub(super) value: &'a [u8],
    pub(super) expiry: Option<UnixMs>,
}

impl Field<'_> {
    pub(super) fn lives(&self, now: UnixMs) -> bool {
        self.expiry.is_none_or(|at| at > now)
    }
}

/// A view of a packed hash that begins with the [`MARKER`].
#[derive(Clone, Copy, Debug)]
pub(super) struct ExtendedHash<'a> {
    expiries: &'a [EncodedExpiry],
    /// The fields and values, unless the names are interned.
    pairs: &'a [u8],
    /// The fields and values, if the names are interned.
    named: NamedValues<'a>,
}

impl<'a> ExtendedHash<'a> {
    #[inline]
    pub(super) fn of_pairs(bytes: &'a [u8]) -> Option<Self> {
        let bytes = bytes.strip_prefix(&MARKER)?;
        let (expiries, end) = string(bytes, 0);

        Some(Self { expiries: expiries.as_chunks().0, pairs: &bytes[end..], named: <_>::default() })
    }

    #[inline]
    pub(super) fn of_named(hash: NamedValues<'a>) -> Option<Self> {
        let (expiries, named) = hash.split_marker()?;

        Some(Self { expiries: expiries.as_chunks().0, pairs: &[], named })
    }

    /// All fields in the order of their ranks, including expired ones.
    pub(super) fn fields(self) -> impl Iterator<Item = Field<'a>> {
        let mut rest = self.pairs;
        let pairs = std::iter::from_fn(move || {
            let (name, name_end) = (!rest.is_empty()).then(|| string(rest, 0))?;
            let (value, end) = string(rest, name_end);
            rest = &rest[end..];
            Some((name, value))
        });

        let mut expiries = self.expiries().peekable();
        pairs.chain(self.named.pairs()).enumerate().map(move |(rank, (name, value))| {
            let expiry = expiries.next_if(|(other, _)| *other == rank).map(|(_, at)| at);
            Field { name, value, expiry }
        })
    }

    pub(super) fn field(self, name: &[u8]) -> Option<Field<'a>> {
        self.fields().find(|field| field.name == name)
    }

    /// The first field that has expired, with its rank.
    pub(super) fn first_expired(self, now: UnixMs) -> Option<(usize, Field<'a>)> {
        self.fields().enumerate().find(|(_, field)| !field.lives(now))
    }

    /// The rank and the expiry time of each field that has one.
    pub(super) fn expiries(self) -> impl Iterator<Item = (usize, UnixMs)> {
        self.expiries
            .iter()
            .map(|[rank, time @ ..]| (usize::from(*rank), UnixMs(u64::from_le_bytes(*time))))
    }

    pub(super) fn next_expiry(self) -> Option<UnixMs> {
        self.expiries().map(|(_, at)| at).min()
    }
}

/// The expiry times of a packed hash, while they are changed.
struct ExpiryList {
    items: [EncodedExpiry; MAX_FIELDS],
    len: usize,
}

impl ExpiryList {
    fn collect(expiries: impl Iterator<Item = (usize, UnixMs)>) -> Self {
        let mut list = Self { items: [[0; EXPIRY_BYTES]; MAX_FIELDS], len: 0 };

        for (rank, at) in expiries {
            list.items[list.len][0] = rank as u8;
            list.items[list.len][1..].copy_from_slice(&at.0.to_le_bytes());
            list.len += 1;
        }
        list
    }

    fn store_in(&self, pairs: &mut Sequence<Pairs>) {
        let bytes = self.items[..self.len].as_flattened();
        pairs.replace(Place::default(), &[&MARKER, Length::before(bytes.len()).bytes(), bytes]);
    }
}

/// Views a packed hash that is being changed, if it is extended.
#[inline]
pub(super) fn view(pairs: &Sequence<Pairs>) -> Option<ExtendedHash<'_>> {
    ExtendedHash::of_pairs(pairs.by_ref().first())
}

/// Makes a packed hash extended, unless it is already.
pub(super) fn extend(pairs: &mut Sequence<Pairs>) {
    if view(pairs).is_none() {
        pairs.insert(Place::default(), &[&MARKER, Length::before(0).bytes()]);
    }
}

/// The expiry time of the field at `rank` of a packed hash.
#[inline]
pub(super) fn expiry(pairs: &Sequence<Pairs>, rank: usize) -> Option<UnixMs> {
    view(pairs)?.expiries().find(|(other, _)| *other == rank).map(|(_, at)| at)
}

/// Sets or clears the expiry time of the field at `rank`, if the hash is extended.
pub(super) fn set_expiry(pairs: &mut Sequence<Pairs>, rank: usize, at: Option<UnixMs>) {
    let Some(hash) = view(pairs) else { return };

    let before = hash.expiries().filter(|(other, _)| *other < rank);
    let after = hash.expiries().filter(|(other, _)| *other > rank);
    let list = ExpiryList::collect(before.chain(at.map(|at| (rank, at))).chain(after));

    list.store_in(pairs);
}

/// Updates the expiry times after the field at `rank` has been removed.
pub(super) fn forget_rank(pairs: &mut Sequence<Pairs>, rank: usize) {
    let Some(hash) = view(pairs).filter(|hash| !hash.expiries.is_empty()) else { return };

    let others = hash.expiries().filter(|(other, _)| *other != rank);
    let list =
        ExpiryList::collect(others.map(|(other, at)| (other - usize::from(other > rank), at)));

    list.store_in(pairs);
}

#[cfg(test)]
mod tests;
