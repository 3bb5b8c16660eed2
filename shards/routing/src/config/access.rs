//! Who may ask a route for what.
//!
//! Owns plain values, which are the same in the archive, and the decision. Sees a request as a few texts.

#![forbid(unsafe_code)]

use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;

use rkyv::{Archive, Deserialize, Serialize};

/// A network: `10.0.0.0/8`, or one address.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct Network {
    /// IPv4 as it is mapped into IPv6.
    start: u128,
    mask: u128,
}

/// What an AccessPolicy says for a rule.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Access {
    /// `namespace/name` of the policy.
    pub policy: String,
    /// The first one that a request fits decides.
    pub rules: Vec<AccessRule>,
    /// What becomes of those that fit none.
    pub allows_others: bool,
    /// Whether what it refuses is only counted.
    pub is_dry_run: bool,
}

/// Some requests. An empty list stands for any.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct AccessRule {
    /// Whether they may pass.
    pub allows: bool,
    /// Where they come from.
    pub addresses: Vec<Network>,
    /// Names in the client's certificate.
    pub identities: Vec<String>,
    /// As they are written.
    pub methods: Vec<String>,
    /// These paths and what is below them, in normal form.
    pub paths: Vec<String>,
}

/// A request, as an [`AccessRule`] sees it.
pub struct Caller<'a, I> {
    /// Who asks.
    pub ip: IpAddr,
    /// Whether the client's certificate has a name.
    pub has_identity: I,
    /// The method.
    pub method: &'a [u8],
    /// The path in normal form.
    pub path: &'a [u8],
}

fn bits(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().to_bits(),
        IpAddr::V6(ip) => ip.to_bits(),
    }
}

impl Network {
    /// Whether an address is in it.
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
        let most = if address.is_ipv4() { 32 } else { 128 };
        let len = len.map_or(Ok(most), |len| len.parse::<u32>().map_err(|_| wrong()))?;
        if len > most {
            return Err(wrong());
        }
        let mask = u128::MAX.checked_shl(most - len).unwrap_or(0);
        // What is before an address of IPv4 counts as well.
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
    pub fn allows(&self, caller: &Caller<'_, impl Fn(&str) -> bool>) -> bool {
        let rule = self.rules.iter().find(|rule| rule.fits(caller));
        rule.map_or(self.allows_others, |rule| rule.allows)
    }
}

impl AccessRule {
    fn fits(&self, caller: &Caller<'_, impl Fn(&str) -> bool>) -> bool {
        let is_below = |path: &String| {
            // In normal form there is one slash at the end at the most.
            let path = path.as_bytes();
            let rest = caller.path.strip_prefix(path.strip_suffix(b"/").unwrap_or(path));
            rest.is_some_and(|rest| rest.is_empty() || rest[0] == b'/')
        };
        let has = |list: usize, any: bool| list == 0 || any;
        has(self.addresses.len(), self.addresses.iter().any(|one| one.has(caller.ip)))
            && has(self.methods.len(), self.methods.iter().any(|it| it.as_bytes() == caller.method))
            && has(self.paths.len(), self.paths.iter().any(is_below))
            && has(
                self.identities.len(),
                self.identities.iter().any(|it| (caller.has_identity)(it)),
            )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(list: &[&str]) -> Vec<String> {
        list.iter().map(|word| (*word).to_owned()).collect()
    }

    #[test]
    fn networks_are_written_from_their_beginning() {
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
                ip: ip.parse().unwrap(),
                has_identity: |wanted: &str| wanted == name,
                method: method.as_bytes(),
                path: path.as_bytes(),
            };
            assert_eq!(access.allows(&caller), expected, "{ip} {name} {method} {path}");
        }
    }
}
