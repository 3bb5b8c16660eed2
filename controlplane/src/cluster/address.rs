//! Guesses this machine's address for other machines: that of the interface with the default route,
//! or of the only one. Reads `/proc/net` and sends no packet.

use std::net::Ipv4Addr;

/// This machine's IPv4 address. `None` without a network, or with several interfaces and no default
/// route.
pub(crate) fn own_address() -> Option<Ipv4Addr> {
    let read = |name: &str| std::fs::read_to_string(format!("/proc/net/{name}")).ok();
    find(&read("route")?, &read("fib_trie")?)
}

fn find(routes: &str, trie: &str) -> Option<Ipv4Addr> {
    // Columns: interface, destination, gateway, flags, two counters, metric, mask. Native byte
    // order.
    let routes: Vec<Vec<&str>> =
        routes.lines().skip(1).map(|line| line.split_whitespace().collect()).collect();
    let number = |route: &[&str], column: usize| u32::from_str_radix(route.get(column)?, 16).ok();
    let default = routes.iter().find(|route| number(route, 1) == Some(0));
    let only = || {
        let first = routes.first()?;
        routes.iter().all(|route| route.first() == first.first()).then_some(first)
    };
    let default = default.or_else(only)?;
    let networks = routes.iter().filter(|route| route.first() == default.first());
    let networks: Vec<(u32, u32)> = networks
        .filter_map(|route| Some((number(route, 1)?, number(route, 7)?)))
        .filter(|(_, mask)| *mask != 0)
        .collect();
    let is_near = |address: &Ipv4Addr| {
        let bits = u32::from_ne_bytes(address.octets());
        networks.iter().any(|(network, mask)| bits & mask == *network)
    };
    local_addresses(trie).find(is_near)
}

/// The local addresses in `fib_trie`: each `|-- ADDRESS` line that is followed by `/32 host LOCAL`.
fn local_addresses(trie: &str) -> impl Iterator<Item = Ipv4Addr> {
    let mut last = None;
    trie.lines().filter_map(move |line| {
        let line = line.trim();
        if let Some(address) = line.strip_prefix("|-- ") {
            last = address.parse().ok();
        }
        last.filter(|_| line == "/32 host LOCAL")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_interface_with_the_default_route_is_chosen() {
        let routes = "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT\n\
            docker0 000011AC 00000000 0001 0 0 0 0000FFFF 0 0 0\n\
            eth0 00000000 0102000A 0003 0 0 0 00000000 0 0 0\n\
            eth0 0002000A 00000000 0001 0 0 0 00FFFFFF 0 0 0\n";
        let trie = "Local:\n  +-- 0.0.0.0/0 3 0 5\n     |-- 10.0.2.0\n        /24 link UNICAST\n     \
            |-- 10.0.2.15\n        /32 host LOCAL\n     |-- 127.0.0.1\n        /32 host LOCAL\n     \
            |-- 172.17.0.1\n        /32 host LOCAL\n";
        if cfg!(target_endian = "little") {
            assert_eq!(find(routes, trie), Some(Ipv4Addr::new(10, 0, 2, 15)));
        }
        let isolated: Vec<&str> =
            routes.lines().filter(|line| !line.contains("0102000A")).collect();
        assert_eq!(find(&isolated.join("\n"), trie), None, "nobody knows which of both");
        if cfg!(target_endian = "little") {
            let one = [isolated[0], isolated[2]].join("\n");
            assert_eq!(find(&one, trie), Some(Ipv4Addr::new(10, 0, 2, 15)));
        }
        assert_eq!(find("Iface\n", trie), None);
    }
}
