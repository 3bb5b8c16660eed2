//! What a rule changes of requests and answers: the filters of Gateway API.
//!
//! Owns plain values, which are the same in the archive; the proxy makes a plan of them once for each
//! configuration. Decides only what a path becomes.

#![forbid(unsafe_code)]

use rkyv::{Archive, Deserialize, Serialize};

use super::access::Access;

/// What a rule does beside choosing a backend.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Filters {
    /// Of requests, before they go to a backend.
    pub request_headers: Vec<HeaderChange>,
    /// Of answers, before they go to a client.
    pub response_headers: Vec<HeaderChange>,
    /// The answer, instead of that of a backend.
    pub redirect: Option<Redirect>,
    /// What a backend is asked for instead.
    pub rewrite: Option<Rewrite>,
    /// Which pages of other origins may read answers.
    pub cors: Option<Cors>,
    /// Who may ask at all: every one of them has to agree.
    pub access: Vec<Access>,
    /// The position of the backend that gets copies, and of which share of the requests.
    pub mirror: Option<(u32, Share)>,
    /// The faults of the rule's backends, by their position.
    pub faults: Vec<(u32, Fault)>,
}

/// A part of all requests.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share {
    /// At most the denominator.
    pub numerator: u32,
    /// At least 1.
    pub denominator: u32,
}

impl Share {
    /// Whether a request with this random number belongs to the share.
    pub fn includes(self, random: u64) -> bool {
        ((random >> 32) * u64::from(self.denominator)) >> 32 < u64::from(self.numerator)
    }
}

/// Faults that are injected into the requests to a backend.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fault {
    /// Nanoseconds that requests wait.
    pub delay: Option<(u64, Share)>,
    /// The status with which the proxy responds itself.
    pub abort: Option<(u16, Share)>,
}

/// A change of a message's fields, whose names are in any case.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum HeaderChange {
    /// This value instead of all that there are.
    Set(String, String),
    /// This value after those that there are.
    Add(String, String),
    /// None.
    Remove(String),
}

/// What a path becomes.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum PathChange {
    /// This one.
    Full(String),
    /// The same with another beginning: what the path begins with, in normal form, and what stands there
    /// instead.
    Prefix(String, String),
}

/// Where a client is sent to. What is not said is as the client has asked.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Redirect {
    /// Whether to HTTPS.
    pub https: Option<bool>,
    /// A name.
    pub hostname: Option<String>,
    /// A port.
    pub port: Option<u16>,
    /// A path.
    pub path: Option<PathChange>,
    /// 301, 302, 303, 307 or 308.
    pub status: u16,
}

/// What a backend is asked for.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Rewrite {
    /// In the Host field.
    pub hostname: Option<String>,
    /// A path.
    pub path: Option<PathChange>,
}

/// Cross-origin resource sharing (the Fetch standard).
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Cors {
    /// As in `https://example.com`; one `*` stands for anything.
    pub origins: Vec<String>,
    /// Whether cookies may come along.
    pub credentials: bool,
    /// `*` alone for all.
    pub methods: Vec<String>,
    /// Fields of requests; `*` alone for all.
    pub headers: Vec<String>,
    /// Fields of answers that pages may read.
    pub exposed: Vec<String>,
    /// How long a browser may remember that.
    pub max_age_seconds: u32,
}

impl PathChange {
    /// Appends what a path in normal form becomes.
    pub fn apply(&self, path: &[u8], out: &mut Vec<u8>) {
        match self {
            Self::Full(whole) => out.extend_from_slice(whole.as_bytes()),
            Self::Prefix(from, to) => {
                let rest = path.get(from.trim_end_matches('/').len()..).unwrap_or_default();
                let start = out.len();
                out.extend_from_slice(to.trim_end_matches('/').as_bytes());
                out.extend_from_slice(rest);
                if out.len() == start {
                    out.push(b'/');
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The table of HTTPPathModifier in Gateway API.
    #[test]
    fn prefixes_are_replaced_in_whole_segments() {
        for (path, from, to, expect) in [
            ("/foo/bar", "/foo", "/xyz", "/xyz/bar"),
            ("/foo/bar", "/foo", "/xyz/", "/xyz/bar"),
            ("/foo/bar", "/foo/", "/xyz", "/xyz/bar"),
            ("/foo/bar", "/foo/", "/xyz/", "/xyz/bar"),
            ("/foo", "/foo", "/xyz", "/xyz"),
            ("/foo/", "/foo", "/xyz", "/xyz/"),
            ("/foo/bar", "/foo", "", "/bar"),
            ("/foo/", "/foo", "", "/"),
            ("/foo", "/foo", "", "/"),
            ("/foo/", "/foo", "/", "/"),
            ("/foo", "/foo", "/", "/"),
            ("/a", "/", "/b", "/b/a"),
        ] {
            let mut out = Vec::new();
            PathChange::Prefix(from.into(), to.into()).apply(path.as_bytes(), &mut out);
            assert_eq!(String::from_utf8_lossy(&out), expect, "{path} {from} {to}");
        }
    }
}
