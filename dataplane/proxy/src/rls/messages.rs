//! The messages of `envoy.service.ratelimit.v3`, with the fields that Corelane uses.

use base::time::Nanos;
use prost::Message;

/// The compression flag and the length that precede each gRPC message.
pub(super) const PREFIX_BYTES: usize = 5;

#[derive(Message)]
pub(super) struct RateLimitRequest {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) domain: Vec<u8>,
    #[prost(message, repeated, tag = "2")]
    pub(super) descriptors: Vec<Descriptor>,
    /// The number of hits; 0 means 1.
    #[prost(uint32, tag = "3")]
    pub(super) hits_addend: u32,
}

#[derive(Message)]
pub(super) struct Descriptor {
    #[prost(message, repeated, tag = "1")]
    pub(super) entries: Vec<Entry>,
    /// The number of hits for this descriptor. If set, it overrides the `hits_addend` of the whole
    /// `RateLimitRequest`.
    #[prost(message, optional, tag = "3")]
    pub(super) hits_addend: Option<u64>,
    /// Whether the hits are a refund.
    #[prost(bool, tag = "4")]
    pub(super) is_negative_hits: bool,
}

#[derive(Message)]
pub(super) struct Entry {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) key: Vec<u8>,
    /// The entry's value. The protobuf declares a string, but it can be any header value.
    #[prost(bytes = "vec", tag = "2")]
    pub(super) value: Vec<u8>,
}

/// Reads a `RateLimitRequest` without allocating, since `()` has no size.
#[derive(Message)]
struct DescriptorList {
    #[prost(message, repeated, tag = "2")]
    descriptors: Vec<()>,
}

/// Reads a `RateLimitRequest` without allocating. Protobuf merges the repetitions of a single field.
#[derive(Message)]
struct MergedDescriptors {
    #[prost(message, required, tag = "2")]
    merged: EntryList,
}

#[derive(Message)]
struct EntryList {
    #[prost(message, repeated, tag = "1")]
    entries: Vec<()>,
}

/// The number of parts of a `RateLimitRequest`.
pub(super) struct Counts {
    pub(super) descriptors: usize,
    pub(super) entries: usize,
}

/// Counts the parts of the `RateLimitRequest` in a body without decoding them.
pub(super) fn count(body: &[u8]) -> Option<Counts> {
    Some(Counts {
        descriptors: from_body::<DescriptorList>(body)?.descriptors.len(),
        entries: from_body::<MergedDescriptors>(body)?.merged.entries.len(),
    })
}

/// `RateLimitResponse.Code` for a request within its limit.
pub(super) const OK: i32 = 1;
pub(super) const OVER_LIMIT: i32 = 2;

#[derive(Message)]
pub(super) struct RateLimitResponse {
    #[prost(int32, tag = "1")]
    pub(super) overall_code: i32,
    #[prost(message, repeated, tag = "2")]
    pub(super) statuses: Vec<DescriptorStatus>,
    #[prost(message, repeated, tag = "3")]
    pub(super) response_headers_to_add: Vec<Header>,
}

#[derive(Message)]
pub(super) struct DescriptorStatus {
    #[prost(int32, tag = "1")]
    pub(super) code: i32,
    #[prost(message, optional, tag = "2")]
    pub(super) current_limit: Option<RateLimit>,
    #[prost(uint32, tag = "3")]
    pub(super) limit_remaining: u32,
    #[prost(message, optional, tag = "4")]
    pub(super) duration_until_reset: Option<Duration>,
}

#[derive(Message)]
pub(super) struct RateLimit {
    #[prost(uint32, tag = "1")]
    requests_per_unit: u32,
    #[prost(int32, tag = "2")]
    unit: i32,
    #[prost(string, tag = "3")]
    name: String,
}

#[derive(Message)]
pub(super) struct Duration {
    #[prost(uint64, tag = "1")]
    pub(super) seconds: u64,
}

#[derive(Message)]
pub(super) struct Header {
    #[prost(string, tag = "1")]
    pub(super) key: String,
    #[prost(string, tag = "2")]
    pub(super) value: String,
}

/// The request of `grpc.health.v1.Health/Check`.
#[derive(Message)]
pub(super) struct HealthCheckRequest {
    /// The service to check; empty for the whole server.
    #[prost(string, tag = "1")]
    pub(super) service: String,
}

/// The response of `grpc.health.v1.Health/Check`.
#[derive(Message)]
pub(super) struct HealthCheckResponse {
    /// Whether the status is SERVING, an enum value that is encoded like `true`.
    #[prost(bool, tag = "1")]
    pub(super) is_serving: bool,
}

/// Decodes the body of a call, which must be one uncompressed message.
pub(super) fn from_body<M: Message + Default>(body: &[u8]) -> Option<M> {
    let (&[is_compressed, ref len @ ..], message) = body.split_first_chunk::<PREFIX_BYTES>()?;
    let is_whole = is_compressed == 0 && u32::from_be_bytes(*len) as usize == message.len();
    M::decode(is_whole.then_some(message)?).ok()
}

impl RateLimit {
    /// Builds Envoy's `RateLimit` message for `rate` requests per `period`, scaled to the shortest
    /// Envoy time unit that is at least as long as `period`.
    pub(super) fn new(name: &str, rate: u64, period: Nanos) -> Self {
        const DAY: u64 = 86_400 * Nanos::SECOND.0;
        let (month, year) = ((5, period.0.clamp(28 * DAY, 31 * DAY)), (6, 365 * DAY));
        let units =
            [(1, Nanos::SECOND.0), (2, DAY / 1_440), (3, DAY / 24), (4, DAY), (7, 7 * DAY), month];
        let (unit, nanos) = units.into_iter().find(|(_, it)| *it >= period.0).unwrap_or(year);
        let requests = u128::from(rate) * u128::from(nanos);
        let requests = (requests / u128::from(period.0.max(1))).max(rate.min(1).into());
        Self { requests_per_unit: requests.try_into().unwrap_or(u32::MAX), unit, name: name.into() }
    }
}

/// The body of a response with this message.
pub(super) fn to_body(message: &impl Message) -> Vec<u8> {
    let message = message.encode_to_vec();
    [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn periods_become_units() {
        for (millis, expected) in [
            (100, (100, 1)),
            (1_000, (10, 1)),
            (10_000, (60, 2)),
            (86_400_000, (10, 4)),
            (604_800_000, (10, 7)),
            (2_592_000_000, (10, 5)),
            (31_536_000_000, (10, 6)),
        ] {
            let limit = RateLimit::new("a", 10, Nanos(millis * Nanos::MILLISECOND.0));
            assert_eq!((limit.requests_per_unit, limit.unit), expected, "{millis} ms");
        }
    }

    #[test]
    fn a_body_is_one_uncompressed_message() {
        let request = from_body::<RateLimitRequest>(b"\0\0\0\0\x02\x18\x07").unwrap();
        assert_eq!(request.hits_addend, 7);
        for body in
            [&b""[..], b"\x01\0\0\0\x02\x18\x07", b"\0\0\0\0\x03\x18\x07", b"\0\0\0\0\x01\x18"]
        {
            assert!(from_body::<RateLimitRequest>(body).is_none(), "{body:?}");
        }
    }
}
