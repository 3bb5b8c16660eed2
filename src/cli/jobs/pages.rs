//! Prints a long list page by page, as one table or one JSON array.

use controlplane::table::table;
use serde::Serialize;

use crate::cli::args::Output;
use crate::stdout::print_text;

pub(super) struct PagePrinter<T> {
    output: Output,
    /// The header and the rows of a table.
    rows: fn(&[T]) -> Vec<Vec<String>>,
    is_empty: bool,
    /// The header that was printed last.
    header: Option<Vec<String>>,
}

impl<T: Serialize> PagePrinter<T> {
    pub(super) fn new(output: Output, rows: fn(&[T]) -> Vec<Vec<String>>) -> Self {
        Self { output, rows, is_empty: true, header: None }
    }

    pub(super) fn print(&mut self, page: &[T]) -> Result<(), String> {
        if page.is_empty() {
            return Ok(());
        }

        let is_first = std::mem::take(&mut self.is_empty);
        if self.output == Output::Json {
            let array = serde_json::to_string_pretty(page).map_err(|error| error.to_string())?;
            let elements = array.trim_start_matches('[').trim_end_matches("\n]");
            let separator = if is_first { '[' } else { ',' };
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
        match self.output {
            Output::Json if self.is_empty => print_text("[]\n"),
            Output::Json => print_text("\n]\n"),
            _ if self.is_empty => print_text(&table(&(self.rows)(&[]))),
            _ => Ok(()),
        }
    }
}
