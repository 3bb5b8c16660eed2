//! Decides which responses are stored, and for which requests they are fresh (RFC 9111 sections 3
//! and 4.2).

use base::time::{Nanos, Now};

use super::directives::{Directives, seconds};
use super::headers::Headers;
use crate::date;

/// The statuses to which `defaultTTL` applies. RFC 9110 section 15.1 also allows 405, 414 and 501,
/// but one client can provoke those with parts of its request that are not in the key.
const DEFAULT_TTL_STATUSES: [u16; 8] = [200, 203, 204, 300, 301, 308, 404, 410];

/// Which credentials (such as cookies or `Authorization`) a request carries. They restrict which
/// cached responses it may share with other requests.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Credentials {
    pub(super) has_cookie: bool,
    pub(super) is_authenticated: bool,
}

/// The context in which a backend's response was received, used to compute its freshness.
#[derive(Clone, Copy)]
pub(super) struct Arrival {
    pub(super) credentials: Credentials,
    pub(super) default_ttl_ms: Option<u64>,
    /// Whether `s-maxage` lets authenticated requests share the response (RFC 9111 section 3.5).
    pub(super) shares_s_maxage: bool,
    pub(super) requested: Nanos,
    pub(super) now: Now,
}

/// The age of a stored response, and the rules for its reuse.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Freshness {
    received: Nanos,
    initial_age_ms: u64,
    lifetime_ms: u64,
    directives: Directives,
    /// Whether requests with cookies must not get the response, because the backend has not
    /// declared it independent of cookies.
    excludes_cookies: bool,
    admits_authenticated: bool,
}

/// How a stored response can serve a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reuse {
    /// The response is fresh, or the request accepts its staleness.
    Direct,
    /// The response is stale, but may be served while it is refreshed.
    WhileRevalidating,
    /// The response must be revalidated with the backend before it is served.
    AfterValidation,
}

fn millis(seconds: u32) -> u64 {
    u64::from(seconds) * 1_000
}

impl Credentials {
    /// The bits that [`Self::bits`] can set.
    pub(super) const MASK: u64 = 0b11;

    pub(super) fn bits(self) -> u64 {
        u64::from(self.has_cookie) | u64::from(self.is_authenticated) << 1
    }

    pub(super) fn is_anonymous(self) -> bool {
        !self.has_cookie && !self.is_authenticated
    }
}

impl Freshness {
    /// The freshness of a response that is served once and not stored.
    pub(super) fn unstored(now: Nanos) -> Self {
        Self { received: now, ..Self::default() }
    }

    /// The freshness of a new response. `None` if it must not be stored, or could never be reused.
    pub(super) fn of<'a>(status: u16, headers: impl Headers<'a>, arrival: Arrival) -> Option<Self> {
        let directives = Directives::parse(headers.values(b"cache-control"));
        if !is_storable(status, headers, &directives) {
            return None;
        }
        let date = headers.first(b"date").and_then(date::parse_any);
        let explicit =
            explicit_lifetime_ms(headers, &directives, date.unwrap_or(arrival.now.unix_seconds()));
        let lifetime_ms = match explicit {
            _ if directives.no_cache => 0,
            Some(lifetime_ms) => lifetime_ms,
            None => default_lifetime_ms(status, headers, &directives, arrival)?,
        };
        let freshness = Self {
            received: arrival.now.mono,
            initial_age_ms: initial_age_ms(headers, date, arrival),
            lifetime_ms,
            directives,
            admits_authenticated: directives.public
                || arrival.shares_s_maxage && directives.s_maxage.is_some(),
            excludes_cookies: if lifetime_ms == 0 {
                !directives.public
            } else {
                explicit.is_none()
            },
        };
        let has_use = lifetime_ms > 0
            || directives.stale_while_revalidate.or(directives.stale_if_error).is_some()
            || status == 200 && (headers.has(b"etag") || headers.has(b"last-modified"));
        (has_use && freshness.admits(arrival.credentials)).then_some(freshness)
    }

    /// Whether a request with these credentials may get the response.
    pub(super) fn admits(&self, credentials: Credentials) -> bool {
        (!credentials.is_authenticated || self.admits_authenticated)
            && !(credentials.has_cookie && self.excludes_cookies)
    }

    /// All the credentials that a request may have and still get the response.
    pub(super) fn admitted(&self) -> Credentials {
        Credentials {
            has_cookie: !self.excludes_cookies,
            is_authenticated: self.admits_authenticated,
        }
    }

    pub(super) fn age_ms(&self, now: Nanos) -> u64 {
        self.initial_age_ms + now.since(self.received).0 / Nanos::MILLISECOND.0
    }

    /// The remaining freshness lifetime in seconds. It is negative for a stale response.
    pub(super) fn ttl(&self, now: Nanos) -> i64 {
        (self.lifetime_ms / 1_000) as i64 - (self.age_ms(now) / 1_000) as i64
    }

    pub(super) fn is_fresh(&self, now: Nanos) -> bool {
        self.age_ms(now) < self.lifetime_ms
    }

    /// Whether the response was reusable without revalidation when it arrived. If not, it is
    /// pointless for later requests to wait for each other's fetches (request collapsing).
    pub(super) fn is_shareable(&self) -> bool {
        self.reuse(&Directives::default(), self.received) != Reuse::AfterValidation
    }

    pub(super) fn reuse(&self, request: &Directives, now: Nanos) -> Reuse {
        let age_ms = self.age_ms(now);
        let needed_ms = age_ms + request.min_fresh.map_or(0, millis);
        // `s-maxage` implies `proxy-revalidate`, which only the response's own extensions override.
        let max_stale = request.max_stale.filter(|_| self.directives.s_maxage.is_none());
        let wants_fresh = request.max_age.or(request.min_fresh).is_some();
        if request.no_cache || request.max_age.is_some_and(|max| age_ms >= millis(max)) {
            Reuse::AfterValidation
        } else if needed_ms < self.lifetime_ms || self.allows_stale(max_stale, now) {
            Reuse::Direct
        } else if !wants_fresh && self.allows_stale(self.directives.stale_while_revalidate, now) {
            Reuse::WhileRevalidating
        } else {
            Reuse::AfterValidation
        }
    }

    /// Whether the response may replace an error (RFC 5861 section 4).
    pub(super) fn replaces_error(&self, request: &Directives, now: Nanos) -> bool {
        let requested = request.stale_if_error.filter(|_| self.directives.s_maxage.is_none());
        self.allows_stale(requested.max(self.directives.stale_if_error), now)
    }

    fn allows_stale(&self, window: Option<u32>, now: Nanos) -> bool {
        !self.directives.no_cache
            && !self.directives.must_revalidate
            && window.is_some_and(|window| self.age_ms(now) < self.lifetime_ms + millis(window))
    }
}

fn is_storable<'a>(status: u16, headers: impl Headers<'a>, directives: &Directives) -> bool {
    let is_known = matches!(status, 200..=205 | 300..=303 | 307 | 308 | 400..=417 | 421 | 422 | 426 | 500..=505);
    let is_forbidden = if directives.must_understand { !is_known } else { directives.no_store };
    // Of RFC 9213, only the restrictions apply: a lifetime may be meant for a CDN that is purged.
    let targeted = Directives::parse(headers.values(b"cdn-cache-control"));
    let is_forbidden = is_forbidden || targeted.no_store || targeted.private || targeted.no_cache;
    !is_forbidden
        && !directives.private
        && !is_conditional_status(status)
        && (directives.public || !headers.has(b"set-cookie"))
        && !headers.has(b"trailer")
        && headers.members(b"vary").all(|name| name != b"*" && !name.contains(&b'"'))
}

/// Whether a response status depends on the request's preconditions or `Range` header, which are
/// not part of the cache key.
pub(super) fn is_conditional_status(status: u16) -> bool {
    matches!(status, 206 | 304 | 412 | 416)
}

/// The freshness lifetime that a response declares (RFC 9111 section 4.2.1). An invalid or repeated
/// `Expires` counts as already expired.
fn explicit_lifetime_ms<'a>(
    headers: impl Headers<'a>,
    directives: &Directives,
    date: u64,
) -> Option<u64> {
    directives.s_maxage.or(directives.max_age).map(millis).or_else(|| {
        let mut values = headers.values(b"expires");
        let expires = date::parse_any(values.next()?).filter(|_| values.next().is_none());
        Some(expires.unwrap_or(0).saturating_sub(date) * 1_000)
    })
}

/// The freshness lifetime of a response without an explicit one. `None` if nothing allows storing
/// the response.
fn default_lifetime_ms<'a>(
    status: u16,
    headers: impl Headers<'a>,
    directives: &Directives,
    arrival: Arrival,
) -> Option<u64> {
    let is_stream =
        || headers.first(b"content-type").is_some_and(|it| it.starts_with(b"text/event-stream"));
    let applies = || {
        DEFAULT_TTL_STATUSES.contains(&status)
            && !is_stream()
            && !headers.members(b"pragma").any(|it| it.eq_ignore_ascii_case(b"no-cache"))
    };
    // RFC 9111 section 3: without `public`, the status must allow storing.
    let is_invited =
        directives.public || directives.must_revalidate && DEFAULT_TTL_STATUSES.contains(&status);
    arrival.default_ttl_ms.filter(|_| applies()).or(is_invited.then_some(0))
}

/// The initial age of a response (RFC 9111 section 4.2.3). `Date` is rounded down to seconds, so
/// one second of tolerance applies. The response delay is added only to an `Age` from another
/// cache, since a slow backend would otherwise use up a short lifetime.
fn initial_age_ms<'a>(headers: impl Headers<'a>, date: Option<u64>, arrival: Arrival) -> u64 {
    let now_ms = arrival.now.wall_us / 1_000;
    let apparent_ms = date.map_or(0, |date| now_ms.saturating_sub((date + 1) * 1_000));
    let delay_ms = arrival.now.mono.since(arrival.requested).0 / Nanos::MILLISECOND.0;
    let age = headers.members(b"age").next().and_then(seconds);
    apparent_ms.max(age.map_or(0, |age| millis(age) + delay_ms))
}

#[cfg(test)]
mod tests {
    use super::super::Lines;
    use super::*;

    const DATE: &str = "Date: Sun, 06 Nov 1994 08:49:37 GMT\n";
    const NOW: Now = Now { mono: Nanos(0), wall_us: 784_111_777_900_000 };

    fn stored(status: u16, lines: &str, credentials: Credentials) -> Option<Freshness> {
        let arrival = Arrival {
            credentials,
            default_ttl_ms: Some(5_000),
            shares_s_maxage: false,
            requested: NOW.mono,
            now: NOW,
        };
        Freshness::of(status, Lines(format!("{lines}\n{DATE}").as_bytes()), arrival)
    }

    #[test]
    fn lifetimes_follow_their_precedence() {
        for (status, lines, ttl) in [
            (200, "Cache-Control: max-age=9, s-maxage=7\nExpires: 0", Some(7)),
            (599, "Cache-Control: max-age=9\nAge: 3, 1", Some(6)),
            (200, "Cache-Control: max-age=9\nAge: 3.0", Some(9)),
            (200, "Cache-Control: max-age=9\nDate: Sun, 06 Nov 1994 08:49:30 GMT", Some(3)),
            (200, "Expires: Sunday, 06-Nov-94 08:50:37 GMT", Some(60)),
            (200, "Expires: Sun Nov  6 08:50:37 1994", Some(60)),
            (200, "Expires: SUN, 06 NOV 1994 08:50:37 gmt", Some(60)),
            (200, "Expires: Sun, 06 Nov 1994 08:50:37 UTC", None),
            (200, "Expires: 0\nETag: \"a\"", Some(0)),
            (200, "Cache-Control: no-cache, max-age=9\nETag: \"a\"", Some(0)),
            (404, "A: b", Some(5)),
            (414, "A: b", None),
            (500, "A: b", None),
            (429, "Cache-Control: public", None),
            (503, "Cache-Control: public", None),
            (403, "Cache-Control: must-revalidate, stale-if-error=9", None),
            (200, "Pragma: no-cache", None),
            (200, "Cache-Control: max-age=9, no-store, must-understand", Some(9)),
            (299, "Cache-Control: max-age=9, must-understand", None),
            (206, "Cache-Control: max-age=9", None),
            (200, "Cache-Control: max-age=9\nVary: a\nVary: , *", None),
            (200, "Cache-Control: max-age=9\nSet-Cookie: a", None),
            (200, "Cache-Control: public\nSet-Cookie: a", Some(5)),
            (200, "Cache-Control: public, private, max-age=9", None),
        ] {
            let freshness = stored(status, lines, Credentials::default());
            assert_eq!(freshness.map(|it| it.ttl(NOW.mono)), ttl, "{status} {lines}");
        }
    }

    #[test]
    fn credentials_restrict_both_storing_and_reuse() {
        let cookie = Credentials { has_cookie: true, is_authenticated: false };
        let authenticated = Credentials { has_cookie: false, is_authenticated: true };
        for (lines, expected) in [
            ("A: b", [false, false]),
            ("Cache-Control: s-maxage=9", [true, false]),
            ("Cache-Control: no-cache\nETag: \"a\"", [false, false]),
            ("Cache-Control: public", [false, true]),
            ("Cache-Control: public, max-age=9", [true, true]),
        ] {
            let shared = stored(200, lines, Credentials::default()).unwrap();
            assert_eq!([cookie, authenticated].map(|it| shared.admits(it)), expected, "{lines}");
            assert_eq!(
                [cookie, authenticated].map(|it| stored(200, lines, it).is_some()),
                expected
            );
        }
    }

    #[test]
    fn request_and_response_directives_decide_reuse() {
        use Reuse::{AfterValidation, Direct, WhileRevalidating};
        for (response, request, expected) in [
            ("max-age=11", "", Direct),
            ("max-age=10", "", AfterValidation),
            ("max-age=60", "max-age=5", AfterValidation),
            ("max-age=60", "min-fresh=55", AfterValidation),
            ("max-age=60", "no-cache", AfterValidation),
            ("max-age=5", "max-stale", Direct),
            ("max-age=5", "max-stale=4", AfterValidation),
            ("s-maxage=5", "max-stale", AfterValidation),
            ("s-maxage=5, stale-while-revalidate=6", "", WhileRevalidating),
            ("max-age=5, stale-while-revalidate=5", "", AfterValidation),
            ("max-age=5, stale-while-revalidate=9, must-revalidate", "max-stale", AfterValidation),
        ] {
            let stored = stored(200, &format!("Cache-Control: {response}"), Credentials::default());
            let directives = Directives::parse([request.as_bytes()].into_iter());
            let reuse = stored.unwrap().reuse(&directives, Nanos(10 * Nanos::SECOND.0));
            assert_eq!(reuse, expected, "{response} for {request}");
        }
    }

    #[test]
    fn a_request_cannot_override_the_revalidation_of_s_maxage() {
        let request = Directives::parse([&b"stale-if-error=99"[..]].into_iter());
        for (response, expected) in [("max-age=5", true), ("s-maxage=5", false)] {
            let stored = stored(200, &format!("Cache-Control: {response}"), Credentials::default());
            let later = Nanos(10 * Nanos::SECOND.0);
            assert_eq!(stored.unwrap().replaces_error(&request, later), expected, "{response}");
        }
    }
}
