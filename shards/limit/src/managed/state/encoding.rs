//! Encodes the state of a bucket for the file and for other nodes; see
//! docs/internals/storage-format.md.
//!
//! A state can carry an extension, which earlier releases skip: they ignore numbers after a token
//! bucket or a window, and drop the expired entries at the front of a log.

use std::collections::VecDeque;

use super::{PeerUsage, State};
use crate::managed::protocol::{FieldReader, put};

/// The bit that turns a number of an extension into a time in the past.
const PAST: u64 = 1 << 63;

impl State {
    /// Appends the state and an `extension` of numbers below 2^63.
    pub(in crate::managed) fn encode(
        &self,
        now: i64,
        extension: impl Iterator<Item = u64>,
        out: &mut Vec<u8>,
    ) {
        let relative = |time: i64| time.saturating_sub(now) as u64;
        match self {
            Self::Bucket { debt, period, updated, burst, .. } => {
                put(out, &[0, *debt as u64, (debt >> 64) as u64, *period, relative(*updated)]);
                put(out, &[(*burst).into()]);
                extension.for_each(|number| put(out, &[number]));
            }
            Self::Window { ends, current, previous } => {
                put(out, &[1, relative(*ends), *current, *previous]);
                extension.for_each(|number| put(out, &[number]));
            }
            Self::Log { entries, .. } => {
                put(out, &[2]);
                extension.for_each(|number| put(out, &[number | PAST, 0]));
                for &(expires, cost) in entries.iter().filter(|entry| entry.1 > 0) {
                    put(out, &[relative(expires), cost.into()]);
                }
            }
        }
    }

    /// Decodes a state and its extension. `encoded_at` is the time of the encoding by this node's
    /// clock.
    pub(in crate::managed) fn decode(
        reader: &mut FieldReader<'_>,
        encoded_at: i64,
    ) -> Option<(Self, Vec<u64>)> {
        let absolute = |time: u64| encoded_at.saturating_add(time as i64);
        let mut extension = Vec::new();
        let state = match reader.number()? {
            0 => Self::Bucket {
                debt: u128::from(reader.number()?) | u128::from(reader.number()?) << 64,
                period: reader.number()?.max(1),
                updated: absolute(reader.number()?),
                burst: reader.tokens().unwrap_or(0),
                peer: PeerUsage::default(),
            },
            1 => Self::Window {
                ends: absolute(reader.number()?),
                current: reader.number()?,
                previous: reader.number()?,
            },
            2 => {
                let mut entries = VecDeque::new();
                while let Some(expires) = reader.number() {
                    match reader.tokens()? {
                        0 => extension.push(expires & !PAST),
                        cost => entries.push_back((absolute(expires), cost)),
                    }
                }
                let total = entries.iter().map(|entry| u64::from(entry.1)).sum();
                Self::Log { entries, total }
            }
            _ => return None,
        };
        extension.extend(std::iter::from_fn(|| reader.number()));
        Some((state, extension))
    }
}
