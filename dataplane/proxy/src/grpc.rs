//! gRPC support: recognizing calls, parsing deadlines and mapping status codes.

use base::time::Nanos;
use http_codec::write::decimal;
use http_codec::{Fields, KnownHeader};

use super::error::ProxyError;
use super::exchange::FOREVER;

/// The number of defined status codes.
pub const GRPC_CODES: usize = 17;

/// A value of `grpc-status`, below [`GRPC_CODES`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct GrpcStatus(u8);

impl GrpcStatus {
    pub(super) const OK: Self = Self(0);
    pub(super) const CANCELLED: Self = Self(1);
    const UNKNOWN: Self = Self(2);
    const DEADLINE_EXCEEDED: Self = Self(4);
    pub(super) const NOT_FOUND: Self = Self(5);
    pub(super) const PERMISSION_DENIED: Self = Self(7);
    pub(super) const RESOURCE_EXHAUSTED: Self = Self(8);
    const UNIMPLEMENTED: Self = Self(12);
    const INTERNAL: Self = Self(13);
    pub(super) const UNAVAILABLE: Self = Self(14);
    const DATA_LOSS: Self = Self(15);
    const UNAUTHENTICATED: Self = Self(16);

    pub(super) fn code(self) -> u8 {
        self.0
    }

    /// Parses a `grpc-status` value. Like gRPC clients, it maps undefined codes to UNKNOWN.
    pub(super) fn parse(value: &[u8]) -> Self {
        let code = std::str::from_utf8(value.trim_ascii()).ok().and_then(|text| text.parse().ok());
        code.filter(|code| usize::from(*code) < GRPC_CODES).map_or(Self::UNKNOWN, Self)
    }

    /// The status in a trailer section.
    pub(super) fn in_trailers(trailers: &[u8]) -> Option<Self> {
        trailers.split(|byte| *byte == b'\n').find_map(|line| {
            let (name, value) = line.split_at_checked("grpc-status:".len())?;
            name.eq_ignore_ascii_case(b"grpc-status:").then(|| Self::parse(value))
        })
    }

    /// Maps an error of the proxy to a gRPC status.
    pub(super) fn of_error(error: ProxyError) -> Self {
        match (error, error.status()) {
            (ProxyError::ClientGone | ProxyError::SlowReader, _) => Self::CANCELLED,
            (ProxyError::ConnectTimeout, _) => Self::UNAVAILABLE,
            (ProxyError::Stalled, _) | (_, 408 | 504) => Self::DEADLINE_EXCEEDED,
            (_, 401) => Self::UNAUTHENTICATED,
            (_, 403) => Self::PERMISSION_DENIED,
            (_, 404 | 501) => Self::UNIMPLEMENTED,
            (_, 413 | 414 | 429 | 431) => Self::RESOURCE_EXHAUSTED,
            (_, 400 | 417 | 508) => Self::INTERNAL,
            _ => Self::UNAVAILABLE,
        }
    }

    /// The status that a client derives from a response without `grpc-status`.
    pub(super) fn of_http_status(status: u16) -> Self {
        match status {
            400 => Self::INTERNAL,
            401 => Self::UNAUTHENTICATED,
            403 => Self::PERMISSION_DENIED,
            404 => Self::UNIMPLEMENTED,
            429 | 502..=504 => Self::UNAVAILABLE,
            _ => Self::UNKNOWN,
        }
    }

    /// Whether the circuit breaker and the balancer count this status like a 5xx.
    pub(super) fn is_server_error(self) -> bool {
        matches!(self, Self::UNKNOWN | Self::INTERNAL | Self::UNAVAILABLE | Self::DATA_LOSS)
    }

    /// Appends the header lines `grpc-status` and `grpc-message` for an error of the proxy.
    /// `has_expired` says whether the call's own deadline has passed.
    pub(super) fn write_lines(self, out: &mut Vec<u8>, error: ProxyError, has_expired: bool) {
        out.extend_from_slice(b"grpc-status: ");
        decimal(out, self.0.into());
        out.extend_from_slice(b"\r\ngrpc-message: ");
        let detail = match error {
            ProxyError::Malformed(error) => ["expected ", error.text()],
            ProxyError::RequestTimeout if has_expired => {
                ["", "The call exceeded its grpc-timeout."]
            }
            error => ["", error.detail()],
        };
        for byte in [error.label(), ": "].into_iter().chain(detail).flat_map(str::bytes) {
            out.extend_from_slice(if byte == b'%' { b"%25" } else { std::slice::from_ref(&byte) });
        }
        out.extend_from_slice(b"\r\n");
    }
}

/// Whether a request's Content-Type is that of gRPC. gRPC-Web is ordinary HTTP.
#[inline]
pub(super) fn is_grpc(fields: &Fields, bytes: &[u8]) -> bool {
    fields.all(KnownHeader::ContentType).next().is_some_and(|value| {
        matches!(value.of(bytes).strip_prefix(b"application/grpc"), Some([] | [b'+' | b';', ..]))
    })
}

/// Reads `grpc-timeout`: up to eight digits and a unit.
pub(super) fn parse_timeout(value: &[u8]) -> Option<Nanos> {
    let (unit, digits) = value.split_last()?;
    let nanos_per_unit: u64 = match unit {
        b'H' => 3_600 * Nanos::SECOND.0,
        b'M' => 60 * Nanos::SECOND.0,
        b'S' => Nanos::SECOND.0,
        b'm' => Nanos::MILLISECOND.0,
        b'u' => 1_000,
        b'n' => 1,
        _ => return None,
    };
    let is_valid = (1..=8).contains(&digits.len()) && digits.iter().all(u8::is_ascii_digit);
    let count = || digits.iter().fold(0, |count, digit| count * 10 + u64::from(digit - b'0'));
    is_valid.then(|| Nanos(count().saturating_mul(nanos_per_unit)).min(FOREVER))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts() {
        for (text, nanos) in [
            ("250m", Some(250_000_000)),
            ("1M", Some(60_000_000_000)),
            ("0n", Some(0)),
            ("99999999H", Some(FOREVER.0)),
            ("123456789S", None),
            ("-1S", None),
            ("S", None),
            ("10", None),
        ] {
            assert_eq!(parse_timeout(text.as_bytes()), nanos.map(Nanos), "{text}");
        }
    }

    #[test]
    fn statuses_in_trailers() {
        for (trailers, code) in [
            ("grpc-status: 0\r\n\r\n", Some(0)),
            ("a: grpc-status: 3\r\nGrpc-Status:14\r\n\r\n", Some(14)),
            ("grpc-status: 99\r\n\r\n", Some(2)),
            ("grpc-status-details-bin: AA\r\n\r\n", None),
        ] {
            assert_eq!(GrpcStatus::in_trailers(trailers.as_bytes()), code.map(GrpcStatus));
        }
    }
}
