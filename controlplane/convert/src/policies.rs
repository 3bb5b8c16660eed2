//! Writes the policies of converted rules: access lists, authentication and rate limits.

use std::collections::HashMap;
use std::fmt::{Debug, Write as _};
use std::net::Ipv4Addr;

use routing::config::access::Network;

use super::header_filters::{header, header_value};
use super::model::{AccessList, Action, Auth, ForwardAuth, Handler, Limit};
use super::trust::AddressSource;
use super::yaml::{filled, flag, list, map, quoted, texts};

/// Neither nginx nor Caddy applies the access rules of another path to the result of a rewrite.
const CLIENT_PATH_ONLY: &str = "  clientPathOnly: true\n";

/// The `targetRefs` of each generated policy: the route rules that the policy applies to.
#[derive(Default)]
pub(super) struct Policies<'a> {
    access: DistinctPolicies<AccessList>,
    auth: DistinctPolicies<&'a Auth>,
    limits: DistinctPolicies<&'a Limit>,
}

/// The policies of one kind, in the order of their first use, each with its targets.
struct DistinctPolicies<P> {
    list: Vec<(P, Vec<String>)>,
    /// The position of each policy in `list`, by its debug text, which has all its fields.
    positions: HashMap<String, usize>,
}

impl<P> Default for DistinctPolicies<P> {
    fn default() -> Self {
        Self { list: Vec::new(), positions: HashMap::new() }
    }
}

impl<P: Debug> DistinctPolicies<P> {
    /// Adds `target` to a policy. All policies of one target must be attached before those of the next.
    fn attach(&mut self, policy: P, target: &str) {
        let position = *self.positions.entry(format!("{policy:?}")).or_insert(self.list.len());
        if position == self.list.len() {
            self.list.push((policy, Vec::new()));
        }

        let (_, targets) = &mut self.list[position];
        if targets.last().is_none_or(|last| last != target) {
            targets.push(target.into());
        }
    }
}

/// Keeps IPv6 networks such as `::/0` from matching IPv4 clients, as they would in an AccessPolicy.
fn with_separate_families(entries: &[(bool, Option<String>)]) -> Vec<(bool, Option<String>)> {
    let end = entries.iter().position(|(_, network)| network.is_none()).unwrap_or(entries.len());
    let (listed, default) = entries.split_at(end);
    let is_v6 = |entry: &&(bool, Option<String>)| entry.1.iter().any(|it| it.contains(':'));
    let has_v4 = |text: &String| {
        text.parse::<Network>().is_ok_and(|it| it.has(Ipv4Addr::UNSPECIFIED.into()))
    };
    if !listed.iter().filter(is_v6).flat_map(|(_, network)| network).any(has_v4) {
        return entries.into();
    }
    let (v6, v4): (Vec<_>, Vec<_>) = listed.iter().partition(is_v6);
    let other_v4 = (default.first().is_none_or(|(allows, _)| *allows), Some("0.0.0.0/0".into()));
    v4.into_iter().chain([&other_v4]).chain(v6).chain(default).cloned().collect()
}

fn head(kind: &str, name: String, targets: &[String]) -> String {
    let targets = list(targets.iter().cloned());
    format!(
        "---\napiVersion: corelane.dev/v1\nkind: {kind}\nmetadata: {{name: {name}}}\nspec:\n  targetRefs: {targets}\n"
    )
}

fn write_auth(out: &mut String, name: &str, auth: &Auth, targets: &[String]) {
    *out += &head("AuthPolicy", name.into(), targets);
    *out += CLIENT_PATH_ONLY;
    let _ = match auth {
        Auth::Basic { realm, users } => write!(
            out,
            "  basic: {{secretRef: {{name: {name}}}, realm: {}}}\n---\napiVersion: v1\nkind: Secret\n\
             metadata: {{name: {name}}}\nstringData: {{htpasswd: {}}}\n",
            quoted(realm),
            quoted(&(users.join("\n") + "\n"))
        ),
        Auth::Forward(ForwardAuth { url, request_headers, response_headers, passes_cookies }) => {
            let own = request_headers.iter().map(|(name, value)| header(name, header_value(value)));
            let settings = map([
                ("url", Some(quoted(url))),
                ("requestHeaders", filled(own)),
                ("responseHeaders", texts(response_headers)),
                ("passCookies", flag(*passes_cookies)),
                ("clientPathOnly", flag(true)),
                ("timeout", Some("60s".into())),
            ]);
            writeln!(out, "  forward: {settings}")
        }
    };
}

impl<'a> Policies<'a> {
    /// Attaches the policies of an action to `target`. Returns whether it has any.
    pub(super) fn attach(&mut self, action: &'a Action, target: &str) -> bool {
        // A policy also denies the spellings of a path that backends treat alike.
        let denies = action.is_rejection() && action.handler == Handler::status(403);
        let access = match denies {
            true => vec![AccessList { entries: vec![(false, None)], ..AccessList::default() }],
            false => action.access.clone(),
        };
        access.into_iter().for_each(|list| self.access.attach(list, target));
        action.auth.iter().for_each(|auth| self.auth.attach(auth, target));
        action.limits.iter().for_each(|limit| self.limits.attach(limit, target));
        denies || action.has_policies()
    }

    pub(super) fn write(&self, out: &mut String, has_trusted_proxies: bool) {
        for ((auth, targets), n) in self.auth.list.iter().zip(1..) {
            write_auth(out, &format!("auth-{n}"), auth, targets);
        }
        let action = |allows: bool| if allows { "Allow" } else { "Deny" };
        for ((access, targets), n) in self.access.list.iter().zip(1..) {
            *out += &head("AccessPolicy", format!("access-{n}"), targets);
            *out += CLIENT_PATH_ONLY;
            let is_forwarded =
                (access.trust.as_ref()).is_some_and(|it| it.source != AddressSource::ProxyProtocol);
            if has_trusted_proxies && !is_forwarded && !access.denies_all() {
                *out += "  addressSource: Peer\n";
            }
            if access.precedes_auth {
                *out += "  beforeAuthentication: true\n";
            }
            let rules = with_separate_families(&access.entries);
            let listed = rules.iter().map_while(|(allows, network)| {
                Some(format!(
                    "{{action: {}, addresses: [{}]}}",
                    action(*allows),
                    quoted(network.as_ref()?)
                ))
            });
            let default = rules
                .iter()
                .find(|(_, network)| network.is_none())
                .is_none_or(|(allows, _)| *allows);
            let _ =
                write!(out, "  rules: {}\n  defaultAction: {}\n", list(listed), action(default));
        }
        for ((limit, targets), n) in self.limits.list.iter().zip(1..) {
            *out += &head("RateLimitPolicy", format!("limit-{n}"), targets);
            let _ = writeln!(out, "  limits: [{}]", limit_settings(limit, n));
        }
    }
}

fn limit_settings(limit: &Limit, number: u32) -> String {
    let Limit { name, rate, period, burst, key, precedes_auth } = limit;
    let name: String = name.chars().filter(char::is_ascii_alphanumeric).take(50).collect();
    // nginx does not count requests whose key is empty.
    let is_header = key.as_ref().is_some_and(|it| it.starts_with("header:"));
    map([
        ("name", Some(format!("{name}-{number}"))),
        ("rate", Some(rate.to_string())),
        ("period", Some((*period).into())),
        ("burst", Some(burst.to_string())),
        ("key", Some(list(key.as_deref().map(quoted)))),
        ("overrides", is_header.then(|| "[{values: [''], exempt: true}]".into())),
        ("beforeAuthentication", flag(*precedes_auth)),
    ])
}
