//! "Did you mean" suggestions for misspelt names.

/// The candidate closest to `word`, if at most one letter in three differs.
#[must_use]
pub fn nearest<'a>(word: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let word = word.to_lowercase();
    let scored = candidates.into_iter().map(|one| (distance(&word, &one.to_lowercase()), one));
    // The first candidate wins a tie, so that the suggestion is deterministic.
    let (distance, one) = scored.min_by_key(|(distance, _)| *distance)?;
    (distance <= word.chars().count().max(3) / 3).then_some(one)
}

/// The only candidate that contains `word` or is part of it: `host` for hostnames, `servicePort` for port.
pub(crate) fn part_of<'a>(
    word: &str,
    candidates: impl IntoIterator<Item = &'a str>,
) -> Option<&'a str> {
    /// Minimum length of a word for suggestions. Shorter ones match too many candidates.
    const MIN_LEN: usize = 4;
    let word = word.to_lowercase();
    let is_near = |one: &&str| {
        let one = one.to_lowercase();
        one.len().min(word.len()) >= MIN_LEN && (one.contains(&word) || word.contains(&one))
    };
    let mut near = candidates.into_iter().filter(is_near);
    near.next().filter(|_| near.next().is_none())
}

/// The suffix of an error message: a suggestion, the list of candidates, or nothing.
pub fn hint<'a>(word: &str, candidates: impl IntoIterator<Item = &'a str>) -> String {
    const MAX_LISTED: usize = 16;
    let candidates: Vec<&str> = candidates.into_iter().collect();
    match nearest(word, candidates.iter().copied()) {
        Some(one) => format!("; did you mean {one}?"),
        None if candidates.is_empty() || candidates.len() > MAX_LISTED => String::new(),
        None => format!("; there is {}", candidates.join(", ")),
    }
}

/// Edit distance, counting a swap of adjacent letters as one edit (optimal string alignment).
fn distance(a: &str, b: &str) -> usize {
    let (a, b): (Vec<char>, Vec<char>) = (a.chars().collect(), b.chars().collect());
    let mut before = vec![0; b.len() + 1];
    let mut last: Vec<usize> = (0..=b.len()).collect();
    for i in 1..=a.len() {
        let mut row = vec![i];
        for j in 1..=b.len() {
            let changed = last[j - 1] + usize::from(a[i - 1] != b[j - 1]);
            let mut best = changed.min(last[j] + 1).min(row[j - 1] + 1);
            if i > 1 && j > 1 && a[i - 1] == b[j - 2] && a[i - 2] == b[j - 1] {
                best = best.min(before[j - 2] + 1);
            }
            row.push(best);
        }
        (before, last) = (last, row);
    }
    last[b.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggests_the_nearest_name() {
        let fields = ["name", "matches", "backendRefs", "timeouts"];
        for (word, expect) in [
            ("matchs", Some("matches")),
            ("backendrefs", Some("backendRefs")),
            ("backednRefs", Some("backendRefs")),
            ("nmae", Some("name")),
            ("x", None),
            ("timeout", Some("timeouts")),
            ("headers", None),
        ] {
            assert_eq!(nearest(word, fields), expect, "{word}");
        }
        assert_eq!(hint("zzz", ["a", "b"]), "; there is a, b");
        assert_eq!(hint("zzz", []), "");
    }

    #[test]
    fn suggests_a_unique_substring_match() {
        let fields = ["hostnames", "name", "port", "parentRefs"];
        for (word, expect) in [
            ("host", Some("hostnames")),
            ("servicePort", Some("port")),
            ("nam", None),
            ("names", None),
            ("portname", None),
        ] {
            assert_eq!(part_of(word, fields), expect, "{word}");
        }
    }

    #[test]
    fn distances() {
        for (a, b, expect) in [("", "abc", 3), ("ab", "ba", 1), ("kitten", "sitting", 3)] {
            assert_eq!((distance(a, b), distance(b, a)), (expect, expect), "{a} {b}");
        }
    }
}
