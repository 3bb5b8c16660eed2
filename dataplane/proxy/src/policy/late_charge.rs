//! Charges rate limits with the cost that a response reports in a header, a trailer or its body
//! (`chargeAfter`).
//!
//! A charge is submitted as soon as the cost is final, or when the exchange ends in any way.

#![forbid(unsafe_code)]

use std::sync::Arc;

use base::time::Now;
use driver::telemetry::ProxyStats;
use http_codec::{Fields, KnownHeader};
use limit::managed::Operation;
use routing::config::limits::LateCharge;

use super::body_decoder::BodyDecoder;
use super::charge_source::ChargeSource;
use super::json_field::parse_tokens;
use super::json_usage::JsonUsage;
use super::managed_limits::Releases;
use crate::exchange::Exchange;

/// The `chargeAfter` rate limits of one request, which are charged once its response reports the
/// cost.
#[derive(Debug)]
pub(crate) struct LateCharges {
    pending: Vec<PendingCharge>,
    releases: Releases,
    /// The decoder of a compressed body.
    decoder: Option<BodyDecoder>,
    /// Set for a successful response. Only such a one is expected to report a cost.
    success: Option<Success>,
    /// Whether the response has reached its end.
    is_complete: bool,
}

#[derive(Debug)]
struct Success {
    unix_seconds: u64,
    stats: Arc<ProxyStats>,
}

#[derive(Debug)]
struct PendingCharge {
    bucket: Vec<u8>,
    source: Arc<ChargeSource>,
    body: JsonUsage,
}

impl Exchange {
    /// Whether a `chargeAfter` rate limit reads its cost from the response body, which rules out
    /// splicing and compression by the backend.
    #[inline]
    pub(crate) fn reads_response_body(&self) -> bool {
        let charges = self.holdings.limits.late_charges();
        charges.is_some_and(|it| it.pending.iter().any(PendingCharge::reads_body))
    }

    /// Whether a `chargeAfter` rate limit reads its cost from the response body, but the body's
    /// `Content-Encoding` is unsupported. If forwarded, such a response would never be charged.
    #[inline]
    pub(crate) fn cannot_read_response_body(&self, fields: &Fields, bytes: &[u8]) -> bool {
        self.reads_response_body()
            && codings(fields, bytes).enumerate().any(|(n, it)| n > 0 || !BodyDecoder::supports(it))
    }
}

/// The lines of a response's `Content-Encoding`, except for `identity`.
fn codings<'a>(fields: &'a Fields, bytes: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
    let lines = fields.named(bytes, b"content-encoding").map(move |value| value.of(bytes));
    lines.filter(|coding| !coding.is_empty() && !coding.eq_ignore_ascii_case(b"identity"))
}

impl PendingCharge {
    fn reads_body(&self) -> bool {
        matches!(self.source.place, LateCharge::JsonField(_))
    }
}

impl LateCharges {
    pub(super) fn new(releases: &Releases) -> Box<Self> {
        Box::new(Self {
            pending: Vec::new(),
            releases: releases.clone(),
            decoder: None,
            success: None,
            is_complete: false,
        })
    }

    pub(super) fn add(&mut self, bucket: &[u8], source: &Arc<ChargeSource>) {
        self.pending.push(PendingCharge {
            bucket: bucket.into(),
            source: source.clone(),
            body: JsonUsage::default(),
        });
    }

    /// Notes the status of the backend's final response, which has arrived at `now`.
    pub(crate) fn read_status(&mut self, status: u16, stats: &Arc<ProxyStats>, now: Now) {
        let success = || Success { unix_seconds: now.unix_seconds(), stats: stats.clone() };
        self.success = (200..300).contains(&status).then(success);
    }

    /// Scans the backend's final response head for the costs of `chargeAfter` limits.
    pub(crate) fn read_head(&mut self, fields: &Fields, bytes: &[u8]) {
        const EVENT_STREAM: &[u8] = b"text/event-stream";
        let is_event_stream = fields.all(KnownHeader::ContentType).any(|value| {
            value
                .of(bytes)
                .get(..EVENT_STREAM.len())
                .is_some_and(|it| it.eq_ignore_ascii_case(EVENT_STREAM))
        });
        for PendingCharge { source, body, .. } in &mut self.pending {
            if let LateCharge::JsonField(sums) = &source.place {
                *body = JsonUsage::new(sums, is_event_stream);
            }
        }

        let reads_body = self.pending.iter().any(PendingCharge::reads_body);
        self.decoder =
            (reads_body && codings(fields, bytes).next().is_some()).then(BodyDecoder::new);
        self.charge_headers(|name| {
            fields.named(bytes, name).filter_map(|it| parse_tokens(it.of(bytes))).max()
        });
    }

    /// Scans a chunk of the response body for the costs of `chargeAfter` limits.
    pub(crate) fn read_body(&mut self, data: &[u8]) {
        let mut read = |data: &[u8]| {
            for PendingCharge { source, body, .. } in &mut self.pending {
                if let LateCharge::JsonField(sums) = &source.place {
                    body.read(sums, data);
                }
            }
        };
        match &mut self.decoder {
            Some(decoder) => {
                if !decoder.decode(data, read) {
                    self.decoder = None;
                }
            }
            None => read(data),
        }
    }

    /// Reads the costs of `chargeAfter` rate limits from the response's trailers, and charges all
    /// limits whose cost is known.
    pub(crate) fn finish(mut self, trailers: &[u8]) {
        self.is_complete = true;
        self.charge_headers(|name| {
            trailers.split(|byte| *byte == b'\n').find_map(|line| {
                let (own, rest) = line.split_at_checked(name.len())?;
                parse_tokens(rest.strip_prefix(b":").filter(|_| own.eq_ignore_ascii_case(name))?)
            })
        });
    }

    /// Charges each `chargeAfter` rate limit that takes its cost from a header, if `tokens_in`
    /// returns a token count for that header's name.
    fn charge_headers(&mut self, tokens_in: impl Fn(&[u8]) -> Option<u32>) {
        self.pending.retain_mut(|PendingCharge { bucket, source, .. }| {
            let LateCharge::Header(name) = &source.place else { return true };
            let tokens = tokens_in(name.as_bytes());
            charge(&self.releases, bucket, tokens);
            tokens.is_none()
        });
    }
}

impl Drop for LateCharges {
    fn drop(&mut self) {
        for PendingCharge { bucket, source, body } in &mut self.pending {
            let reported = match &source.place {
                LateCharge::JsonField(sums) => body.total(sums),
                LateCharge::Header(_) => None,
            };

            let mut tokens = reported.map_or(0, |total| total.tokens);

            // A stream that is cut may have reported its input, but not yet its output.
            let is_final = reported.is_some_and(|total| total.has_all_terms || self.is_complete);
            if let Some(success) = self.success.as_ref().filter(|_| !is_final) {
                success.stats.missing_usage.add(1);
                let default = source.note_missing(success.unix_seconds);
                tokens = tokens.saturating_add(default.unwrap_or(0));
            }
            charge(&self.releases, bucket, Some(tokens));
        }
    }
}

fn charge(releases: &Releases, bucket: &mut Vec<u8>, tokens: Option<u32>) {
    if let Some(tokens @ 1..) = tokens {
        releases.push(std::mem::take(bucket), Operation::Charge(tokens));
    }
}
