//! Writes the rate-limit response headers `RateLimit-Policy`, `RateLimit`
//! (draft-ietf-httpapi-ratelimit-headers) and `Retry-After` (RFC 9110 section 10.2.3).

#![forbid(unsafe_code)]

use base::time::Nanos;
use http_codec::write::decimal;
use limit::{Tokens, Verdict};
use routing::config::LimitView;

use crate::error::ProxyError;
use crate::filter::{HeaderEdits, remove_lines};

/// A bucket's decision, in the units of the response headers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LimitStatus {
    pub(crate) limited: bool,
    pub(crate) remaining: u64,
    /// Seconds until a retry can succeed. `None` if waiting does not help.
    pub(crate) retry_after: Option<u64>,
    /// Seconds until the next token is available.
    pub(crate) more_after: u64,
}

impl LimitStatus {
    /// The status of a token bucket after a decision, with the tokens left and the time until the
    /// next one. Fails if the table had no room for the bucket.
    #[inline]
    pub(crate) fn new(
        verdict: Verdict,
        remaining: Tokens,
        more_after: Nanos,
    ) -> Result<Self, ProxyError> {
        let retry_after = match verdict {
            Verdict::TableFull => return Err(ProxyError::NoBucket),
            Verdict::Refuse { retry_after } => Some(ceil_seconds(retry_after)),
            Verdict::Admit | Verdict::ExceedsBurst => None,
        };
        Ok(Self {
            limited: verdict != Verdict::Admit,
            remaining: remaining.0.into(),
            retry_after,
            more_after: ceil_seconds(more_after),
        })
    }
}

/// The quota and window in seconds for `RateLimit-Policy`. A fractional period is rounded up to
/// whole seconds, and the quota is scaled to match, rounding down.
pub(crate) trait QuotaWindow {
    fn window(&self) -> (u64, u64);
}

impl QuotaWindow for LimitView<'_> {
    fn window(&self) -> (u64, u64) {
        quota_window(self.tokens(), self.period())
    }
}

/// Converts `tokens` per `period` to a quota per whole seconds. See [`QuotaWindow`].
pub(crate) fn quota_window(tokens: u64, period: Nanos) -> (u64, u64) {
    let seconds = period.0.div_ceil(Nanos::SECOND.0).max(1);
    let span = u128::from(seconds) * u128::from(Nanos::SECOND.0);
    let tokens = u128::from(tokens) * span / u128::from(period.0.max(1));
    (u64::try_from(tokens).unwrap_or(u64::MAX), seconds)
}

/// The constant prefix of a limit's `RateLimit-Policy` and `RateLimit` headers, up to the remaining
/// token count.
pub(crate) fn constant_fields(name: &str, window: (u64, u64)) -> Box<[u8]> {
    let mut out = Vec::new();
    write_constant(&mut out, name, window);
    out.into()
}

/// Appends the constant prefix of a limit's response headers. See [`constant_fields`].
pub(crate) fn write_constant(out: &mut Vec<u8>, name: &str, (quota, window): (u64, u64)) {
    quoted(out, b"RateLimit-Policy: ", name);
    pair(out, b";q=", quota);
    pair(out, b";w=", window);
    out.extend_from_slice(b"\r\n");
    quoted(out, b"RateLimit: ", name);
    out.extend_from_slice(b";r=");
}

/// Appends the rate-limit response headers for one limit. The `t` parameter of `RateLimit` is the
/// time until the next token, not until the bucket is full.
pub(crate) fn write_fields(out: &mut Vec<u8>, constant: &[u8], status: LimitStatus) {
    let reset = if status.limited { status.retry_after } else { Some(status.more_after) };
    out.extend_from_slice(constant);
    decimal(out, status.remaining);
    if let Some(reset) = reset {
        pair(out, b";t=", reset);
    }
    out.extend_from_slice(b"\r\n");
    if let (true, Some(seconds)) = (status.limited, status.retry_after) {
        pair(out, b"Retry-After: ", seconds);
        out.extend_from_slice(b"\r\n");
    }
}

/// Keeps only the `RateLimit`, `RateLimit-Policy` and `Alt-Svc` lines of `headers`.
pub(crate) fn retain_fields(headers: &mut Vec<u8>) {
    remove_lines(headers, 0, 0, |name| {
        !name.starts_with(b"RateLimit") && name != crate::h3::ALT_SVC
    });
}

/// Deletes the `RateLimit` and `RateLimit-Policy` lines of `headers` that filters remove or replace.
pub(crate) fn remove_fields(headers: &mut Vec<u8>, edits: &HeaderEdits) {
    remove_lines(headers, 0, 0, |name| name.starts_with(b"RateLimit") && edits.removes(name));
}

/// Appends `field` and `name` as a structured-field string (RFC 9651 section 3.3.3). Limit names
/// need no escaping.
fn quoted(out: &mut Vec<u8>, field: &[u8], name: &str) {
    out.extend_from_slice(field);
    out.push(b'"');
    out.extend_from_slice(name.as_bytes());
    out.push(b'"');
}

fn pair(out: &mut Vec<u8>, name: &[u8], n: u64) {
    out.extend_from_slice(name);
    decimal(out, n);
}

/// Rounds up to whole seconds.
pub(crate) fn ceil_seconds(span: Nanos) -> u64 {
    span.0.div_ceil(Nanos::SECOND.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_report_the_decision() {
        let mut out = Vec::new();
        let status =
            LimitStatus { limited: false, remaining: 19, retry_after: None, more_after: 1 };
        write_fields(&mut out, &constant_fields("per-client", (100, 1)), status);
        let expect = "RateLimit-Policy: \"per-client\";q=100;w=1\r\n\
                      RateLimit: \"per-client\";r=19;t=1\r\n";
        assert_eq!(String::from_utf8(std::mem::take(&mut out)).unwrap(), expect);
        let status =
            LimitStatus { limited: true, remaining: 0, retry_after: Some(3), more_after: 9 };
        write_fields(&mut out, &constant_fields("x", (1, 9)), status);
        let expect = "RateLimit-Policy: \"x\";q=1;w=9\r\nRateLimit: \"x\";r=0;t=3\r\n\
                      Retry-After: 3\r\n";
        assert_eq!(String::from_utf8(out).unwrap(), expect);
    }
}
