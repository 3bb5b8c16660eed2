//! The request names by which a run's results are grouped in the report.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

/// Maximum number of request names that get their own row in the report. Each row has a histogram
/// of 270 KB per thread.
const MAX_NAMES: usize = 250;
/// The name of the report row that groups all request names beyond [`MAX_NAMES`].
const OTHERS: &str = "(others)";

/// The rows of the breakdown by request name or command.
#[derive(Clone, Debug, Default)]
pub(crate) struct Names {
    /// The name of each row, the most frequent first.
    pub(crate) rows: Vec<String>,
    /// For each request template of the workload, the index of its row in the report.
    pub(crate) row_of_request: Arc<[u16]>,
}

impl Names {
    /// Assigns report rows to requests, given as weight and name. Requests with the same name share
    /// a row.
    pub(super) fn new(requests: impl IntoIterator<Item = (u32, String)>) -> Self {
        let printable =
            |(weight, name): (u32, String)| (weight, name.replace(char::is_control, "?"));
        let requests: Vec<_> = requests.into_iter().map(printable).collect();
        let mut totals: HashMap<&str, (Reverse<u64>, usize)> = HashMap::new();
        for (position, (weight, name)) in requests.iter().enumerate() {
            totals.entry(name).or_insert((Reverse(0), position)).0.0 += u64::from(*weight);
        }
        let mut rows: Vec<&str> = totals.keys().copied().collect();
        rows.sort_by_key(|name| totals[name]);
        if rows.len() > MAX_NAMES {
            rows.truncate(MAX_NAMES);
            rows.push(OTHERS);
        }
        let indexes: HashMap<&str, u16> = rows.iter().copied().zip(0..).collect();
        let row_of = |name: &str| indexes.get(name).copied().unwrap_or(MAX_NAMES as u16);
        Self {
            row_of_request: requests.iter().map(|(_, name)| row_of(name)).collect(),
            rows: rows.into_iter().map(str::to_owned).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rare_names_share_the_last_row() {
        let names = Names::new((0..999).chain([998]).map(|n| (1, format!("/{n}"))));
        assert_eq!((names.rows.len(), &*names.rows[0], &*names.rows[1]), (251, "/998", "/0"));
        assert_eq!(names.row_of_request[997..], [250, 0, 0]);
    }
}
