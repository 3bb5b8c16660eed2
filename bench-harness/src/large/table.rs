//! Collects the results, and formats them as a Markdown table with one column for each run.

use std::fmt::Write;
use std::time::Duration;

/// The results of all runs.
#[derive(Debug, Default)]
pub(crate) struct Table {
    columns: Vec<String>,
    /// The title of each row, and its cell in each column so far.
    rows: Vec<(String, Vec<String>)>,
}

impl Table {
    /// Begins the column to which the following results belong.
    pub(crate) fn begin_column(&mut self, title: String) {
        errln!("{title}");
        self.columns.push(title);
    }

    /// Adds a result, and shows it at once, since a run takes minutes.
    pub(super) fn add(&mut self, title: &str, cell: String) {
        errln!("  {title}: {cell}");
        let row = self.rows.iter().position(|(row, _)| row == title).unwrap_or_else(|| {
            self.rows.push((title.into(), Vec::new()));
            self.rows.len() - 1
        });
        let cells = &mut self.rows[row].1;
        cells.resize(self.columns.len().saturating_sub(1), String::new());
        cells.push(cell);
    }

    /// Adds a duration and its share for each of `keys` keys.
    pub(super) fn add_per_key(&mut self, title: &str, duration: Duration, keys: u64) {
        let seconds = duration.as_secs_f64();
        self.add(title, format!("{seconds:.2} s, {:.0} ns a key", 1e9 * seconds / keys as f64));
    }

    pub(super) fn add_millis(&mut self, title: &str, duration: Duration) {
        self.add(title, format!("{:.1} ms", 1e3 * duration.as_secs_f64()));
    }

    pub(crate) fn markdown(&self) -> String {
        let separator = "| --- ".repeat(self.columns.len() + 1);
        let mut text = format!("| | {} |\n{separator}|\n", self.columns.join(" | "));
        for (title, cells) in &self.rows {
            let cell = |column: usize| cells.get(column).map_or("", String::as_str);
            let cells: Vec<_> = (0..self.columns.len()).map(cell).collect();
            let _ = writeln!(text, "| {title} | {} |", cells.join(" | ")); // cannot fail
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_without_a_result_has_an_empty_cell() {
        let mut table = Table::default();
        table.begin_column("a".into());
        table.add_millis("pause", Duration::from_micros(1_500));
        table.begin_column("b".into());
        table.add_per_key("restart", Duration::from_secs(2), 4_000_000);
        let expected = "| | a | b |\n| --- | --- | --- |\n| pause | 1.5 ms |  |\n\
            | restart |  | 2.00 s, 500 ns a key |\n";
        assert_eq!(table.markdown(), expected);
    }
}
