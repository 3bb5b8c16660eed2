//! The flags with which `compare` and `peers` add rounds.

use std::time::Duration;

use clap::Args;

use crate::compare::{Metric, Precision};
use crate::units;

const DEFAULT_TIME_LIMIT: Duration = Duration::from_secs(20 * 60);

/// The flags `--within` and `--time-limit`.
#[derive(Clone, Debug, Args)]
pub(super) struct PrecisionOptions {
    /// Add rounds after --rounds until each interval is within this distance of its ratio: 7%.
    #[arg(long, value_name = "PERCENT", value_parser = percent)]
    within: Option<u32>,
    /// Stop adding rounds for --within at this time from the start of a comparison. All --rounds are
    /// measured in any case [default: 20m].
    #[arg(long, value_name = "TIME", requires = "within", value_parser = duration)]
    time_limit: Option<Duration>,
}

impl PrecisionOptions {
    /// The requested precision of `metrics`. `None` for a fixed number of rounds.
    pub(super) fn of(&self, metrics: &'static [Metric]) -> Option<Precision> {
        let time_limit = self.time_limit.unwrap_or(DEFAULT_TIME_LIMIT);
        Some(Precision { within_percent: self.within?, time_limit, metrics })
    }

    /// The given flags, each after a space, for the command that repeats a comparison.
    pub(super) fn arguments(&self) -> String {
        let within = self.within.map(|percent| format!(" --within {percent}%"));
        let limit = self.time_limit.map(|limit| format!(" --time-limit {}s", limit.as_secs_f64()));
        within.into_iter().chain(limit).collect()
    }
}

fn percent(text: &str) -> Result<u32, &'static str> {
    let number: Option<u32> = text.strip_suffix('%').unwrap_or(text).parse().ok();
    number.filter(|it| (1..=100).contains(it)).ok_or("expected a whole percentage from 1 to 100")
}

fn duration(text: &str) -> Result<Duration, String> {
    units::time("time", text).map(|time| Duration::from_nanos(time.0))
}
