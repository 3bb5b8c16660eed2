//! Applies the rate limits of routes: derives each request's bucket name and takes its tokens.
//!
//! The shard that owns a bucket decides. If that is another shard, the request waits for its reply.
//! A rule's limits are checked in order, and tokens taken by an earlier one are not returned when a
//! later one rejects.
//!
//! ```text
//! NAME[:VALUE]...   values: an address (with its prefix where that is shorter), a header, the
//!                   path, the route; `:` and `%` in them are written %3A and %25
//! ```

#![forbid(unsafe_code)]

use std::collections::VecDeque;
use std::io::Write;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use routing::balance;
use routing::config::{KeyPart, LimitId, LimitView};
use routing::identity::Identity;
use routing::route::path::normalize;
use routing::route::query;
use shards::command::Shard;
use shards::fault;
use shards::ids::ShardId;
use shards::limit::managed::{Operation, Outcome};
use shards::limit::{
    BucketName, Decision, LimitRule, Limiter, MAX_BUCKET_NAME_BYTES, Tokens, Verdict,
};
use shards::partition::Partition;
use shards::store::{Hasher, KeyHash};
use shards::time::Nanos;

use super::late_charge::LateCharges;
use super::limit_headers::{
    LimitStatus, ThrottleReply, ceil_seconds, parse_throttle_reply, write_fields,
};
use super::managed_limits::{Releases, note_outcome};
use crate::driver::Driver;
use crate::http::Fields;
use crate::http::write::decimal;
use crate::proxy::error::ProxyError;
use crate::proxy::exchange::{Exchange, ExchangeId, Wait};
use crate::proxy::peer::{KnownBucket, Peer};
use crate::proxy::phases::{Resume, Routed};
use crate::proxy::{ActiveConfig, HttpProxy, LimitResult};
use crate::shard::Context;

/// Maximum length of a key value in a bucket name. Longer values are truncated and hashed.
const VALUE: usize = 128;

/// The value that a rate limit key gets for a header or query parameter that occurs more than once.
const SEVERAL: &[u8] = b",";

/// A limit check for the shard that owns the bucket.
#[derive(Debug)]
pub(in crate::proxy) struct RemoteLimitCheck {
    pub(in crate::proxy) exchange: ExchangeId,
    pub(in crate::proxy) home: ShardId,
    /// The hash of the bucket's name.
    pub(in crate::proxy) at: KeyHash,
    /// The CL.THROTTLE arguments: the bucket name and the limit's parameters.
    pub(in crate::proxy) args: [Vec<u8>; 5],
}

/// The rate limit decision that a request has waited for.
#[derive(Clone, Copy, Debug)]
pub(in crate::proxy) enum LimitReply {
    /// The decision of the shard that owns a plain token bucket.
    Shard(ThrottleReply),
    /// The decision of the node's rate limit thread, which keeps the buckets of limits that are not
    /// plain node-local token buckets.
    Managed(Outcome),
}

impl LimitReply {
    /// Whether the decision is already in its limit's counters. Another shard runs a check as a
    /// CL.THROTTLE, which counts it.
    pub(in crate::proxy) fn is_counted(&self) -> bool {
        matches!(self, Self::Shard(_))
    }

    pub(in crate::proxy) fn is_dry_run_rejection(&self) -> bool {
        matches!(self, Self::Managed(outcome) if outcome.is_dry_run_rejection)
    }
}

/// Limit checks on their way to other shards, and the replies.
#[derive(Debug, Default)]
pub(crate) struct PendingLimitChecks {
    pub(in crate::proxy) unsent: VecDeque<RemoteLimitCheck>,
    /// Argument buffers of sent limit checks, kept for reuse.
    pub(in crate::proxy) spare: Vec<[Vec<u8>; 5]>,
    pub(super) replies: Vec<(ExchangeId, Result<LimitReply, ProxyError>)>,
    pub(in crate::proxy) releases: Releases,
}

/// This shard's rate limiter, and the mapping from each bucket to the shard that owns it.
pub(crate) struct Buckets<'a> {
    pub(crate) limiter: &'a mut Limiter,
    pub(crate) hasher: Hasher,
    pub(crate) partition: Partition,
    pub(crate) me: ShardId,
}

impl<'a> Buckets<'a> {
    /// Borrows the buckets of `shard`.
    pub(crate) fn of(shard: &'a mut Shard) -> Self {
        let (hasher, partition, me) = (*shard.hasher(), shard.partition.spread(), shard.id);
        Self { limiter: &mut shard.limiter, hasher, partition, me }
    }
}

impl HttpProxy {
    /// The `limits` phase: takes tokens from the rule's buckets, starting with the first unchecked
    /// one. `reply` is another shard's reply to the latest check. Returns `false` if the request
    /// must wait for a reply.
    pub(in crate::proxy) fn check_limits(
        &mut self,
        buckets: Buckets<'_>,
        routed: &Routed<'_>,
        reply: Option<Result<LimitReply, ProxyError>>,
    ) -> Result<bool, ProxyError> {
        let Some(exchange) = self.exchanges.get(routed.incoming.id) else { return Ok(true) };
        let (served, now, peer) = (self.served.get(), self.now.mono, routed.incoming.peer);
        let (rule, generation) = (served.config.rule(routed.rule), served.config.generation());
        let count = |id, is_dry_run_rejection, decided: Result<(), ProxyError>| {
            served.count_limit(
                id,
                buckets.me,
                LimitResult::new(decided.is_ok(), is_dry_run_rejection),
            );
            decided
        };
        let (progress, headers) = (&mut exchange.routing, &mut exchange.response.extra_headers);
        if progress.limits_generation != generation {
            // The limits of a new configuration are checked from the first one.
            (progress.limits_generation, progress.limits_checked) = (generation, 0);
            progress.reservation = None;
            headers.clear();
        } else if let Some(reply) = reply.transpose()?
            && let Some(id) = rule.limits().take(progress.limits_checked).last()
        {
            let decided = note_reply(headers, served, id, reply);
            match reply.is_counted() {
                true => decided?,
                false => count(id, reply.is_dry_run_rejection(), decided)?,
            }
        }
        for id in rule.limits().skip(exchange.routing.limits_checked) {
            exchange.routing.limits_checked += 1;
            let (limit, rate) = (served.config.limit(id), &served.rates[id.0 as usize]);
            let (mut cost, constant) =
                (Tokens(limit.cost()), &served.constant_fields[id.0 as usize]);
            let mut late_charge = None;
            if let Some(plan) = &served.limit_plans[id.0 as usize] {
                let source = KeySource::new(exchange, routed, rule.route_bytes());
                if plan.unmet_condition(&source, &self.scratch.fields).is_some() {
                    continue;
                }
                (cost, late_charge) = (
                    plan.method_cost(source.method).map_or(cost, Tokens),
                    plan.late_charge.as_ref(),
                );
            }
            let (managed, is_free) = (
                served.policies.managed_at(id.0 as usize),
                cost == Tokens(0) && late_charge.is_none(),
            );
            if is_free && !managed.is_some_and(LimitRule::may_block) {
                continue;
            }
            let known =
                peer.bucket.get().filter(|it| (it.generation, it.limit) == (generation, id));
            if let Some(decision) =
                known.and_then(|it| buckets.limiter.hit_at(it.handle, rate, cost, now))
            {
                let headers = &mut exchange.response.extra_headers;
                count(id, false, note_decision(headers, constant, &decision))?;
                continue;
            }
            let name = &mut self.scratch.text;
            let source = KeySource::new(exchange, routed, rule.route_bytes());
            write_bucket_name(name, limit, &source, &self.scratch.fields);
            if is_free && !managed.is_some_and(|rule| rule.blocks(name)) {
                name.clear();
                continue;
            }
            if let Some(source) = late_charge {
                let charges = &mut exchange.routing.late_charges;
                charges
                    .get_or_insert_with(|| LateCharges::new(&self.limit_checks.releases))
                    .add(name, source);
            }
            if let Some(managed) = managed {
                let outcome = buckets.limiter.decide_locally(name, cost.0, now);
                if outcome.is_none() {
                    self.limit_checks.releases.submit(buckets.limiter);
                    let take = Operation::Take { cost: cost.0, lease: 0 };
                    buckets.limiter.submit(name, take, routed.incoming.id.as_waiter());
                }
                name.clear();
                let Some(outcome) = outcome else { return Ok(false) };
                let headers = &mut exchange.response.extra_headers;
                count(id, outcome.is_dry_run_rejection, note_outcome(headers, managed, &outcome))?;
                continue;
            }
            let at = buckets.hasher.hash(name);
            let home = buckets.partition.home(at.slot);
            if home != buckets.me {
                self.limit_checks.push(routed.incoming.id, (home, at), name, limit, cost.0);
                name.clear();
                return Ok(false);
            }
            let decision =
                BucketName::new(name, at).map(|name| buckets.limiter.hit(name, rate, cost, now));
            name.clear();
            let decision = decision.ok_or(ProxyError::NoBucket)?;
            // A trusted proxy sends the requests of many clients, each with its own bucket.
            let is_same =
                exchange.routing.limits_checked == 1 && !peer.is_trusted && has_one_bucket(limit);
            if let Some(handle) = decision.place.filter(|_| is_same) {
                peer.bucket.set(Some(KnownBucket { generation, limit: id, handle }));
            }
            let headers = &mut exchange.response.extra_headers;
            count(id, false, note_decision(headers, constant, &decision))?;
        }
        exchange.routing.reservation.iter_mut().for_each(|reservation| reservation.commit());
        Ok(true)
    }

    /// Resumes the requests whose rate limit checks have received a reply.
    pub(crate) fn resume_limited_requests<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let mut replies = std::mem::take(&mut self.limit_checks.replies);
        for (id, reply) in replies.drain(..) {
            self.resume_request(cx, id, Wait::LimitCheck, Resume::LimitChecked(reply));
        }
        self.limit_checks.replies = replies;
    }
}

/// Adds the rate-limit headers for a reply about limit `id`, and rejects the request if it is over
/// the limit.
fn note_reply(
    headers: &mut Vec<u8>,
    served: &ActiveConfig,
    id: LimitId,
    reply: LimitReply,
) -> Result<(), ProxyError> {
    let index = id.0 as usize;
    match reply {
        LimitReply::Managed(outcome) => served
            .policies
            .managed_at(index)
            .map_or(Ok(()), |rule| note_outcome(headers, rule, &outcome)),
        LimitReply::Shard(reply) => {
            write_fields(
                headers,
                &served.constant_fields[index],
                reply.status(served.config.limit(id)),
            );
            let is_limited = reply.limited && !fault::is_active("remote_limit_ignored");
            if is_limited { Err(ProxyError::Limited) } else { Ok(()) }
        }
    }
}

/// Whether all requests of a connection use the same bucket of a rate limit.
fn has_one_bucket(limit: LimitView<'_>) -> bool {
    limit.keys().all(|key| matches!(key, KeyPart::ClientAddress { .. }))
}

/// Adds the rate-limit headers for a bucket's decision, and rejects the request if it is over the
/// limit.
fn note_decision(
    out: &mut Vec<u8>,
    constant: &[u8],
    decision: &Decision<'_>,
) -> Result<(), ProxyError> {
    let retry_after = match decision.verdict {
        Verdict::TableFull => return Err(ProxyError::NoBucket),
        Verdict::Refuse { retry_after } => Some(ceil_seconds(retry_after)),
        Verdict::Admit | Verdict::ExceedsBurst => None,
    };
    let (remaining, more_after) = decision.left();
    let limited = decision.verdict != Verdict::Admit;
    let (remaining, more_after) = (remaining.0.into(), ceil_seconds(more_after));
    write_fields(out, constant, LimitStatus { limited, remaining, retry_after, more_after });
    if limited { Err(ProxyError::Limited) } else { Ok(()) }
}

/// Appends the name of the bucket that a request uses.
#[inline]
pub(in crate::proxy) fn write_bucket_name(
    out: &mut Vec<u8>,
    limit: LimitView<'_>,
    request: &KeySource<'_>,
    fields: &Fields,
) {
    out.extend_from_slice(limit.name_bytes());
    limit.keys().for_each(|part| value(out, part, request, fields));
    shorten(out);
}

impl PendingLimitChecks {
    /// Queues another shard's CL.THROTTLE reply for an exchange, until this event loop iteration's
    /// events have been handled.
    pub(in crate::proxy) fn add_reply(&mut self, id: ExchangeId, reply: &[u8]) {
        self.replies.push((
            id,
            parse_throttle_reply(reply).map(LimitReply::Shard).ok_or(ProxyError::NoBucket),
        ));
    }

    pub(in crate::proxy) fn push(
        &mut self,
        exchange: ExchangeId,
        (home, at): (ShardId, KeyHash),
        name: &[u8],
        limit: LimitView<'_>,
        cost: u32,
    ) {
        let mut args = self.spare.pop().unwrap_or_default();
        args.iter_mut().for_each(Vec::clear);
        args[0].extend_from_slice(name);
        // A named bucket follows its policy, so these arguments only approximate it.
        let seconds = limit.period().0.div_ceil(Nanos::SECOND.0);
        let numbers = [u64::from(limit.burst()) - 1, limit.tokens(), seconds, cost.into()];
        for (arg, n) in args[1..].iter_mut().zip(numbers) {
            decimal(arg, n);
        }
        self.unsent.push_back(RemoteLimitCheck { exchange, home, at, args });
    }
}

/// The request attributes from which the values of a rate limit key are taken.
pub(crate) struct KeySource<'a> {
    pub(crate) ip: IpAddr,
    /// The client's IP address as text.
    pub(crate) ip_text: &'a [u8],
    pub(crate) path: &'a [u8],
    pub(crate) route: &'a [u8],
    pub(crate) bytes: &'a [u8],
    pub(crate) method: &'a [u8],
    pub(crate) query: &'a [u8],
    /// The client connection, which provides the names in the client's certificate.
    pub(in crate::proxy) peer: Option<&'a Peer>,
    /// The client's identity as established by the AuthPolicies.
    pub(crate) identity: &'a Identity,
}

impl<'a> KeySource<'a> {
    pub(in crate::proxy) fn new(
        exchange: &'a Exchange,
        routed: &Routed<'a>,
        route: &'a [u8],
    ) -> Self {
        let (ip, ip_text) = (exchange.client_ip, exchange.client_address.text());
        let (method, query, peer) =
            (routed.query.method, routed.query.query, Some(routed.incoming.peer));
        Self {
            ip,
            ip_text,
            path: routed.path,
            route,
            bytes: routed.incoming.bytes,
            method,
            query,
            peer,
            identity: exchange.identity(),
        }
    }

    /// The values of a header as the backend gets it from the client or an authentication service.
    pub(super) fn header<'s>(
        &'s self,
        fields: &'s Fields,
        name: &'s [u8],
    ) -> impl Iterator<Item = &'s [u8]> {
        let own = fields.forwarded(self.bytes, name).map(|line| line.of(self.bytes));
        own.chain(self.identity.header(name))
    }
}

/// Hashes one attribute of a request, such as a header or the client's IP address. The result is
/// the same on every node.
pub(crate) fn key_hash(
    scratch: &mut Vec<u8>,
    part: KeyPart<'_>,
    about: &KeySource<'_>,
    fields: &Fields,
) -> u64 {
    scratch.clear();
    value(scratch, part, about, fields);
    let hash = balance::hash(scratch);
    scratch.clear();
    hash
}

/// Appends the request's value for one component of a rate limit key to the bucket's name.
fn value(out: &mut Vec<u8>, part: KeyPart<'_>, about: &KeySource<'_>, fields: &Fields) {
    out.push(b':');
    match part {
        KeyPart::ClientAddress { v4, v6 } => match about.ip {
            IpAddr::V4(_) if v4 >= 32 => out.extend_from_slice(about.ip_text),
            ip => address(out, ip, v4, v6),
        },
        KeyPart::Header(name) => {
            // All requests without the header share one bucket, and so do all that repeat it. The
            // backend might use any of the lines, so separate buckets would allow bypassing the
            // limit.
            let mut lines = about.header(fields, name);
            let first = lines.next().unwrap_or_default();
            escaped(out, if lines.next().is_some() { SEVERAL } else { first });
        }
        KeyPart::Consumer => escaped(out, about.identity.consumer()),
        KeyPart::Claim(name) => match about.identity.claim(name).nth(1) {
            None => escaped(out, about.identity.claim(name).next().unwrap_or_default()),
            Some(_) => escaped(out, &about.identity.claim(name).collect::<Vec<_>>().join(&b',')),
        },
        KeyPart::Path => path(out, about.path),
        KeyPart::Route => escaped(out, about.route),
        KeyPart::Method => escaped(out, about.method),
        KeyPart::ClientIdentity => {
            let identity = about.peer.and_then(|peer| peer.identities().first());
            escaped(out, identity.map_or(&b""[..], |name| name.as_bytes()));
        }
        KeyPart::Query(name) => {
            let mut values = query::values(about.query, name);
            let (first, start) = (values.next().unwrap_or_default(), out.len());
            out.extend(query::decoded(if values.next().is_some() { SEVERAL } else { first }));
            if out.len() - start > VALUE || out[start..].iter().any(|byte| b":%".contains(byte)) {
                let decoded = out.split_off(start);
                escaped(out, &decoded);
            }
        }
    }
}

/// The name of the rate limit bucket that a request with these key values would use.
pub(in crate::proxy) fn bucket_name<'a>(
    limit: &[u8],
    values: impl Iterator<Item = (KeyPart<'a>, &'a String)>,
) -> Vec<u8> {
    let mut name = limit.to_vec();
    for (part, value) in values {
        name.push(b':');
        match (part, value.parse::<IpAddr>().map(|ip| ip.to_canonical())) {
            (KeyPart::ClientAddress { v4: 32.., .. }, Ok(IpAddr::V4(ip))) => {
                name.extend_from_slice(ip.to_string().as_bytes());
            }
            (KeyPart::ClientAddress { v4, v6 }, Ok(ip)) => address(&mut name, ip, v4, v6),
            (KeyPart::Path, _) if value.starts_with('/') => {
                // Envoy's `:path` includes the query.
                let value = value.split('?').next().unwrap_or_default();
                let mut scratch = Vec::new();
                path(
                    &mut name,
                    normalize(value.as_bytes(), &mut scratch).unwrap_or(value.as_bytes()),
                );
            }
            _ => escaped(&mut name, value.as_bytes()),
        }
    }
    shorten(&mut name);
    name
}

/// Hashes a long value for use in a bucket name. The hash is unseeded, since names must be equal on
/// all nodes and after a restart.
fn digest(text: &[u8]) -> u64 {
    Hasher::new(0).hash(text).short()
}

/// Appends the network of `ip` with its prefix length, which is omitted for a full IPv6 address.
fn address(out: &mut Vec<u8>, ip: IpAddr, v4: u8, v6: u8) {
    let mut text = [0u8; 64];
    let mut left = &mut text[..];
    // Both fit: 45 bytes for the longest address, 4 for its length.
    let _ = match ip {
        IpAddr::V4(ip) => {
            let mask = u32::MAX.checked_shl(32 - u32::from(v4.min(32))).unwrap_or(0);
            let network = Ipv4Addr::from_bits(ip.to_bits() & mask);
            write!(left, "{network}/{v4}")
        }
        IpAddr::V6(ip) => {
            let mask = u128::MAX.checked_shl(128 - u32::from(v6.min(128))).unwrap_or(0);
            let network = Ipv6Addr::from_bits(ip.to_bits() & mask);
            let whole = v6 >= 128;
            write!(left, "{network}")
                .and_then(|()| if whole { Ok(()) } else { write!(left, "/{v6}") })
        }
    };
    let len = 64 - left.len();
    plain(out, &text[..len]);
}

/// Appends a normalized path to a rate limit bucket's name. Repeated slashes count as one, since
/// most backends merge them.
fn path(out: &mut Vec<u8>, path: &[u8]) {
    if !path.windows(2).any(|pair| pair == b"//") {
        return escaped(out, path);
    }
    let mut merged = path.to_vec();
    merged.dedup_by(|a, b| (*a, *b) == (b'/', b'/'));
    escaped(out, &merged);
}

/// Appends an untrusted value, escaped. A long value is truncated and followed by its hash.
fn escaped(out: &mut Vec<u8>, value: &[u8]) {
    if value.len() <= VALUE {
        return plain(out, value);
    }
    let (begin, hash) = (&value[..VALUE / 2], digest(value));
    plain(out, begin);
    // Writing into memory does not fail.
    let _ = write!(out, "...{hash:016x}");
}

/// Replaces the tail of an overlong bucket name with its hash. The policy name at the start stays
/// intact.
fn shorten(name: &mut Vec<u8>) {
    if name.len() > MAX_BUCKET_NAME_BYTES {
        let hash = digest(name);
        name.truncate(MAX_BUCKET_NAME_BYTES / 2);
        // Writing into memory does not fail.
        let _ = write!(name, "...{hash:016x}");
    }
}

fn plain(out: &mut Vec<u8>, value: &[u8]) {
    for part in value.split_inclusive(|byte| matches!(byte, b':' | b'%')) {
        let (last, rest) = match part {
            [rest @ .., b':'] => (&b"%3A"[..], rest),
            [rest @ .., b'%'] => (&b"%25"[..], rest),
            rest => (&b""[..], rest),
        };
        out.extend_from_slice(rest);
        out.extend_from_slice(last);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn named(ip: &str, v4: u8, v6: u8) -> String {
        let ip = ip.parse().unwrap();
        let text = crate::http::write::Address::of(ip);
        let about = KeySource {
            identity: &routing::identity::ANONYMOUS,
            ip,
            ip_text: text.text(),
            path: b"",
            route: b"",
            bytes: b"",
            method: b"",
            query: b"",
            peer: None,
        };
        let mut out = Vec::new();
        let part = KeyPart::ClientAddress { v4, v6 };
        value(&mut out, part, &about, &Fields::new(&crate::http::HeadLimits::default()));
        String::from_utf8(out).unwrap().split_off(1)
    }

    #[test]
    fn addresses_by_their_network() {
        assert_eq!(named("192.0.2.7", 32, 64), "192.0.2.7");
        assert_eq!(named("192.0.2.7", 24, 64), "192.0.2.0/24");
        assert_eq!(named("192.0.2.7", 0, 64), "0.0.0.0/0");
        assert_eq!(named("2001:db8::1:2:3:4", 32, 64), "2001%3Adb8%3A%3A/64");
        assert_eq!(named("::1", 32, 128), "%3A%3A1");
    }

    #[test]
    fn spellings_of_a_path_share_a_bucket() {
        for spelling in ["/a/b", "//a///b", "/%61/./c/../b", "/a/b?c=/d"] {
            let spelling = spelling.to_owned();
            assert_eq!(bucket_name(b"x", [(KeyPart::Path, &spelling)].into_iter()), b"x:/a/b");
        }
    }

    #[test]
    fn shortened_names_stay_distinct() {
        let named = |last| {
            let mut name = [&b"policy:"[..], &[b'x'; 600], &[last]].concat();
            shorten(&mut name);
            name
        };
        assert!(
            named(b'a').len() <= MAX_BUCKET_NAME_BYTES && named(b'a').starts_with(b"policy:xxx")
        );
        assert_ne!(named(b'a'), named(b'b'));
    }

    #[test]
    fn separators_in_values_are_escaped() {
        let mut out = Vec::new();
        escaped(&mut out, b"a:b%3Ac");
        assert_eq!(out, b"a%3Ab%253Ac");
        let long = |last| {
            let mut out = Vec::new();
            escaped(&mut out, &[&[b'x'; 200][..], &[last]].concat());
            out
        };
        assert_ne!(long(b'a'), long(b'b'), "long ones differ by their hash");
        assert!(long(b'a').len() < VALUE);
    }
}
