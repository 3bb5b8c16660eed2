//! The latency histogram, with a lossless serialized form for agents.

use std::ops::Deref;

use base64::prelude::{BASE64_STANDARD, Engine};
use hdrhistogram::Histogram;
use hdrhistogram::serialization::{self, Serializer as _, V2Serializer};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use shards::time::Nanos;

/// Highest latency that the histograms track: one hour.
const MAX_LATENCY_NS: u64 = 3_600_000_000_000;

/// Creates a histogram for nanosecond values with three significant digits.
pub(crate) fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, MAX_LATENCY_NS, 3).expect("the bounds are in order")
}

/// A histogram of durations in nanoseconds, created by [`histogram`].
#[derive(Clone, Debug)]
pub(crate) struct Latencies(Histogram<u64>);

impl Default for Latencies {
    fn default() -> Self {
        Self(histogram())
    }
}

impl Latencies {
    /// Records a duration, clamped to the range of the histogram.
    pub(crate) fn record(&mut self, duration: Nanos) {
        self.0.saturating_record(duration.0.max(1));
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        self.0.add(&other.0).expect("all have the same bounds");
    }

    pub(super) fn reset(&mut self) {
        self.0.reset();
    }

    pub(super) fn into_histogram(self) -> Histogram<u64> {
        self.0
    }
}

impl Deref for Latencies {
    type Target = Histogram<u64>;

    fn deref(&self) -> &Histogram<u64> {
        &self.0
    }
}

impl Serialize for Latencies {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut bytes = Vec::new();
        V2Serializer::new().serialize(&self.0, &mut bytes).map_err(ser::Error::custom)?;
        serializer.serialize_str(&BASE64_STANDARD.encode(bytes))
    }
}

impl<'de> Deserialize<'de> for Latencies {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let bytes = BASE64_STANDARD.decode(text).map_err(de::Error::custom)?;
        let decoded = serialization::Deserializer::new().deserialize(&mut &bytes[..]);
        let decoded: Histogram<u64> = decoded.map_err(de::Error::custom)?;
        if (decoded.low(), decoded.high(), decoded.sigfig()) != (1, MAX_LATENCY_NS, 3) {
            return Err(de::Error::custom("a histogram has unexpected bounds"));
        }
        Ok(Self(decoded))
    }
}

/// The serde definition of [`Nanos`], for `#[serde(with = "NanosDef")]`.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Nanos")]
pub(crate) struct NanosDef(pub(crate) u64);
