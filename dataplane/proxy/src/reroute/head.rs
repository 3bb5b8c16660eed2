//! Writes the head of a request that is routed again. It is then parsed like a client's.

use http_codec::{Fields, Framing, KnownHeader, Method, RequestHead, Version};

use crate::auth::RuleAuth;
use crate::views::RequestTarget;

/// What a request takes along to its next rule.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Payload {
    /// Its method and its body.
    #[default]
    Kept,
    /// Only its method.
    WithoutBody,
    /// Neither: it becomes a GET, unless it is a HEAD.
    Get,
}

impl Payload {
    pub(super) fn changes_method(self, method: Method) -> bool {
        self == Self::Get && !matches!(method, Method::Get | Method::Head)
    }
}

/// The differences between a request's head for one rule and for the next.
pub(super) struct HeadChange<'a> {
    pub(super) target: RequestTarget<'a>,
    pub(super) payload: Payload,
    /// Whether the response will get another status, and so must have the whole body.
    pub(super) is_unconditional: bool,
}

impl HeadChange<'_> {
    /// Appends the new head. It lacks the headers that only a service of `auth` may set, since the
    /// next rule may rely on that without having the policy itself.
    pub(super) fn write(
        &self,
        (bytes, head, fields): (&[u8], &RequestHead, &Fields),
        auth: &RuleAuth,
        out: &mut Vec<u8>,
    ) {
        let becomes_get = self.payload.changes_method(head.method);
        out.extend_from_slice(if becomes_get { b"GET" } else { head.name.of(bytes) });
        out.push(b' ');
        // Only OPTIONS can have the target `*`.
        match self.target.path {
            b"*" if becomes_get => out.push(b'/'),
            _ => self.target.write(out),
        }
        let is_old = head.version == Version::Http10;
        out.extend_from_slice(if is_old { b" HTTP/1.0\r\n" } else { b" HTTP/1.1\r\n" });
        let mut push = |name: &[u8], value: &[u8]| {
            [name, b":", value, b"\r\n"].iter().for_each(|part| out.extend_from_slice(part));
        };
        // An absolute target has named the host in place of this header.
        if fields.has(KnownHeader::Host) || !head.authority.is_empty() {
            push(b"Host", head.authority.of(bytes));
        }
        for field in fields.iter().filter(|field| self.keeps(field.known)) {
            let (name, value) = (field.name.of(bytes), field.value.of(bytes));
            if !auth.is_reserved_for_service(name) {
                push(name, value);
            } else if field.known == KnownHeader::Authorization
                || field.known == KnownHeader::Cookie
            {
                // The next rule's service needs the credentials, and no backend gets a hop-by-hop header.
                push(name, value);
                if !field.hop {
                    push(b"Connection", name);
                }
            }
        }
        if self.payload == Payload::WithoutBody && head.body != Framing::None {
            push(b"Content-Length", b"0");
        }
        out.extend_from_slice(b"\r\n");
    }

    fn keeps(&self, header: KnownHeader) -> bool {
        use KnownHeader as H;
        match header {
            H::Host => false,
            H::ContentLength
            | H::TransferEncoding
            | H::Trailer
            | H::Expect
            | H::ContentType
            | H::ContentEncoding
            | H::ContentRange
            | H::Upgrade => self.payload == Payload::Kept,
            H::Range
            | H::IfRange
            | H::IfMatch
            | H::IfNoneMatch
            | H::IfModifiedSince
            | H::IfUnmodifiedSince => !self.is_unconditional,
            _ => true,
        }
    }
}
