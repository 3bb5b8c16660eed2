//! AccessPolicy rules and their evaluation. The types are stored unchanged in the compiled
//! configuration (an rkyv archive).

#![forbid(unsafe_code)]

use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;

use rkyv::{Archive, Deserialize, Serialize};

use crate::identity::Identity;
use crate::route::aliases::{Alias, escaped};

/// A network: `10.0.0.0/8`, or one address.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct Network {
    /// The network address. IPv4 is stored as IPv4-mapped IPv6.
    start: u128,
    mask: u128,
}

/// Identifies a host together with its settings for client certificates. A connection keeps the ID
/// of its handshake, so that it serves neither another host nor the same host with another CA.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ClientAuthId(pub u64);

/// One compiled AccessPolicy.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Access {
    /// `namespace/name` of the policy.
    pub policy: String,
    /// Whether `addresses` are compared with the connection's peer, even if that is a trusted proxy.
    pub uses_peer_address: bool,
    /// The policy's rules. The first matching rule decides.
    pub rules: Vec<AccessRule>,
    /// Whether requests that match no rule are allowed.
    pub allows_others: bool,
    /// Whether denials are only counted and logged.
    pub is_dry_run: bool,
    /// Whether the policy judges only the path that the client sent, and not a rewritten one.
    pub is_client_path_only: bool,
    /// Whether the policy also applies before the AuthPolicies.
    pub is_before_authentication: bool,
    /// If set, only TLS connections whose handshake had these settings may carry the requests.
    pub client_auth: Option<ClientAuthId>,
}

/// One rule of an AccessPolicy. An empty list matches everything.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct AccessRule {
    /// Whether matching requests are allowed.
    pub allows: bool,
    /// The client networks that the rule matches.
    pub addresses: Vec<Network>,
    /// The subject alternative names of the client's certificate that the rule matches, with `*` as
    /// a wildcard.
    pub identities: Vec<String>,
    /// The HTTP methods that the rule matches, case-sensitive.
    pub methods: Vec<String>,
    /// The normalized path prefixes that the rule matches.
    pub paths: Vec<String>,
    /// The authenticated callers that the rule matches, by consumer name: a token's subject, an API
    /// key's name or a user name. `*` matches any authenticated request.
    pub consumers: Vec<String>,
    /// The JWT claims that the request's token must all have, each with its accepted values.
    pub claims: Vec<(String, Vec<String>)>,
}

/// A request, as an [`AccessRule`] sees it.
pub struct Caller<'a> {
    /// The client's address.
    pub ip: IpAddr,
    /// The DNS names, URIs and mail addresses in the client's certificate.
    pub identities: &'a [Box<str>],
    /// The client's identity as established by the AuthPolicies.
    pub identity: &'a Identity,
    /// The request method.
    pub method: &'a [u8],
    /// The path to check: the normalized request path, or what a backend might resolve it to, such
    /// as `/admin/x` for `//admin/x`.
    pub path: &'a [u8],
    /// The normalized request path that is forwarded to the backend, even while `path` holds an
    /// alternative interpretation of it.
    pub original_path: &'a [u8],
}

fn bits(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().to_bits(),
        IpAddr::V6(ip) => ip.to_bits(),
    }
}

impl Network {
    /// Whether the network contains `ip`.
    #[must_use]
    pub fn has(&self, ip: IpAddr) -> bool {
        bits(ip) & self.mask == self.start
    }
}

impl FromStr for Network {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || format!("expected a network as in 10.0.0.0/8, or an address, not '{text}'");
        let (address, len) = match text.split_once('/') {
            Some((address, len)) => (address, Some(len)),
            None => (text, None),
        };
        let address: IpAddr = address.parse().map_err(|_| wrong())?;
        let max = if address.is_ipv4() { 32 } else { 128 };
        let len = len.map_or(Ok(max), |len| len.parse::<u32>().map_err(|_| wrong()))?;
        if len > max {
            return Err(wrong());
        }
        let mask = u128::MAX.checked_shl(max - len).unwrap_or(0);
        // The mask also covers the IPv4-mapped prefix.
        let start = bits(address) & mask;
        if start != bits(address) {
            let ip = Ipv6Addr::from_bits(start).to_canonical();
            return Err(format!("expected the beginning of the network, {ip}/{len}, not '{text}'"));
        }
        Ok(Self { start, mask })
    }
}

impl Access {
    /// Whether a request may pass.
    pub fn allows(&self, caller: &Caller<'_>) -> bool {
        self.matching_rule(caller)
            .map_or(self.allows_others, |position| self.rules[position].allows)
    }

    /// The index of the first policy rule that matches a request. `None` if none does, so that the
    /// default action applies.
    pub fn matching_rule(&self, caller: &Caller<'_>) -> Option<usize> {
        self.rules.iter().position(|rule| rule.fits(caller))
    }

    /// Whether a rule of the policy depends on the result of authentication.
    pub fn uses_identity(&self) -> bool {
        self.rules.iter().any(|rule| !rule.consumers.is_empty() || !rule.claims.is_empty())
    }

    /// Whether `path` equals or lies under one of the path prefixes in the policy's rules.
    pub fn names_path(&self, path: &[u8]) -> bool {
        let mut prefixes = self.rules.iter().flat_map(|rule| &rule.paths);
        prefixes.any(|prefix| is_below(path, prefix.as_bytes()))
    }
}

impl AccessRule {
    fn fits(&self, caller: &Caller<'_>) -> bool {
        // An allowed path such as `/m;v=1` is below its own spelling only, not below its aliases.
        let is_below = |prefix: &String| {
            let prefix = prefix.as_bytes();
            is_below(caller.path, prefix)
                || self.allows
                    && is_below(caller.original_path, prefix)
                    && !Alias::of(prefix).is_empty()
        };
        let has_identity =
            |pattern: &String| caller.identities.iter().any(|name| identity_matches(pattern, name));
        let identity = caller.identity;
        let is_consumer = |name: &String| {
            identity.is_authenticated() && (name == "*" || name.as_bytes() == identity.consumer())
        };
        let has_claim = |(name, values): &(String, Vec<String>)| {
            values.iter().any(|value| identity.has_claim(name.as_bytes(), value.as_bytes()))
        };
        let has = |list: usize, any: bool| list == 0 || any;
        has(self.addresses.len(), self.addresses.iter().any(|one| one.has(caller.ip)))
            && has(self.methods.len(), self.methods.iter().any(|it| it.as_bytes() == caller.method))
            && has(self.paths.len(), self.paths.iter().any(is_below))
            && has(self.identities.len(), self.identities.iter().any(has_identity))
            && has(self.consumers.len(), self.consumers.iter().any(is_consumer))
            && self.claims.iter().all(has_claim)
    }
}

/// Whether `path` equals `prefix` or lies under it. A percent-encoded byte matches the plain byte,
/// except for `/`.
pub fn is_below(mut path: &[u8], prefix: &[u8]) -> bool {
    fn next(text: &[u8]) -> Option<(u8, &[u8])> {
        match escaped(text).filter(|byte| *byte != b'/') {
            Some(byte) => Some((byte, &text[3..])),
            None => text.split_first().map(|(byte, rest)| (*byte, rest)),
        }
    }
    let mut prefix = prefix.strip_suffix(b"/").unwrap_or(prefix);
    while let Some((expected, rest)) = next(prefix) {
        match next(path) {
            Some((byte, tail)) if byte == expected => (path, prefix) = (tail, rest),
            _ => return false,
        }
    }
    matches!(path, [] | [b'/', ..])
}

/// Whether a name from a certificate matches a pattern in which `*` stands for any text.
///
/// The name and the pattern must be of the same kind (DNS name, URI or email address), so that
/// `*.example.com` matches only DNS names.
fn identity_matches(pattern: &str, name: &str) -> bool {
    let kind = |text: &str| (text.contains(':'), text.contains('@') && !text.contains(':'));
    if kind(pattern) != kind(name) {
        return pattern == "*";
    }
    let is_dns_name = kind(name) == (false, false);
    let same = |a: &[u8], b: &[u8]| if is_dns_name { a.eq_ignore_ascii_case(b) } else { a == b };
    let mut parts = pattern.as_bytes().split(|byte| *byte == b'*');
    let (first, name) = (parts.next().unwrap_or_default(), name.as_bytes());
    let Some(last) = parts.next_back() else { return same(first, name) };
    let Some(end) = name.len().checked_sub(last.len()).filter(|end| *end >= first.len()) else {
        return false;
    };
    let mut middle = &name[first.len()..end];
    same(first, &name[..first.len()])
        && same(last, &name[end..])
        && parts.filter(|part| !part.is_empty()).all(|part| {
            let found = middle.windows(part.len()).position(|window| same(window, part));
            found.inspect(|at| middle = &middle[at + part.len()..]).is_some()
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcards_in_identities() {
        for (pattern, name, expected) in [
            ("spiffe://a.org/guest/*", "spiffe://a.org/guest/x/y", true),
            ("spiffe://a.org/guest/*", "spiffe://a.org/guests", false),
            ("spiffe://a.org/ns/*/sa/*", "spiffe://a.org/ns/x/sa/y", true),
            ("spiffe://a.org/ns/*/sa/*", "spiffe://a.org/ns/x/y", false),
            ("spiffe://a.org/web", "spiffe://a.org/Web", false),
            ("*.a.org", "WEB.A.org", true),
            ("*.a.org", "a.org", false),
            ("*.a.org", "spiffe://b.org/x.a.org", false),
            ("*.a.org", "x@y.a.org", false),
            ("*@a.org", "x@a.org", true),
            ("a*a", "a", false),
            ("*", "spiffe://a.org/web", true),
        ] {
            assert_eq!(identity_matches(pattern, name), expected, "{pattern} {name}");
        }
    }

    #[test]
    fn escapes_do_not_hide_a_path() {
        assert!(is_below(b"/a{b/c", b"/a%7Bb") && is_below(b"/a%3Ab", b"/a:b"));
        assert!(!is_below(b"/a%2Fb", b"/a") && !is_below(b"/ab", b"/a"));
    }

    fn words(list: &[&str]) -> Vec<String> {
        list.iter().map(|word| (*word).to_owned()).collect()
    }

    #[test]
    fn networks_parse_and_reject_host_bits() {
        let has =
            |network: &str, ip: &str| network.parse::<Network>().unwrap().has(ip.parse().unwrap());
        assert!(has("10.0.0.0/8", "10.9.8.7") && !has("10.0.0.0/8", "11.0.0.1"));
        assert!(has("0.0.0.0/0", "192.0.2.1") && !has("0.0.0.0/0", "2001:db8::1"));
        assert!(has("::/0", "2001:db8::1") && has("192.0.2.7", "192.0.2.7"));
        for wrong in ["", "10.0.0.1/8", "10.0.0.0/33", "10.0.0.0/", "host"] {
            assert!(wrong.parse::<Network>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_first_rule_that_fits_decides() {
        let admin = AccessRule { paths: words(&["/admin/"]), ..AccessRule::default() };
        let rules = vec![
            AccessRule {
                allows: true,
                addresses: vec!["10.0.0.0/8".parse().unwrap()],
                methods: words(&["GET"]),
                ..admin.clone()
            },
            AccessRule { allows: true, identities: words(&["ops"]), ..admin.clone() },
            admin,
            AccessRule { allows: true, methods: words(&["GET", "HEAD"]), ..AccessRule::default() },
        ];
        let access = Access { rules, ..Access::default() };
        for (ip, name, method, path, expected) in [
            ("10.0.0.1", "", "GET", "/admin/users", true),
            ("10.0.0.1", "", "GET", "/admin", true),
            ("10.0.0.1", "", "POST", "/admin", false),
            ("10.0.0.1", "ops", "POST", "/admin", true),
            ("192.0.2.1", "", "GET", "/admin", false),
            ("192.0.2.1", "", "GET", "/administration", true),
            ("192.0.2.1", "", "PUT", "/", false),
        ] {
            let caller = Caller {
                identity: &crate::identity::ANONYMOUS,
                ip: ip.parse().unwrap(),
                identities: &[name.into()],
                method: method.as_bytes(),
                path: path.as_bytes(),
                original_path: path.as_bytes(),
            };
            assert_eq!(access.allows(&caller), expected, "{ip} {name} {method} {path}");
        }
    }

    #[test]
    fn an_allowed_path_with_parameters_covers_only_its_own_aliases() {
        let rule =
            AccessRule { allows: true, paths: vec!["/m;v=1".into()], ..AccessRule::default() };
        let access = Access { rules: vec![rule], ..Access::default() };
        for (original_path, expected) in [(b"/m;v=1", true), (b"/m;v=2", false)] {
            let ip = [10, 0, 0, 1].into();
            let caller = Caller {
                identity: &crate::identity::ANONYMOUS,
                ip,
                identities: &[],
                method: b"GET",
                path: b"/m",
                original_path,
            };
            assert_eq!(access.allows(&caller), expected);
        }
    }
}
