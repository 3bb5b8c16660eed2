//! Decides whether a backend connection is reused, and by whom. It touches no connection.
//!
//! NTLM and Negotiate authenticate a connection instead of a request (RFC 4559 section 6), so a
//! connection that has carried either of them must never serve another client.

#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicU64, Ordering};

use base::time::Nanos;
use http_codec::{Fields, Framing, KnownHeader, Method, ResponseHead};
use routing::config::ConnectionReuse;

use crate::exchange::Exchange;
use crate::filter::RequestEdits;

/// A backend that closes a connection sooner than this does not do so because of an idle timeout.
const MIN_IDLE_TIME: Nanos = Nanos(100 * Nanos::MILLISECOND.0);
/// How long before a backend's idle timeout its connections stop being reused.
const IDLE_MARGIN: Nanos = Nanos::SECOND;

/// The facts about one attempt that decide which connection it takes, and who gets that next.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Reuse {
    /// The strictest policy of the backends that the request was sent to.
    policy: ConnectionReuse,
    /// Whether the backend gets an `Authorization` header with NTLM or Negotiate.
    has_credentials: bool,
    /// Whether the attempt's connection has carried NTLM or Negotiate.
    is_authenticated: bool,
    /// Whether the backend speaks FastCGI, where an idle connection would block a worker.
    is_fastcgi: bool,
}

/// The requests that a backend connection may carry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    AnyClient,
    OneClient,
    OneRequest,
}

/// What the head of an HTTP/1 response says about its connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Persistence {
    /// The connection may be idle for this long.
    KeepAlive(Nanos),
    /// The backend closes the connection.
    Close,
    /// The backend may close the connection or send more bytes, without having said so.
    Doubtful,
    /// No final head has arrived, or the connection has ended.
    #[default]
    Unknown,
}

/// What becomes of an HTTP/1 connection after a complete exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Any client may use the connection, within this idle timeout.
    Share(Nanos),
    /// Only the connection's own client may use it, within this idle timeout.
    KeepPrivate(Nanos),
    /// The backend is about to close. The side that closes first holds its port for a minute.
    AwaitClose,
    /// A FastCGI script works on after its response, and gets `responseTimeout` to end.
    AwaitScript,
    /// The backend has responded early, and may still be reading the upload. It closes after that.
    HalfClose,
    /// A reset frees the local port at once, which matters while a backend fails every request.
    Reset,
    Close,
}

impl Reuse {
    /// Judges the request that the backend gets: the client's headers after `edits`.
    #[inline]
    pub(crate) fn of_request(fields: &Fields, bytes: &[u8], edits: Option<&RequestEdits>) -> Self {
        let is_sent = fields.has(KnownHeader::Authorization)
            && edits.is_none_or(|edits| !edits.headers.removes(b"authorization"))
            && fields
                .forwarded(bytes, b"authorization")
                .any(|it| has_connection_scheme(it.of(bytes)));
        let is_added = edits.is_some_and(|edits| has_credentials(edits.headers.added()));

        Self { has_credentials: is_sent || is_added, ..Self::default() }
    }

    /// Judges a request whose head is already serialized.
    pub(crate) fn of_head(head: &[u8]) -> Self {
        Self { has_credentials: has_credentials(head), ..Self::default() }
    }

    /// The facts for a request to a FastCGI backend.
    pub(crate) fn of_fastcgi() -> Self {
        Self { is_fastcgi: true, ..Self::default() }
    }

    #[inline]
    pub(crate) fn is_fastcgi(self) -> bool {
        self.is_fastcgi
    }

    /// Begins an attempt at a backend with this policy.
    #[inline]
    pub(crate) fn begin_attempt(&mut self, policy: ConnectionReuse) {
        self.policy = self.policy.max(policy);
        self.is_authenticated = self.has_credentials;
    }

    /// Records that the attempt's connection has carried NTLM or Negotiate before.
    pub(crate) fn set_authenticated(&mut self) {
        self.is_authenticated = true;
    }

    /// Looks for a challenge of NTLM or Negotiate in a response head.
    #[inline]
    pub(crate) fn note_response(&mut self, fields: &Fields, bytes: &[u8]) {
        if fields.has(KnownHeader::WwwAuthenticate) {
            let mut challenges = fields.all(KnownHeader::WwwAuthenticate);
            self.is_authenticated |= challenges.any(|it| has_connection_scheme(it.of(bytes)));
        }
    }

    /// Whether the response may depend on who has authenticated the connection.
    pub(crate) fn is_authenticated(self) -> bool {
        self.is_authenticated
    }

    #[inline]
    pub(crate) fn scope(self) -> Scope {
        match self.policy {
            _ if self.is_fastcgi => Scope::OneRequest,
            ConnectionReuse::Shared if !self.is_authenticated => Scope::AnyClient,
            // A handshake takes several requests on one connection, so it also overrides `never`.
            ConnectionReuse::Never if !self.is_authenticated => Scope::OneRequest,
            _ => Scope::OneClient,
        }
    }

    /// Decides about the HTTP/1 connection of an attempt whose request and response are complete.
    #[inline]
    pub(crate) fn verdict(self, persistence: Persistence) -> Verdict {
        match (persistence, self.scope()) {
            (Persistence::KeepAlive(timeout), Scope::AnyClient) => Verdict::Share(timeout),
            (Persistence::KeepAlive(timeout), Scope::OneClient) => Verdict::KeepPrivate(timeout),
            (Persistence::KeepAlive(_), Scope::OneRequest) => Verdict::Reset,
            (Persistence::Doubtful, _) => Verdict::Reset,
            (Persistence::Close, _) => Verdict::AwaitClose,
            (Persistence::Unknown, _) => Verdict::Close,
        }
    }
}

impl Persistence {
    /// Judges the final response head of an exchange.
    ///
    /// Uvicorn closes a connection after the 500 for an exception. Gunicorn sends the body that the
    /// application has produced even after HEAD, 204 and 304.
    #[inline]
    pub(crate) fn of(
        head: &ResponseHead,
        fields: &Fields,
        exchange: &Exchange,
        idle: Nanos,
    ) -> Self {
        let method = exchange.request.head.method;
        let announces_body = || match head.length {
            _ if fields.has(KnownHeader::TransferEncoding) => true,
            Some(length) => length > 0,
            None => method == Method::Head && !matches!(head.status, 204 | 304),
        };

        let is_doubtful = head.status >= 500 || head.body == Framing::None && announces_body();

        // A reset would end the login of an authenticated connection, which serves only its own client
        // anyway. A sidecar judges its application itself.
        let is_exempt = || {
            let attempt = &exchange.attempt;
            attempt.reuse.is_authenticated || attempt.target.is_some_and(|target| target.is_mesh)
        };

        if !head.keep_alive {
            Self::Close
        } else if is_doubtful && !is_exempt() {
            Self::Doubtful
        } else {
            Self::KeepAlive(idle)
        }
    }
}

/// The time after which an endpoint has last closed an idle connection. All shards share it.
#[derive(Debug, Default)]
pub(crate) struct IdleTime(AtomicU64);

impl IdleTime {
    /// Records that the endpoint has closed a connection that was idle for `idle`.
    pub(crate) fn learn(&self, idle: Nanos) {
        if idle >= MIN_IDLE_TIME {
            self.0.store(idle.0, Ordering::Relaxed);
        }
    }

    /// Whether a request may be sent on a connection that has been idle for `idle`.
    #[inline]
    pub(crate) fn allows(&self, idle: Nanos) -> bool {
        let learnt = self.0.load(Ordering::Relaxed);
        learnt == 0 || idle.0 < learnt - (learnt / 2).min(IDLE_MARGIN.0)
    }

    /// Forgets the learnt time if a connection is still open after a much longer `idle`. That time
    /// then came from a restart of the backend.
    pub(crate) fn forget_if_disproved(&self, idle: Nanos) {
        if idle.0 > 2 * self.0.load(Ordering::Relaxed) + IDLE_MARGIN.0 {
            self.0.store(0, Ordering::Relaxed);
        }
    }
}

/// Whether header lines include an `Authorization` with NTLM or Negotiate.
fn has_credentials(lines: &[u8]) -> bool {
    const NAME: &[u8] = b"authorization:";
    let mut lines = lines.split(|byte| *byte == b'\n').map(|it| it.split_at_checked(NAME.len()));
    lines.any(|line| {
        line.is_some_and(|(name, value)| {
            name.eq_ignore_ascii_case(NAME) && has_connection_scheme(value)
        })
    })
}

/// Whether a list of challenges or credentials has a scheme that authenticates the connection. A
/// false match within a quoted string only keeps a connection from being shared.
fn has_connection_scheme(value: &[u8]) -> bool {
    value.split(|byte| *byte == b',').any(|member| {
        let member = member.trim_ascii_start();
        [&b"ntlm"[..], b"negotiate"].iter().any(|scheme| {
            member.get(..scheme.len()).is_some_and(|start| start.eq_ignore_ascii_case(scheme))
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schemes_that_authenticate_a_connection() {
        for value in ["NTLM", "negotiate YW5u", "Basic realm=\"a\", Negotiate", " NTLM\tabc"] {
            assert!(has_connection_scheme(value.as_bytes()), "{value}");
        }
        for value in ["", "Basic NTLM", "Bearer negotiate", "Digest realm=\"ntlm\""] {
            assert!(!has_connection_scheme(value.as_bytes()), "{value}");
        }

        assert!(has_credentials(b"GET / HTTP/1.1\r\nAUTHORIZATION: NTLM abc\r\n\r\n"));
        assert!(!has_credentials(b"GET / HTTP/1.1\r\nX-Authorization: NTLM abc\r\n\r\n"));
    }

    #[test]
    fn authentication_overrides_each_policy() {
        for (policy, scope) in [
            (ConnectionReuse::Shared, Scope::AnyClient),
            (ConnectionReuse::Private, Scope::OneClient),
            (ConnectionReuse::Never, Scope::OneRequest),
        ] {
            let mut reuse = Reuse::default();
            reuse.begin_attempt(policy);
            assert_eq!(reuse.scope(), scope);

            reuse.set_authenticated();
            assert_eq!(reuse.scope(), Scope::OneClient);
        }
    }

    #[test]
    fn the_idle_time_is_learnt_and_forgotten() {
        let ms = |count: u64| Nanos(count * Nanos::MILLISECOND.0);
        let time = IdleTime::default();
        time.learn(ms(10));
        assert!(time.allows(ms(10)));

        time.learn(ms(5_000));
        assert!(time.allows(ms(3_999)));
        time.forget_if_disproved(ms(11_000));
        assert!(!time.allows(ms(4_000)));

        time.forget_if_disproved(ms(11_001));
        assert!(time.allows(ms(5_000)));
    }
}
