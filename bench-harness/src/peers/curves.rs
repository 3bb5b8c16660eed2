//! Compares the highest rates at which servers keep their p99 latency within a limit.

use shards::time::Nanos;

use super::table::thousands;
use crate::compare::{
    CONFIDENCE, Comparison, Program, Ratio, Setup, markdown, median, round_order, show,
};
use crate::interrupt::Interrupt;
use crate::plan::Pace;
use crate::rate_search::{Attempt, Caveat, HighestRate, RateSearch, generator_advice};
use crate::run;
use crate::scaling::label;

const P99_LIMITS_MS: [u64; 2] = [1, 5];
const WITHIN_PERCENT: u32 = 5;

/// The highest rates of the compared servers, of which the first is Corelane.
pub(crate) struct Curves {
    servers: Vec<ServerRates>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum CurveError {
    /// A server did not start, or the load could not run.
    #[error("{0}")]
    Failed(String),
    /// A search was interrupted, or had no repeats left.
    #[error("{0}")]
    EndedEarly(String),
}

struct ServerRates {
    label: String,
    /// One entry for each of [`P99_LIMITS_MS`].
    by_limit: [Rates; P99_LIMITS_MS.len()],
}

/// The results of one server for one latency limit.
#[derive(Default)]
struct Rates {
    /// The highest rate of each round, or 0 if no rate met the limit.
    rounds: Vec<f64>,
    /// Whether the load generator, and not the server, has limited a round.
    is_lower_bound: bool,
}

impl Rates {
    fn median(&self) -> f64 {
        median(&mut self.rounds.clone())
    }

    fn median_text(&self) -> String {
        format!(
            "{}{}",
            if self.is_lower_bound { "at least " } else { "" },
            thousands(self.median())
        )
    }

    fn range_text(&self) -> String {
        let [min, max] = [f64::min, f64::max]
            .map(|pick| thousands(self.rounds.iter().copied().reduce(pick).unwrap_or_default()));
        format!("{min} to {max}")
    }
}

impl Curves {
    /// Searches the rates of all servers in turns, and repeats runs that were disturbed.
    ///
    /// # Errors
    /// Fails if a server does not start, if the user interrupts, or if a search has no repeats
    /// left.
    pub(crate) fn measure(
        comparison: &Comparison,
        labels: Vec<String>,
        interrupt: &Interrupt,
        note: &mut dyn FnMut(&str),
    ) -> Result<Self, CurveError> {
        let setup = Setup::new(&comparison.helpers, &comparison.helper_cores)
            .map_err(CurveError::Failed)?;
        let new = |label| ServerRates { label, by_limit: Default::default() };
        let mut servers: Vec<_> = labels.into_iter().map(new).collect();
        for round in 0..comparison.rounds as usize {
            for (n, limit_ms) in P99_LIMITS_MS.into_iter().enumerate() {
                for index in round_order(servers.len(), round) {
                    let (program, server) = (&comparison.servers[index], &mut servers[index]);
                    let highest = search(comparison, &setup, program, limit_ms, interrupt, note)
                        .map_err(CurveError::Failed)?;
                    if let Some(caveat @ Caveat::EndedEarly { .. }) = &highest.caveat {
                        return Err(CurveError::EndedEarly(format!("{}: {caveat}", server.label)));
                    }
                    let rate = highest.bounds.passed.unwrap_or(0);
                    note(&format!("{}: {rate}/s within {limit_ms} ms", server.label));
                    server.by_limit[n].rounds.push(rate.into());
                    server.by_limit[n].is_lower_bound |= highest.caveat.is_some();
                }
            }
        }
        Ok(Self { servers })
    }

    /// Formats the results as a Markdown table.
    pub(crate) fn table(&self) -> String {
        let mut head = vec!["server".to_owned()];
        for limit in P99_LIMITS_MS {
            head.push(format!("requests/s with p99 under {limit} ms"));
            head.push("Corelane's rate over this".into());
        }
        let mut rows = vec![head];
        for (index, server) in self.servers.iter().enumerate() {
            let mut row = vec![server.label.clone()];
            for (rates, corelane) in server.by_limit.iter().zip(&self.servers[0].by_limit) {
                let has_ratio =
                    index > 0 && !rates.rounds.contains(&0.0) && !corelane.rounds.contains(&0.0);
                let ratio =
                    has_ratio.then(|| Ratio::of(&rates.rounds, &corelane.rounds, CONFIDENCE));
                row.push(format!("{} ({})", rates.median_text(), rates.range_text()));
                row.push(show(&ratio.flatten()));
            }
            rows.push(row);
        }
        markdown(&rows)
    }

    /// Draws the median rates as an SVG bar chart, with a group of bars for each limit.
    pub(crate) fn chart(&self) -> String {
        const BARS_LEFT: f64 = 130.0;
        const MAX_BAR_WIDTH: f64 = 400.0;
        const ROW_HEIGHT: f64 = 22.0;
        let all = self.servers.iter().flat_map(|server| &server.by_limit);
        let max = all.map(Rates::median).fold(1.0, f64::max);
        let (mut svg, mut y) = (String::new(), 0.0);
        for (n, limit) in P99_LIMITS_MS.into_iter().enumerate() {
            y += 1.5 * ROW_HEIGHT;
            let title = format!("Highest rate with p99 under {limit} ms, in requests a second");
            svg += &label(BARS_LEFT, y, "start", &title);
            for (index, server) in self.servers.iter().enumerate() {
                y += ROW_HEIGHT;
                let rates = &server.by_limit[n];
                let width = MAX_BAR_WIDTH * rates.median() / max;
                let colour = if index == 0 { "#0067a5" } else { "#8a94a0" };
                svg += &label(BARS_LEFT - 8.0, y, "end", &server.label);
                svg += &format!(
                    "<rect x='{BARS_LEFT}' y='{}' width='{width:.0}' height='16' fill='{colour}'/>\n",
                    y - 12.0
                );
                svg += &label(BARS_LEFT + width + 6.0, y, "start", &rates.median_text());
            }
        }
        format!(
            "<svg xmlns='http://www.w3.org/2000/svg' width='660' height='{}' font-family='sans-serif' \
             font-size='12'>\n<rect width='100%' height='100%' fill='white'/>\n{svg}</svg>\n",
            y + ROW_HEIGHT
        )
    }
}

/// Starts a server, and finds its highest rate for one latency limit.
fn search(
    comparison: &Comparison,
    setup: &Setup,
    server: &Program,
    limit_ms: u64,
    interrupt: &Interrupt,
    note: &mut dyn FnMut(&str),
) -> Result<HighestRate, String> {
    let (_process, port) = setup.start(server, &comparison.server_cores)?;
    let mut plan = comparison.plan(port)?;
    run::prepare(&plan)?;
    let Pace::Open(arrivals) = &plan.pace else { return Err("a curve needs an open loop".into()) };
    let mut search = RateSearch {
        p99_limit: Nanos(limit_ms * 1_000_000),
        first_rate: arrivals.steps[0].rate as u32,
        within_percent: WITHIN_PERCENT,
        extra_attempts_left: comparison.repeats,
        quiet: true,
    };
    let mut note_repeats = |attempt: Attempt<'_>| {
        attempt
            .outcome
            .pauses
            .repeats
            .iter()
            .for_each(|it| note(&format!("{}: {it}", server.name)));
    };
    let highest = search.run(&mut plan, interrupt, &mut note_repeats)?;
    if let Some(Caveat::Generator { .. }) = highest.caveat {
        note(&format!("{}: {}", server.name, generator_advice(&plan)));
    }
    Ok(highest)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example() -> Curves {
        let server = |label: &str, rates: [f64; 2], is_lower_bound| ServerRates {
            label: label.into(),
            by_limit: rates.map(|rate| Rates { rounds: vec![rate; 3], is_lower_bound }),
        };
        let corelane = server("Corelane", [3e4, 4e4], true);
        Curves { servers: vec![corelane, server("Peer <1>", [0.0, 2e4], false)] }
    }

    #[test]
    fn the_table_marks_lower_bounds_and_divides_by_no_zero() {
        let table = example().table();
        assert!(table.contains("| Corelane | at least 30,000 (30,000 to 30,000) | - |"), "{table}");
        let peer =
            "| Peer <1> | 0 (0 to 0) | - | 20,000 (20,000 to 20,000) | 2.00 (2.00 to 2.00) |";
        assert!(table.contains(peer), "{table}");
    }

    #[test]
    fn all_bars_have_one_scale() {
        let chart = example().chart();
        for part in ["width='300'", "width='400'", "width='0'", "width='200'", ">Peer &lt;1><"] {
            assert!(chart.contains(part), "{part} in {chart}");
        }
    }
}
