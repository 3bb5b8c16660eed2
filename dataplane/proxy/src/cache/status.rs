//! What the cache has done for a request, for `Cache-Status` (RFC 9211), the metrics and the log.

use http_codec::write::decimal;

/// How the response cache has handled a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CacheOutcome {
    /// A stored response was served.
    Hit,
    /// A stale response was served during its refresh, or in place of an error.
    Stale,
    /// A stored response was served after the backend had confirmed it.
    Revalidated,
    /// The request was served with the response fetched for another request.
    Collapsed,
    /// The response came from the backend.
    Miss,
    /// The request's method or headers ruled the cache out.
    Bypass,
}

impl CacheOutcome {
    /// All outcomes, in the order of their discriminants.
    pub const ALL: [Self; 6] =
        [Self::Hit, Self::Stale, Self::Revalidated, Self::Collapsed, Self::Miss, Self::Bypass];

    /// The cache outcome's label in metrics and in the access log.
    pub fn label(self) -> &'static str {
        ["hit", "stale", "revalidated", "collapsed", "miss", "bypass"][self as usize]
    }
}

/// Why a request was not served from the cache alone (RFC 9211 section 2.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Forward {
    Bypass,
    Method,
    UriMiss,
    VaryMiss,
    Request,
    Stale,
}

/// The parameters of the cache's entry in `Cache-Status`.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CacheStatus {
    /// Why the request was forwarded to the backend; `None` for a cache hit.
    pub(super) forward: Option<Forward>,
    /// The backend's response status, if it differs from the status sent to the client.
    pub(super) forward_status: Option<u16>,
    pub(super) is_stored: bool,
    pub(super) is_collapsed: bool,
    pub(super) replaces_error: bool,
}

impl CacheStatus {
    /// Appends the `Cache-Status` header line. `ttl` is the remaining freshness lifetime of a
    /// cached response, in seconds.
    pub(super) fn write(&self, out: &mut Vec<u8>, ttl: Option<i64>) {
        out.extend_from_slice(b"Cache-Status: corelane; ");
        out.extend_from_slice(match self.forward {
            None => b"hit",
            Some(Forward::Bypass) => b"fwd=bypass",
            Some(Forward::Method) => b"fwd=method",
            Some(Forward::UriMiss) => b"fwd=uri-miss",
            Some(Forward::VaryMiss) => b"fwd=vary-miss",
            Some(Forward::Request) => b"fwd=request",
            Some(Forward::Stale) => b"fwd=stale",
        });
        if let Some(status) = self.forward_status {
            out.extend_from_slice(b"; fwd-status=");
            decimal(out, status.into());
        }
        if let Some(ttl) = ttl {
            out.extend_from_slice(if ttl < 0 { b"; ttl=-" } else { b"; ttl=" });
            decimal(out, ttl.unsigned_abs());
        }
        let flags: [(_, &[u8]); 3] = [
            (self.is_stored, b"; stored"),
            (self.is_collapsed, b"; collapsed"),
            (self.replaces_error, b"; detail=stale-if-error"),
        ];
        flags
            .iter()
            .filter(|(is_set, _)| *is_set)
            .for_each(|(_, text)| out.extend_from_slice(text));
        out.extend_from_slice(b"\r\n");
    }

    pub(super) fn outcome(&self, is_fresh: bool) -> CacheOutcome {
        match self.forward {
            None if is_fresh => CacheOutcome::Hit,
            None => CacheOutcome::Stale,
            Some(Forward::Bypass | Forward::Method) => CacheOutcome::Bypass,
            Some(_) if self.replaces_error => CacheOutcome::Stale,
            Some(_) if self.is_collapsed => CacheOutcome::Collapsed,
            Some(_) if self.forward_status == Some(304) => CacheOutcome::Revalidated,
            Some(_) => CacheOutcome::Miss,
        }
    }
}
