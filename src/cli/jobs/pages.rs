//! Prints a long list page by page, as one table or one JSON array.

use controlplane::table::table;
use serde::Serialize;

use crate::cli::args::Output;
use crate::stdout::print_text;

pub(super) struct PagePrinter<T> {
    output: Output,
    /// The header and the rows of a table.
    rows: fn(&[T]) -> Vec<Vec<String>>,
    /// The header that was printed last. `None` before the first item.
    header: Option<Vec<String>>,
}

impl<T: Serialize> PagePrinter<T> {
    pub(super) fn new(output: Output, rows: fn(&[T]) -> Vec<Vec<String>>) -> Self {
        Self { output, rows, header: None }
    }

    pub(super) fn print(&mut self, page: &[T]) -> Result<(), String> {
        if page.is_empty() {
            return Ok(());
        }

        if self.output == Output::Json {
            let array = serde_json::to_string_pretty(page).map_err(|error| error.to_string())?;
            let elements = array.trim_start_matches('[').trim_end_matches("\n]");
            let separator = if self.header.replace(Vec::new()).is_some() { ',' } else { '[' };
            return print_text(&format!("{separator}{elements}"));
        }

        // The header is repeated only if a page has other columns.
        let rows = (self.rows)(page);
        let is_known = self.header.as_ref() == rows.first();
        self.header = rows.first().cloned();

        let text = table(&rows);
        print_text(&String::from_iter(text.split_inclusive('\n').skip(usize::from(is_known))))
    }

    /// Ends the list. After an error, the JSON stays incomplete, so that no reader takes it for all.
    pub(super) fn finish(self) -> Result<(), String> {
        match (self.output == Output::Json, self.header) {
            (true, None) => print_text("[]\n"),
            (true, Some(_)) => print_text("\n]\n"),
            (false, None) => print_text(&table(&(self.rows)(&[]))),
            (false, Some(_)) => Ok(()),
        }
    }
}
