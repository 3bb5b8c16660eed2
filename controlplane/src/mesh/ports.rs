//! The fixed ports of a transparent sidecar, and lists of ports that bypass it.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Target port of `corelane intercept` for outbound connections.
pub const OUTBOUND_PORT: u16 = 15_001;
/// Port for other sidecars, and target port of `corelane intercept` for inbound connections.
pub const INBOUND_PORT: u16 = 15_006;
/// Port for probes and metrics.
pub const ADMIN_PORT: u16 = 15_020;
/// All TCP ports of a sidecar.
pub const SIDECAR_PORTS: [u16; 3] = [OUTBOUND_PORT, INBOUND_PORT, ADMIN_PORT];

/// A list of ports and port ranges, written as `25,8000-8100`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortRanges(Vec<(u16, u16)>);

/// The error for text that cannot be parsed as [`PortRanges`].
#[derive(Debug, thiserror::Error)]
#[error("expected ports and ranges from 1 to 65535, as in 25,8000-8100")]
pub struct InvalidPorts;

impl PortRanges {
    /// Whether the list has no port.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether a range contains the port.
    pub fn contains(&self, port: u16) -> bool {
        self.ranges().any(|range| range.contains(&port))
    }

    /// The ranges in the order of the text.
    pub fn ranges(&self) -> impl Iterator<Item = RangeInclusive<u16>> {
        self.0.iter().map(|(first, last)| *first..=*last)
    }
}

impl FromStr for PortRanges {
    type Err = InvalidPorts;

    fn from_str(text: &str) -> Result<Self, InvalidPorts> {
        let range = |part: &str| {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let (first, last) = (first.trim().parse().ok()?, last.trim().parse().ok()?);
            (1..=last).contains(&first).then_some((first, last))
        };
        let parts = text.split(',').filter(|_| !text.trim().is_empty());
        parts.map(range).collect::<Option<_>>().map(Self).ok_or(InvalidPorts)
    }
}

impl fmt::Display for PortRanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let range = |(first, last): &(u16, u16)| match first == last {
            true => first.to_string(),
            false => format!("{first}-{last}"),
        };
        f.write_str(&self.0.iter().map(range).collect::<Vec<_>>().join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_and_ranges_are_parsed() {
        let ports: PortRanges = "25, 8000-8100".parse().unwrap();
        assert_eq!(ports.to_string(), "25,8000-8100");
        assert_eq!([25, 26, 8100, 8101].map(|it| ports.contains(it)), [true, false, true, false]);
        assert!("".parse::<PortRanges>().unwrap().is_empty());
        for text in ["0", "smtp", "9-8", "1,", "70000", "1-2-3"] {
            assert!(text.parse::<PortRanges>().is_err(), "{text}");
        }
    }
}
