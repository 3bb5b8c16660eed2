//! The flags of `corelane-bench scaling` for predicted curves.

use clap::{Args, ValueEnum};
use shards::time::Nanos;
use virtual_node::{Costs, Placement};

use crate::scaling::Predictor;
use crate::units;

const HEADING: &str = "Predictions";

/// Whether and how `corelane-bench scaling` predicts.
#[derive(Clone, Debug, Args)]
pub(super) struct PredictionOptions {
    /// Also predict Corelane's curves for more cores, by running its shards in virtual time.
    #[arg(long, help_heading = HEADING, group = "prediction")]
    pub(super) predict: bool,
    /// Predict, and measure nothing. This needs no server.
    #[arg(long, help_heading = HEADING, group = "prediction")]
    pub(super) predict_only: bool,
    /// Measure and predict Corelane with 1 and 2 shards (or --shards), and print the error.
    #[arg(long, help_heading = HEADING, group = "prediction")]
    pub(super) calibrate: bool,
    /// Numbers of predicted cores.
    #[arg(long, help_heading = HEADING, requires = "prediction", conflicts_with = "calibrate", value_name = "N,...", value_delimiter = ',', default_value = "1,2,4,8,16,32,64", value_parser = clap::value_parser!(u16).range(1..=256))]
    cores: Vec<u16>,
    /// Predict only this placement of the keys [default: both].
    #[arg(long, help_heading = HEADING, requires = "prediction", conflicts_with = "calibrate")]
    placement: Option<KeyPlacement>,
    /// Virtual time of each predicted run.
    #[arg(long, help_heading = HEADING, requires = "prediction", value_name = "TIME", default_value = "50ms", value_parser = duration)]
    virtual_duration: Nanos,
    /// Virtual time before each run, in which the default placement can adapt to the load.
    #[arg(long, help_heading = HEADING, requires = "prediction", value_name = "TIME", default_value = "2s", value_parser = duration)]
    virtual_warmup: Nanos,
    /// Replace an assumed cost: send=4us. The output lists them all.
    #[arg(long = "cost", help_heading = HEADING, requires = "prediction", value_name = "NAME=TIME", value_parser = cost)]
    costs: Vec<(usize, Nanos)>,
    /// Number of predicted runs for each row, which shows their median and their range.
    #[arg(long, help_heading = HEADING, requires = "prediction", value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=100))]
    repeats: u16,
    /// Also predict with send=2us, cache-line=0.4us and cache-line=0us, and show the range of the speed-up.
    #[arg(long, help_heading = HEADING, requires = "prediction", conflicts_with = "calibrate")]
    vary_costs: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum KeyPlacement {
    /// Keys on all shards.
    Spread,
    /// As few key shards as the load needs.
    Default,
}

#[derive(Debug, thiserror::Error)]
enum ValueError {
    #[error("expected a time from 0 to 1m, such as 50ms or 0.3us")]
    Time,
    #[error("expected NAME=TIME with one of these names: {0}")]
    Cost(String),
}

fn duration(text: &str) -> Result<Nanos, ValueError> {
    let time = units::time("", text).ok().filter(|time| time.0 <= 60 * Nanos::SECOND.0);
    time.ok_or(ValueError::Time)
}

/// Parses `NAME=TIME` into the index of the cost in [`Costs::by_name`], and its time.
fn cost(text: &str) -> Result<(usize, Nanos), ValueError> {
    let names = Costs::default().by_name().map(|(name, _)| name);
    let (name, time) = text.split_once('=').unwrap_or_default();
    let index = names.iter().position(|known| *known == name);
    Ok((index.ok_or_else(|| ValueError::Cost(names.join(", ")))?, duration(time)?))
}

impl PredictionOptions {
    /// `connections` is their fixed number, if there is one.
    pub(super) fn predictor(&self, connections: Option<usize>) -> Predictor {
        let (mut cores, mut costs) = (self.cores.clone(), Costs::default());
        cores.sort_unstable();
        cores.dedup();
        for (index, time) in &self.costs {
            *costs.by_name()[*index].1 = *time;
        }
        let placements = match self.placement {
            None => vec![Placement::Spread, Placement::Automatic],
            Some(KeyPlacement::Spread) => vec![Placement::Spread],
            Some(KeyPlacement::Default) => vec![Placement::Automatic],
        };

        Predictor {
            cores,
            placements,
            connections,
            warmup: self.virtual_warmup,
            duration: self.virtual_duration,
            costs,
            repeats: self.repeats.into(),
            varies_costs: self.vary_costs,
        }
    }
}

/// Prints the assumptions of the predictions.
pub(super) fn announce(predictor: &Predictor) {
    outln!("Assumed costs: {}", describe(predictor.costs));
    if predictor.repeats == 1 {
        outln!("Each row is one run, which can be off by a factor of two: use --repeats 5.");
    }
    if cfg!(debug_assertions) {
        outln!("This build has assertions, so its predictions say nothing about a release.");
    }
}

/// Lists the costs in the syntax of `--cost`.
fn describe(mut costs: Costs) -> String {
    costs.by_name().map(|(name, time)| format!("{name}={}us", time.0 as f64 / 1e3)).join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_listed_costs_are_valid_values_of_the_flag() {
        let mut costs = Costs::default();
        let parsed: Vec<_> = describe(costs).split(' ').map(|text| cost(text).unwrap()).collect();
        assert!(
            parsed.into_iter().eq(costs.by_name().map(|(_, time)| *time).into_iter().enumerate())
        );
        for text in ["send", "sned=1us", "send=fast", "send=2m"] {
            assert!(cost(text).is_err(), "{text}");
        }
    }
}
