//! Formats the results of one workload as a Markdown table.

use super::{Curves, Placement, Point};
use crate::compare::{CONFIDENCE, Ratio, markdown, median, show};

/// Busy fraction of the load threads above which the load generator, not the server, may limit the
/// rate.
const LOAD_SATURATED: f64 = 0.9;

const COLUMNS: [&str; 10] = [
    "server",
    "threads",
    "requests/s",
    "CPU us",
    "CPU over the first row",
    "busiest thread",
    "speed-up at most",
    "key shards",
    "messages",
    "all slots locked",
];

pub(crate) fn table(curves: &Curves) -> String {
    let mut rows = vec![COLUMNS.map(str::to_owned).to_vec()];
    rows.extend(curves.points.iter().map(|point| row(point, curves)));
    let mut text = markdown(&rows);
    if curves.points.iter().any(is_load_saturated) {
        text += "\n\\* The load generator was saturated, so the server may be able to do more.\n";
    }
    text
}

pub(super) fn is_load_saturated(point: &Point) -> bool {
    point.median(|sample| sample.load_busy) > LOAD_SATURATED
}

fn row(point: &Point, curves: &Curves) -> Vec<String> {
    let cpu = |point: &Point| point.all(|sample| sample.cpu_us);
    let busiest = |point: &Point| point.all(|sample| sample.busiest_us);
    let first_of_server = curves.points.iter().find(|other| other.series == point.series);
    let bound = Ratio::of(&busiest(point), &busiest(first_of_server.unwrap_or(point)), CONFIDENCE);
    let placement = |metric: fn(Placement) -> f64, format: fn(f64) -> String| {
        let values = point.samples.iter().map(|sample| sample.placement.map(metric));
        values.collect::<Option<Vec<_>>>().map_or("-".into(), |mut all| format(median(&mut all)))
    };
    let percent = |share: f64| format!("{:.0} %", share * 100.0);
    let mark = if is_load_saturated(point) { "*" } else { "" };
    let baseline = &curves.points[0];
    let ratio = Ratio::of(&cpu(baseline), &cpu(point), CONFIDENCE);
    vec![
        point.server.clone(),
        point.threads.to_string(),
        format!("{:.0}{mark}", point.median(|sample| sample.rate)),
        format!("{:.2}", point.median(|sample| sample.cpu_us)),
        show(&ratio.filter(|_| !std::ptr::eq(point, baseline))),
        percent(point.median(|sample| sample.busiest_us / sample.cpu_us)),
        bound.map_or("-".into(), |bound| format!("{:.1}", bound.median)),
        placement(|it| it.key_shards, |count| format!("{count:.0}")),
        placement(|it| it.messages, |count| format!("{count:.2}")),
        placement(|it| it.locked, percent),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_is_compared_with_the_baseline_and_the_bound_with_the_same_server() {
        let table = table(&Curves::example());
        let rows: Vec<&str> = table.lines().skip(2).collect();
        let expected = [
            "| Corelane | 1 | 125000 | 8.00 | - | 100 % | 1.0 | 1 | 0.50 | 25 % |",
            "| Corelane | 4 | 250000 | 12.00 | 1.50 (1.50 to 1.50) | 33 % | 2.0 | 4 | 0.50 | 25 % |",
            "| Peer <1> | 1 | 100000 | 10.00 | 1.25 (1.25 to 1.25) | 100 % | 1.0 | - | - | - |",
        ];
        assert_eq!(rows, expected);
    }
}
