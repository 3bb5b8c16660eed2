//! Thresholds for the responses with certain HTTP statuses.
//!
//! Fast rejections hide slow successes in the percentiles of a whole run, as behind a rate limit.

use std::collections::BTreeMap;

use shards::time::Nanos;

use super::percentage;
use crate::record::{Latencies, Row};
use crate::statuses::{InvalidStatus, Statuses};
use crate::units::show_ns;

/// A threshold for the responses with one of some statuses.
#[derive(Clone, Debug)]
pub(super) struct StatusLimit {
    /// The statuses as the user wrote them.
    name: String,
    statuses: Statuses,
    bound: Bound,
}

#[derive(Clone, Copy, Debug)]
enum Bound {
    P99(Nanos),
    /// Maximum percentage of all responses.
    Share(f64),
}

/// Why the value of `--max-status-share` is invalid.
#[derive(Debug, thiserror::Error)]
pub(super) enum ShareError {
    #[error("expected STATUS=PERCENT, such as 429=10%")]
    Syntax,
    #[error(transparent)]
    Status(#[from] InvalidStatus),
}

impl StatusLimit {
    /// The threshold of `--max-p99 NAME=TIME`. `None` if `name` is no list of statuses.
    pub(super) fn p99(name: &str, limit: Nanos) -> Option<Self> {
        let statuses = name.parse().ok()?;
        Some(Self { name: name.to_owned(), statuses, bound: Bound::P99(limit) })
    }

    /// Parses the `STATUS=PERCENT` of `--max-status-share`.
    pub(super) fn parse_share(text: &str) -> Result<Self, ShareError> {
        let (name, percent) = text.split_once('=').ok_or(ShareError::Syntax)?;
        let percent = percentage(percent).map_err(|_| ShareError::Syntax)?;

        Ok(Self { name: name.to_owned(), statuses: name.parse()?, bound: Bound::Share(percent) })
    }

    /// Describes how the responses of a run miss the threshold, if they do.
    pub(super) fn failure(&self, by_status: &BTreeMap<u16, Row>) -> Option<String> {
        let name = &self.name;
        let total: u64 = by_status.values().map(|row| row.latency.len()).sum();

        let mut matching = Latencies::default();
        for (status, row) in by_status {
            if self.statuses.contains(*status) {
                matching.merge(&row.latency);
            }
        }

        match self.bound {
            Bound::P99(_) if matching.is_empty() => {
                Some(format!("no response with status {name} was measured"))
            }
            Bound::P99(limit) => {
                let p99 = matching.value_at_quantile(0.99);
                (p99 > limit.0).then(|| {
                    format!(
                        "p99 of status {name} is {}, above the limit of {}",
                        show_ns(p99 as f64),
                        show_ns(limit.0 as f64)
                    )
                })
            }
            Bound::Share(_) if total == 0 => Some("no HTTP response was measured".into()),
            Bound::Share(limit) => {
                let share = matching.len() as f64 * 100.0 / total as f64;
                (share > limit).then(|| {
                    format!(
                        "the share of status {name} is {share:.3} %, above the limit of {limit} %"
                    )
                })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One success of a second, and 199 rejections of a millisecond.
    fn rate_limited() -> BTreeMap<u16, Row> {
        let mut success = Row::default();
        success.latency.record(Nanos::SECOND);

        let mut rejected = Row::default();
        (0..199).for_each(|_| rejected.latency.record(Nanos::MILLISECOND));

        BTreeMap::from([(200, success), (429, rejected)])
    }

    #[test]
    fn fast_rejections_do_not_hide_slow_successes() {
        let failure =
            |name| StatusLimit::p99(name, Nanos(500_000_000)).unwrap().failure(&rate_limited());

        assert!(failure("200").unwrap().starts_with("p99 of status 200 is 1.00"));
        assert!(failure("2xx").is_some());
        assert_eq!(failure("429"), None);
        assert_eq!(failure("404").unwrap(), "no response with status 404 was measured");
        assert!(StatusLimit::p99("checkout", Nanos::SECOND).is_none());
    }

    #[test]
    fn a_share_counts_among_all_responses() {
        let failure = |text| StatusLimit::parse_share(text).unwrap().failure(&rate_limited());

        assert_eq!(failure("429=99.5%"), None);
        assert_eq!(failure("5xx=0"), None);
        assert_eq!(
            failure("429=99%").unwrap(),
            "the share of status 429 is 99.500 %, above the limit of 99 %"
        );

        let without_http = StatusLimit::parse_share("429=1%").unwrap().failure(&BTreeMap::new());
        assert!(without_http.is_some());
        assert!(StatusLimit::parse_share("429").is_err());
    }
}
