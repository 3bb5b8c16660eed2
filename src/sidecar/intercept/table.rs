//! Writes the nftables rules of `corelane intercept`, in the syntax of `nft -f`.
//!
//! On a machine, a caller without an identity passes the firewall as if there were no sidecar, and
//! the program sees its address. The usual ways to intercept cannot do that:
//!
//! - A plain redirect happens before the firewall, which then judges the sidecar's port instead of
//!   the program's. firewalld even accepts every redirected connection. The sidecar then connects
//!   from the machine's own address, which programs trust.
//! - With TPROXY, the caller's connection and the sidecar's have the same addresses and the same
//!   destination port. A caller hangs if it picks a source port that the sidecar uses, too. The
//!   sidecar would also need CAP_NET_ADMIN, and the machine a routing rule.
//!
//! So the SYN is redirected *after* the firewall. Netfilter translates destinations only before
//! routing, so a copy of the SYN enters a second time, through loopback:
//!
//! ```text
//! SYN --> firewall --> admitted --> input (ip, ip6) --copy--> lo --> copies --> listeners --> prerouting --> sidecar
//! sidecar --> output --> postrouting --> lo --> program --> replies --> sidecar
//! ```
//!
//! Pods keep the plain redirect, since their NetworkPolicies act outside the pod. It is also the
//! fallback for a kernel that lacks `dup`, `socket` or conntrack zones.

use std::net::{IpAddr, Ipv4Addr};

use controlplane::mesh::{ADMIN_PORT, INBOUND_PORT, OUTBOUND_PORT, PortRanges, chosen_server_mark};
use driver::address_swap::{CALLER_PORT, REPLY_TTL, REQUEST_TTL};

use super::Rules;
use crate::sidecar::sockets::DNS_PORT;

const NAME: &str = "corelane";
const VIRTUAL_NETWORK: Ipv4Addr = Ipv4Addr::new(240, 240, 0, 0);
/// The conntrack zone of the sidecar's DNS queries.
const QUERY_ZONE: u16 = 15_053;

/// The packet mark of a SYN that the firewall has admitted, and of its copy. The marks leave alone
/// the bits that Kubernetes uses.
const ADMITTED: &str = "0x3a9c0000";
/// The packet mark of such a SYN or copy once the program is known to listen. It goes to [`CALLER_PORT`].
const TO_CALLER_PORT: &str = "0x3a9d0000";
/// The packet mark of a copy that goes to [`INBOUND_PORT`].
const TO_INBOUND_PORT: &str = "0x3a9e0000";

/// The script that removes all tables.
pub(super) fn removal() -> String {
    ["inet", "ip", "ip6"].map(delete).concat()
}

/// The script that gives a pod its table, and fails if it has one.
pub(super) fn creation(rules: &Rules) -> String {
    let table = Tables::new(rules, &[]).map(|tables| tables.redirect_table());
    format!("create table inet {NAME}\n{}", table.unwrap_or_default())
}

/// Builds the scripts that replace the tables of a network namespace.
pub(super) struct Tables<'a> {
    rules: &'a Rules,
    /// The sidecar's user.
    user: u32,
    name_servers: &'a [IpAddr],
}

impl<'a> Tables<'a> {
    /// Returns `None` if `rules` has no user.
    pub(super) fn new(rules: &'a Rules, name_servers: &'a [IpAddr]) -> Option<Self> {
        Some(Self { rules, user: rules.user?, name_servers })
    }

    /// The script for a kernel that has all parts. Only pods intercept all ports.
    pub(super) fn preferred(&self) -> String {
        if self.rules.all_ports {
            return self.plain_redirect();
        }

        let mut script = removal();
        script += &table("inet", &(self.outbound_chains() + &self.inbound_chains()));

        if !self.rules.port.is_empty() {
            script += &copying_table("ip", "127.0.0.1");
            script += &copying_table("ip6", "::1");
        }
        script
    }

    /// The script with the table of release 0.5.0. It makes the tables `ip` and `ip6` ineffective.
    pub(super) fn plain_redirect(&self) -> String {
        delete("inet") + &self.redirect_table()
    }

    fn redirect_table(&self) -> String {
        let redirect =
            |port| format!("fib daddr type local tcp dport {port} redirect to :{INBOUND_PORT}");
        let mut inbound: Vec<_> = self.rules.port.iter().map(redirect).collect();
        if self.rules.all_ports {
            inbound.push(format!("tcp dport {{ {INBOUND_PORT}, {ADMIN_PORT} }} return"));
            inbound.extend(skip(&self.rules.skip_inbound_ports));
            inbound
                .push(format!("fib daddr type local meta l4proto tcp redirect to :{INBOUND_PORT}"));
        }

        let mut chains = chain("output", "nat hook output priority -100", &self.outbound_rules());
        chains += &chain("prerouting", "nat hook prerouting priority -100", &inbound);

        let marks = self.name_server_marks();
        if !marks.is_empty() {
            chains += &chain("postrouting", "nat hook postrouting priority 100", &marks);
        }
        table("inet", &chains)
    }

    /// The chains for the packets that the machine's own processes send.
    fn outbound_chains(&self) -> String {
        let sidecar = format!("meta skuid {}", self.user);
        let swap_v4 = format!("{sidecar} meta l4proto tcp ip ttl {REQUEST_TTL}");
        let swap_v6 = format!("{sidecar} meta l4proto tcp ip6 hoplimit {REQUEST_TTL}");
        let swapped_reply =
            "iif lo meta l4proto tcp ct direction reply ct status snat ct status dnat";

        // `queries`: the sidecar's DNS queries leave conntrack entries without a redirect. In a shared
        // zone, a later query of the program from the same port would match one, and bypass the sidecar.
        let queries = [format!("{sidecar} udp dport 53 ct original zone set {QUERY_ZONE}")];

        // `output` redirects the program's connections. The sidecar cannot bind a caller's address, so it
        // dials that address from the program's. `output` and `postrouting` each swap one of the two.
        let mut output = vec![
            format!("{swap_v4} dnat ip to ip saddr"),
            format!("{swap_v6} dnat ip6 to ip6 saddr"),
        ];
        output.extend(self.outbound_rules());

        let mut postrouting = vec![
            format!("{swap_v4} snat ip to ct original ip daddr"),
            format!("{swap_v6} snat ip6 to ct original ip6 daddr"),
        ];
        postrouting.extend(self.name_server_marks());

        // `replies`: that socket of the sidecar accepts only this TTL, as proof of the swap.
        let replies = [
            format!("{swapped_reply} ip ttl set {REPLY_TTL}"),
            format!("{swapped_reply} ip6 hoplimit set {REPLY_TTL}"),
        ];

        // `unserved`: the sidecar passes a port that no Service has through, to the default route.
        let unserved =
            [format!("ip daddr {VIRTUAL_NETWORK}/16 meta l4proto tcp reject with tcp reset")];

        [
            chain("queries", "filter hook output priority -300", &queries),
            chain("output", "nat hook output priority -110", &output),
            chain("unserved", "filter hook output priority -10", &unserved),
            chain("postrouting", "nat hook postrouting priority 90", &postrouting),
            chain("replies", "filter hook input priority 1000", &replies),
        ]
        .concat()
    }

    /// The chains for the connections of other machines to `--port`.
    fn inbound_chains(&self) -> String {
        if self.rules.port.is_empty() {
            return String::new();
        }
        let ports: Vec<_> = self.rules.port.iter().map(u16::to_string).collect();
        let ports = format!("{{ {} }}", ports.join(", "));
        let to_program = format!("iif != lo tcp dport {ports}");
        let syn = "tcp flags & (syn | ack) == syn";
        let marks = format!("{{ {ADMITTED}, {TO_CALLER_PORT} }}");

        // `retransmissions`: a caller repeats its SYN if the sidecar's backlog was full, or if its address is
        // link-local, which a reply to the copy cannot reach. Conntrack redirects that SYN at once. So it
        // gets the program's port back for the firewall, and `admitted` redirects it again.
        let retransmissions = [format!(
            "iif != lo {syn} tcp dport {{ {CALLER_PORT}, {INBOUND_PORT} }} \
             ct original proto-dst {ports} tcp dport set ct original proto-dst"
        )];

        // `admitted` runs after all firewalls, and marks a caller's SYN. Conntrack has changed its source
        // port if the sidecar uses the same one, so that is undone. A copy that still has the mark was not
        // redirected, and is refused as if there were no sidecar. Only here can `socket` find a program that is
        // bound to the caller's interface.
        let admitted = [
            format!("meta mark {marks} reject with tcp reset"),
            format!("ct status dnat {to_program} {syn} tcp dport set ct reply proto-src"),
            "ct status dnat accept".into(),
            format!(
                "{to_program} {syn} tcp sport set ct original proto-src meta mark set {ADMITTED}"
            ),
            format!("meta mark {ADMITTED} socket wildcard <= 1 meta mark set {TO_CALLER_PORT}"),
        ];

        // `copies`: a copy is untracked, and setting its zone tracks it again. The connection's later
        // packets follow that conntrack entry.
        let copies = [format!("iif lo meta mark {marks} ct zone set 0")];

        // `listeners` chooses where a copy goes. With the source port 0, `socket` finds only listeners. Unless
        // the program listens on the dialled address, the mark stays, and the caller can try its next address.
        // A sidecar of release 0.5.0, or one with `--expose-loopback`, does not listen on the caller port.
        // The machine's own rules may have overwritten the mark, so the chain runs after them and restores it:
        // other packets on loopback were confirmed by conntrack on their way out.
        let listeners = [
            format!(
                "iif lo tcp dport {ports} {syn} ct status & confirmed == 0 \
                 meta mark != {TO_CALLER_PORT} meta mark set {ADMITTED}"
            ),
            format!("meta mark != {marks} accept"),
            "tcp sport set 0".into(),
            format!("socket wildcard <= 1 meta mark set {TO_CALLER_PORT}"),
            format!("tcp dport set {CALLER_PORT}"),
            "socket wildcard 1 goto restore".into(),
            format!("meta mark set {TO_INBOUND_PORT} goto restore"),
        ];

        // `restore` undoes the changes that `listeners` has made for its lookups.
        let restore = "  chain restore {\n    tcp sport set ct original proto-src \
                       tcp dport set ct original proto-dst\n  }\n";

        // `prerouting` redirects the copy. Its last rule changes nothing, but keeps later NAT rules from
        // taking the original SYN past the sidecar.
        let redirect = |mark, port| {
            format!("meta l4proto tcp meta mark {mark} meta mark set 0 dnat to :{port}")
        };
        let prerouting = [
            redirect(TO_CALLER_PORT, CALLER_PORT),
            redirect(TO_INBOUND_PORT, INBOUND_PORT),
            format!("{to_program} fib daddr type local dnat to :tcp dport"),
        ];

        [
            chain("admitted", "filter hook input priority 1000", &admitted),
            chain("copies", "filter hook prerouting priority -350", &copies),
            chain("listeners", "filter hook prerouting priority -111", &listeners),
            restore.into(),
            chain("prerouting", "nat hook prerouting priority -110", &prerouting),
            chain("retransmissions", "filter hook prerouting priority -99", &retransmissions),
        ]
        .concat()
    }

    /// The rules that redirect the program's queries and connections.
    fn outbound_rules(&self) -> Vec<String> {
        let mut rules = vec![format!("meta skuid {} return", self.user)];
        for server in self.name_servers {
            let family = if server.is_ipv4() { "ip" } else { "ip6" };
            rules.push(format!("{family} daddr {server} udp dport 53 redirect to :{DNS_PORT}"));
        }

        let redirect = format!("meta l4proto tcp redirect to :{OUTBOUND_PORT}");
        rules.push(format!("ip daddr {VIRTUAL_NETWORK}/16 {redirect}"));
        if self.rules.all {
            rules.extend(skip(&self.rules.skip_outbound_ports));
            rules.push(format!("fib daddr type != local {redirect}"));
        }
        rules
    }

    /// The rules that tell the sidecar to which server a redirected query was sent. IPv6 has no spare
    /// loopback addresses for that.
    fn name_server_marks(&self) -> Vec<String> {
        // A single server needs no mark.
        if self.name_servers.len() < 2 {
            return Vec::new();
        }

        let mark = |(index, server): (u8, &IpAddr)| {
            let source = chosen_server_mark(index);
            format!(
                "ct status dnat ct original ip daddr {server} udp dport {DNS_PORT} snat ip to {source}"
            )
        };
        let servers = (0..=u8::MAX).zip(self.name_servers).filter(|(_, server)| server.is_ipv4());
        servers.map(mark).collect()
    }
}

/// The table whose chain `input` replaces an admitted SYN by a copy on loopback. The family `inet`
/// has no `dup`.
fn copying_table(family: &str, loopback: &str) -> String {
    let rule =
        format!("meta mark {{ {ADMITTED}, {TO_CALLER_PORT} }} dup to {loopback} device lo drop");
    table(family, &chain("input", "filter hook input priority 1001", &[rule]))
}

/// Declaring the table first lets the deletion succeed if there was none.
fn delete(family: &str) -> String {
    format!("table {family} {NAME}\ndelete table {family} {NAME}\n")
}

fn table(family: &str, chains: &str) -> String {
    format!("table {family} {NAME} {{\n{chains}}}\n")
}

fn chain(name: &str, kind: &str, rules: &[String]) -> String {
    let rules: String = rules.iter().map(|rule| format!("    {rule}\n")).collect();
    format!("  chain {name} {{\n    type {kind}; policy accept;\n{rules}  }}\n")
}

/// Builds the nft rules that exempt `ports` from interception: one per range, since nft rejects a
/// set with overlapping ranges.
fn skip(ports: &Option<PortRanges>) -> impl Iterator<Item = String> {
    let ranges = ports.iter().flat_map(PortRanges::ranges);
    ranges.map(|range| match range.into_inner() {
        (first, last) if first == last => format!("tcp dport {first} return"),
        (first, last) => format!("tcp dport {first}-{last} return"),
    })
}
