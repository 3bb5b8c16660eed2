//! Draws the scaling results as one SVG image: a row for each workload, with throughput and CPU
//! time.

use std::collections::{BTreeMap, BTreeSet};

use super::{Curves, Point, Sample};

/// Colour and dash pattern of each server. The dashes tell the curves apart without colour.
const STYLES: [(&str, &str); 4] =
    [("#0067a5", "none"), ("#00755a", "7 3"), ("#c4500a", "2 3"), ("#a03a7b", "9 3 2 3")];
const HEADER_HEIGHT: usize = 64;
const PANEL_WIDTH: usize = 420;
const PANEL_HEIGHT: usize = 200;
/// Left edge of the plot area within a panel.
const LEFT: f64 = 60.0;
const RIGHT: f64 = 395.0;
const TOP: f64 = 30.0;
const BOTTOM: f64 = 160.0;
const GRID_LINES: u32 = 4;

/// Renders the scaling chart as SVG. `machine` describes where the results were measured.
pub(crate) fn chart(all: &[Curves], machine: &str) -> String {
    draw(all, machine, "")
}

/// Like [`chart`], for predictions. Each panel says so, in case it is copied alone.
pub(crate) fn predicted_chart(all: &[Curves], machine: &str) -> String {
    draw(all, &format!("Predictions, not measurements. Simulated on {machine}"), "predicted ")
}

fn draw(all: &[Curves], heading: &str, qualifier: &str) -> String {
    let (width, height) = (2 * PANEL_WIDTH, HEADER_HEIGHT + all.len() * PANEL_HEIGHT);
    let mut svg = format!(
        "<svg xmlns='http://www.w3.org/2000/svg' width='{width}' height='{height}' \
         font-family='sans-serif' font-size='12'>\n<rect width='100%' height='100%' fill='white'/>\n"
    );
    svg += &label(12.0, 20.0, "start", heading);
    let points = all.iter().flat_map(|curves| &curves.points);
    let servers: BTreeMap<_, _> = points.map(|point| (point.series, &point.server)).collect();
    for (position, (series, name)) in servers.into_iter().enumerate() {
        let x = 12.0 + 200.0 * position as f64;
        svg += &line(series, &[(x, 42.0), (x + 36.0, 42.0)]);
        svg += &label(x + 46.0, 46.0, "start", name);
    }
    for (row, curves) in all.iter().enumerate() {
        let y = HEADER_HEIGHT + row * PANEL_HEIGHT;
        let rate = panel(curves, &format!("{qualifier}requests a second"), |sample| sample.rate);
        let cpu = panel(curves, &format!("{qualifier}CPU us per request"), |sample| sample.cpu_us);
        for (x, panel) in [(0, rate), (PANEL_WIDTH, cpu)] {
            svg += &format!("<g transform='translate({x} {y})'>\n{panel}</g>\n");
        }
    }
    svg + "</svg>\n"
}

/// Draws one SVG panel that plots `metric` against the thread count, with the y axis starting at
/// zero. Thread counts are evenly spaced, since they usually double.
fn panel(curves: &Curves, unit: &str, metric: fn(&Sample) -> f64) -> String {
    let threads: BTreeSet<usize> = curves.points.iter().map(|point| point.threads).collect();
    let max = curves.points.iter().map(|point| point.median(metric)).fold(0.0, f64::max);
    let step = round_up(max / f64::from(GRID_LINES));
    let spacing = (RIGHT - LEFT) / (threads.len().max(2) - 1) as f64;
    let x = |count: usize| LEFT + spacing * threads.range(..count).count() as f64;
    let y = |value: f64| BOTTOM - (BOTTOM - TOP) * value / (step * f64::from(GRID_LINES));

    let mut svg = label(LEFT, 16.0, "start", &format!("{}: {unit}", curves.title));
    for value in (0..=GRID_LINES).map(|n| f64::from(n) * step) {
        svg += &format!("<path d='M{LEFT} {:.1}H{RIGHT}' stroke='#d5dae0'/>\n", y(value));
        svg += &label(LEFT - 8.0, y(value) + 4.0, "end", &short(value));
    }
    for count in &threads {
        svg += &label(x(*count), BOTTOM + 16.0, "middle", &count.to_string());
    }
    svg += &label((LEFT + RIGHT) / 2.0, BOTTOM + 30.0, "middle", "threads");
    for points in curves.points.chunk_by(|a, b| a.series == b.series) {
        let position = |point: &Point| (x(point.threads), y(point.median(metric)));
        svg += &line(points[0].series, &points.iter().map(position).collect::<Vec<_>>());
    }
    svg
}

fn line(series: usize, points: &[(f64, f64)]) -> String {
    let (colour, dashes) = STYLES[series % STYLES.len()];
    let path: Vec<String> = points.iter().map(|(x, y)| format!("{x:.1},{y:.1}")).collect();
    let mut svg = format!(
        "<polyline points='{}' fill='none' stroke='{colour}' stroke-width='2' \
         stroke-dasharray='{dashes}'/>\n",
        path.join(" ")
    );
    for (x, y) in points {
        svg += &format!("<circle cx='{x:.1}' cy='{y:.1}' r='3' fill='{colour}'/>\n");
    }
    svg
}

/// An SVG text element. `anchor` is `start`, `middle` or `end`.
pub(crate) fn label(x: f64, y: f64, anchor: &str, text: &str) -> String {
    let text = text.replace('&', "&amp;").replace('<', "&lt;");
    format!("<text x='{x:.1}' y='{y:.1}' text-anchor='{anchor}'>{text}</text>\n")
}

/// The next round number that is at least `value`.
fn round_up(value: f64) -> f64 {
    let power = 10f64.powf(value.max(1e-3).log10().floor());
    let round = [1.0, 1.5, 2.0, 3.0, 5.0].map(|digits| digits * power);
    round.into_iter().find(|round| *round >= value).unwrap_or(10.0 * power)
}

/// Formats a grid value, such as `0.3`, `150k` or `2M`.
fn short(value: f64) -> String {
    let (divisor, suffix) = match value {
        1e6.. => (1e6, "M"),
        1e3.. => (1e3, "k"),
        _ => (1.0, ""),
    };
    format!("{}{suffix}", (value / divisor * 1e3).round() / 1e3)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn curves_are_scaled_to_round_values_and_names_stay_text() {
        let svg = chart(&[Curves::example()], "a & b");
        // The CPU panel ends at 12 us, and Corelane rises from 8 to 12.
        assert!(svg.contains("points='60.0,73.3 395.0,30.0'"), "{svg}");
        for text in [">400k<", ">12<", ">a &amp; b<", ">Peer &lt;1><"] {
            assert!(svg.contains(text), "{text} in {svg}");
        }
    }
}
