//! The library `ip` of the Lua filter.

#![forbid(unsafe_code)]

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::ControlFlow;

use crate::script::arguments::Failed;
use crate::script::native::{Body, Call};
use crate::script::stack::{Builder, Item};
use crate::script::steps;

/// Length of the longest address with a prefix length.
const MAX_TEXT_BYTES: usize = 49;

pub(super) const IP: &[(&str, Body)] = &[("in_range", in_range)];

/// A network, in which an IPv4 address has its IPv4-mapped form.
struct Range {
    address: u128,
    host_bits: u32,
}

impl Range {
    /// Parses `10.0.0.0/8` or a single address. Bits beyond the prefix are ignored.
    fn parse(text: &[u8]) -> Option<Self> {
        let text = str::from_utf8(text.get(..MAX_TEXT_BYTES + 1).unwrap_or(text)).ok()?;
        let (address, prefix) = match text.split_once('/') {
            Some((address, prefix)) => (address, Some(prefix.parse::<u32>().ok()?)),
            None => (text, None),
        };

        let address: IpAddr = address.parse().ok().filter(|_| text.len() <= MAX_TEXT_BYTES)?;
        let (address, bits) = match address {
            IpAddr::V4(address) => (address.to_ipv6_mapped(), 32_u32),
            IpAddr::V6(address) => (address, 128),
        };
        let host_bits = bits.checked_sub(prefix.unwrap_or(bits))?;
        Some(Self { address: address.to_bits(), host_bits })
    }

    /// An IPv6 range contains no IPv4 address, even if it covers their mapped forms.
    fn contains(&self, address: u128) -> bool {
        let is_ipv4 = Ipv6Addr::from_bits(address).to_ipv4_mapped().is_some();
        if is_ipv4 && self.host_bits > Ipv4Addr::BITS {
            return false;
        }

        (self.address ^ address).checked_shr(self.host_bits).unwrap_or(0) == 0
    }
}

/// `ip.in_range(ADDRESS, RANGES)`, with one range or a table of them. The address may be a client's
/// text, so anything else is in no range. A malformed range is an error.
fn in_range(call: &Call, results: &mut Builder, _: &mut Vec<u8>) -> Result<(), Failed> {
    let address = match call.get(1) {
        Item::String(text) => Range::parse(text).filter(|range| range.host_bits == 0),
        _ => None,
    };

    let mut is_found = false;
    let mut check = |range: Item<'_>| -> Result<ControlFlow<()>, Failed> {
        let invalid = || call.bad_argument(2, "a range such as 10.0.0.0/8 expected");
        let Item::String(text) = range else { return Err(invalid()) };
        steps::charge(text.len().min(MAX_TEXT_BYTES));

        let range = Range::parse(text).ok_or_else(invalid)?;
        is_found = address.as_ref().is_some_and(|it| range.contains(it.address));
        Ok(if is_found { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    };

    match call.get(2) {
        Item::Table(ranges) => ranges.for_each(|_, range| check(range))?,
        range => _ = check(range)?,
    }
    results.push_boolean(is_found);
    Ok(())
}
