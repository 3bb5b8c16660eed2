//! LATENCY GRAPH: the spikes of an event, as an ASCII chart like Valkey's.
//!
//! Each second with a spike is a column, with its age written vertically below:
//!
//! ```text
//! command - high 50 ms, low 10 ms (all time high 50 ms)
//! ----------------------------------------------------- (80 of them)
//! #
//! |
//! |o
//! ||_
//!
//! 521
//! mms
//! ```

#![forbid(unsafe_code)]

use store::latency::SpikesOfEvent;

/// Number of columns after which the LATENCY GRAPH chart wraps.
const COLUMNS: usize = 80;
const ROWS: u64 = 4;
/// The characters that top a column of the LATENCY GRAPH chart, for a top row that is one, two or
/// three thirds full.
const TOPS: [char; 3] = ['_', 'o', '#'];

struct Column {
    /// The column's height, from 0 for the shortest spike to 11 for the longest.
    height: u64,
    age: String,
}

/// Draws the ASCII chart of LATENCY GRAPH for an event's latency spikes. `now` is in seconds since
/// the Unix epoch.
pub(crate) fn draw(event: &str, spikes: &SpikesOfEvent, now: u64) -> String {
    let times = || spikes.latest.iter().map(|(_, ms)| *ms);
    let (low, high) = (times().min().unwrap_or(0), times().max().unwrap_or(0));
    let heights = ROWS * TOPS.len() as u64;
    let column = |(at, ms): &(u64, u64)| Column {
        height: ((ms - low) * heights / (high - low).max(1)).min(heights - 1),
        age: age(now.saturating_sub(*at)),
    };
    let columns: Vec<Column> = spikes.latest.iter().map(column).collect();
    let parts: Vec<String> = columns.chunks(COLUMNS).map(draw_part).collect();
    let longest = spikes.longest;
    format!(
        "{event} - high {high} ms, low {low} ms (all time high {longest} ms)\n{}\n{}",
        "-".repeat(COLUMNS),
        parts.join("\n")
    )
}

fn draw_part(columns: &[Column]) -> String {
    let mut text = String::new();
    let mut line = |letter: &dyn Fn(&Column) -> char| {
        text.extend(columns.iter().map(letter));
        text.push('\n');
    };
    (0..ROWS).rev().for_each(|row| line(&|column| letter(column.height, row)));
    line(&|_| ' ');
    let letters = columns.iter().map(|column| column.age.len()).max().unwrap_or(0);
    (0..letters).for_each(|n| line(&|column| column.age.chars().nth(n).unwrap_or(' ')));
    text
}

/// The character in `row` of a LATENCY GRAPH column with this height. Row 0 is the lowest.
fn letter(height: u64, row: u64) -> char {
    match height.checked_sub(row * TOPS.len() as u64) {
        None => ' ',
        Some(rest) => TOPS.get(rest as usize).copied().unwrap_or('|'),
    }
}

fn age(seconds: u64) -> String {
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3_600 => format!("{}m", seconds / 60),
        3_600..86_400 => format!("{}h", seconds / 3_600),
        _ => format!("{}d", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn graph(spikes: &[(u64, u64)], now: u64) -> Vec<String> {
        let longest = spikes.iter().map(|(_, ms)| *ms).max().unwrap_or(0);
        let latest = spikes.iter().copied().collect();
        let spikes = SpikesOfEvent { latest, longest, ..SpikesOfEvent::default() };
        draw("command", &spikes, now).lines().map(str::to_owned).collect()
    }

    #[test]
    fn columns_are_as_high_as_their_spikes() {
        let lines = graph(&[(0, 50), (3_000, 24), (3_588, 10)], 3_600);
        assert_eq!(lines[0], "command - high 50 ms, low 10 ms (all time high 50 ms)");
        assert_eq!(lines[1], "-".repeat(80));
        assert_eq!(lines[2..], ["#  ", "|  ", "|o ", "||_", "   ", "111", "h02", " ms"]);
    }

    #[test]
    fn wide_charts_wrap() {
        let spikes: Vec<(u64, u64)> = (0..81).map(|at| (at, 7)).collect();
        let lines = graph(&spikes, 80);
        assert_eq!((lines[5].len(), lines[5].trim_matches('_')), (80, ""));
        // A row of letters for ages of 60 s and less, and an empty line before the last column.
        assert_eq!(lines[10..], ["", " ", " ", " ", "_", " ", "0", "s"]);
    }
}
