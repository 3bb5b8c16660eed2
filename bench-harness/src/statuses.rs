//! Sets of HTTP or gRPC statuses, as in `--status 200,429`.

use std::ops::RangeInclusive;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The highest status of three digits.
const MAX_STATUS: u16 = 999;

/// A set of statuses, with one bit for each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "Vec<u16>", try_from = "ScenarioValue")]
pub(crate) struct Statuses([u64; 16]);

/// A text that is no list of statuses.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected statuses such as 404, 200,429 or 2xx, and found {0:?}")]
pub(crate) struct InvalidStatus(String);

impl Statuses {
    /// HTTP's `200 OK`.
    pub(crate) const HTTP_OK: Self = Self::only(200);
    /// gRPC's `OK`.
    pub(crate) const GRPC_OK: Self = Self::only(0);

    /// The set of one status, which must have at most three digits.
    pub(crate) const fn only(status: u16) -> Self {
        let mut statuses = Self([0; 16]);
        statuses.insert(status);
        statuses
    }

    pub(crate) fn contains(&self, status: u16) -> bool {
        let word = self.0.get(usize::from(status / 64));
        word.is_some_and(|word| word & (1 << (status % 64)) != 0)
    }

    const fn insert(&mut self, status: u16) {
        self.0[(status / 64) as usize] |= 1 << (status % 64);
    }
}

/// Parses one status, or a class such as `2xx`.
fn parse_range(text: &str) -> Option<RangeInclusive<u16>> {
    if let [class @ b'1'..=b'5', b'x' | b'X', b'x' | b'X'] = text.as_bytes() {
        let first = u16::from(class - b'0') * 100;
        return Some(first..=first + 99);
    }

    let status: u16 = text.parse().ok()?;
    (status <= MAX_STATUS).then_some(status..=status)
}

impl FromStr for Statuses {
    type Err = InvalidStatus;

    fn from_str(text: &str) -> Result<Self, InvalidStatus> {
        let mut statuses = Self([0; 16]);

        for item in text.split(',').map(str::trim) {
            let range = parse_range(item).ok_or_else(|| InvalidStatus(item.to_owned()))?;
            range.for_each(|status| statuses.insert(status));
        }

        Ok(statuses)
    }
}

impl From<Statuses> for Vec<u16> {
    fn from(statuses: Statuses) -> Self {
        (0..=MAX_STATUS).filter(|status| statuses.contains(*status)).collect()
    }
}

/// The forms of `status` in a scenario file.
#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a status or a list of statuses")]
enum ScenarioValue {
    Number(u16),
    Text(String),
    List(Vec<ScenarioValue>),
}

impl ScenarioValue {
    /// The value as it would be written on the command line.
    fn into_text(self) -> String {
        match self {
            Self::Number(status) => status.to_string(),
            Self::Text(text) => text,
            Self::List(items) => {
                items.into_iter().map(Self::into_text).collect::<Vec<_>>().join(",")
            }
        }
    }
}

impl TryFrom<ScenarioValue> for Statuses {
    type Error = InvalidStatus;

    fn try_from(value: ScenarioValue) -> Result<Self, InvalidStatus> {
        value.into_text().parse()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::from_yaml;

    #[test]
    fn lists_have_statuses_and_classes() {
        let statuses: Statuses = "2xx, 429".parse().unwrap();

        let expected: Vec<u16> = (200..300).chain([429]).collect();
        assert_eq!(Vec::<u16>::from(statuses), expected);
        assert!(!statuses.contains(u16::MAX));

        for invalid in ["", "200,", "1000", "6xx", "ok", "-1"] {
            assert!(invalid.parse::<Statuses>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn a_scenario_has_a_number_a_text_or_a_list() {
        let read = |yaml: &str| from_yaml(yaml).map(|it| it.status);
        let both: Statuses = "200,429".parse().unwrap();

        assert_eq!(read("status: 404").unwrap(), Some(Statuses::only(404)));
        assert_eq!(read("status: '200,429'").unwrap(), Some(both));
        assert_eq!(read("status: [200, 429]").unwrap(), Some(both));
        assert!(read("status: []").is_err());

        let for_agent = serde_json::to_string(&both).unwrap();
        assert_eq!(serde_json::from_str::<Statuses>(&for_agent).unwrap(), both);
    }
}
