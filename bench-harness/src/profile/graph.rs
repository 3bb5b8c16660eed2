//! Converts folded stacks to text, flame graphs and lists of the hottest functions.

use std::collections::{BTreeMap, BTreeSet};

use inferno::flamegraph::{self, Options};

use super::Folded;

/// Minimum share of time, in percent, for a frame to be drawn. Narrower frames have no readable
/// label and would make the file several times larger.
const MIN_WIDTH: f64 = 0.8;

/// A function is left out of the list of hottest functions if it overlaps an already listed one by
/// more than this fraction of both their times.
const REDUNDANT_SHARE: f64 = 0.9;

/// Returns one line per stack, in the folded format that flame graph tools read.
pub(super) fn lines(folded: &Folded) -> Vec<String> {
    folded.iter().map(|(stack, us)| format!("{stack} {us}")).collect()
}

/// Returns the contents of a folded stack file.
pub(super) fn text(folded: &Folded) -> String {
    lines(folded).iter().map(|line| format!("{line}\n")).collect()
}

/// Parses a folded stack file, skipping malformed lines.
pub(super) fn parse(text: &str) -> Folded {
    let line = |line: &str| {
        let (stack, us) = line.rsplit_once(' ')?;
        Some((stack.to_owned(), us.parse().ok()?))
    };
    text.lines().filter_map(line).collect()
}

/// Returns the input lines of a differential flame graph, each with a stack and its time in
/// `before` and in `after`. `before` is scaled to the total time of `after`, because recordings
/// differ in length.
pub(super) fn difference(before: &Folded, after: &Folded) -> Vec<String> {
    let sum = |folded: &Folded| folded.values().sum::<u64>().max(1) as f64;
    let scale = sum(after) / sum(before);
    let stacks: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
    let of = |folded: &Folded, stack: &String| folded.get(stack).copied().unwrap_or(0);
    let line = |stack: &String| {
        let earlier = (of(before, stack) as f64 * scale).round() as u64;
        format!("{stack} {earlier} {}", of(after, stack))
    };
    stacks.into_iter().map(line).collect()
}

/// Renders a flame graph as SVG.
pub(super) fn draw(title: &str, subtitle: &str, lines: &[String]) -> Result<Vec<u8>, String> {
    let mut options = Options::default();
    options.title = title.to_owned();
    options.subtitle = Some(subtitle.to_owned());
    options.count_name = "us".to_owned();
    options.deterministic = true;
    options.min_width = MIN_WIDTH;
    let mut svg = Vec::new();
    flamegraph::from_lines(&mut options, lines.iter().map(String::as_str), &mut svg)
        .map_err(|error| format!("{title}: {error}"))?;
    Ok(svg)
}

/// Returns the functions with the largest inclusive share of time. Omits a function if it mostly
/// overlaps a listed one of about the same width.
pub(crate) fn widest(folded: &Folded, max: usize) -> Vec<(String, f64)> {
    let whole = folded.values().sum::<u64>().max(1) as f64;
    let stacks: Vec<(BTreeSet<&str>, u64)> =
        folded.iter().map(|(stack, us)| (stack.split(';').skip(1).collect(), *us)).collect();
    let mut times: BTreeMap<&str, u64> = BTreeMap::new();
    for (frames, us) in &stacks {
        frames.iter().for_each(|frame| *times.entry(frame).or_default() += us);
    }
    let mut found: Vec<(&str, u64)> = times.into_iter().collect();
    found.sort_by(|one, other| other.1.cmp(&one.1).then(one.0.cmp(other.0)));
    let both = |one: &str, other: &str| -> u64 {
        let shared =
            stacks.iter().filter(|(frames, _)| frames.contains(one) && frames.contains(other));
        shared.map(|(_, us)| us).sum()
    };
    let mut listed: Vec<(&str, u64)> = Vec::new();
    for (frame, us) in found {
        let hardly_less = |part: u64, of: u64| part as f64 > REDUNDANT_SHARE * of as f64;
        let is_known = |(known, time): &(&str, u64)| {
            hardly_less(us, *time) && hardly_less(both(known, frame), us)
        };
        if listed.len() == max {
            break;
        }
        if !listed.iter().any(is_known) {
            listed.push((frame, us));
        }
    }
    listed.into_iter().map(|(frame, us)| (frame.into(), us as f64 / whole)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const BEFORE: &str = "t;a;b 30\nt;a;c 10\n";
    const AFTER: &str = "t;a;b 20\nt;a;d;d 60\n";

    #[test]
    fn differences_do_not_depend_on_the_length_of_recordings() {
        let lines = difference(&parse(BEFORE), &parse(AFTER));
        assert_eq!(lines, ["t;a;b 60 20", "t;a;c 20 0", "t;a;d;d 0 60"]);
        let svg = String::from_utf8(draw("title", "subtitle", &lines).unwrap()).unwrap();
        assert!(svg.contains("title") && svg.contains("<svg"));
    }

    #[test]
    fn widest_omits_redundant_frames() {
        assert_eq!(text(&parse(AFTER)), AFTER);
        let found = widest(&parse(AFTER), 2);
        assert_eq!(found, [("a".to_owned(), 1.0), ("d".to_owned(), 0.75)]);
        let nested = widest(&parse("t;a;b;c 95\nt;a;b 3\nt;a 2\nt;d 90\n"), 9);
        let names: Vec<&str> = nested.iter().map(|(name, _)| name.as_str()).collect();
        assert_eq!(names, ["a", "d"], "b and c are a's; d is as wide and another's");
    }
}
