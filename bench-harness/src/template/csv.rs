//! Reads the CSV file of `--data`, as spreadsheets save it (RFC 4180, with other delimiters too).
//!
//! A quote that is never closed, or a row with more values than columns, is an error: either would
//! silently put values into the wrong requests.

use crate::options::decode;

/// The possible delimiters. Of those that fit a file equally well, the first is used.
const DELIMITERS: [char; 4] = ['\t', ';', ',', '|'];

/// Why a CSV file cannot be used.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CsvError {
    #[error("line {0}: expected text in UTF-8 or UTF-16; save the file as \"CSV UTF-8\"")]
    Encoding(usize),
    #[error("expected a row with the names of the columns, and at least one with values")]
    NoRows,
    #[error("line {0}: a quote is not closed")]
    UnclosedQuote(usize),
    #[error("line {0}: text follows a closing quote; write a quote within a value as \"\"")]
    TextAfterQuote(usize),
    #[error("line {line}: more values than the {columns} columns; quote values with {delimiter:?}")]
    TooManyValues { line: usize, columns: usize, delimiter: char },
    #[error("line {line}: the row ends before the column {column:?}")]
    MissingValue { line: usize, column: String },
    #[error("line {line}: the column {column:?} has a control character, and goes into a header")]
    ControlCharacter { line: usize, column: String },
}

/// The names and the rows of a CSV file, without its empty rows.
#[derive(Debug)]
pub(super) struct Table {
    names: Vec<String>,
    /// All values, one after the other.
    text: String,
    /// The start of each value in `text`, and the end of the last one.
    offsets: Vec<usize>,
    rows: Vec<Row>,
}

#[derive(Debug)]
struct Row {
    line: usize,
    /// The positions of the row's values in [`Table::offsets`].
    values: std::ops::Range<usize>,
}

impl Table {
    pub(super) fn parse(bytes: &[u8]) -> Result<Self, CsvError> {
        let text = decode(bytes).filter(|text| !text.contains('\0')).ok_or_else(|| {
            let valid = bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid());
            CsvError::Encoding(1 + line_breaks(valid.split('\0').next().unwrap_or_default()))
        })?;
        // Old programs end a file with Ctrl-Z.
        let text = text.trim_start_matches('\u{feff}').trim_end_matches('\x1a');
        // The names can contain other delimiters, so the rows have to confirm the choice.
        let mut first = None;
        for reader in readers(text) {
            match Self::read(reader) {
                Ok(table) if table.is_rectangular() => return Ok(table),
                result => first.get_or_insert(result),
            };
        }
        first.unwrap_or(Err(CsvError::NoRows))
    }

    fn is_rectangular(&self) -> bool {
        self.rows.iter().all(|row| row.values.len() == self.names.len())
    }

    fn read(mut reader: Reader<'_>) -> Result<Self, CsvError> {
        let mut values = Vec::new();
        reader.next_row(&mut values)?;
        // In a file that was typed as `a, b`, the spaces belong to the delimiter.
        reader.skips_spaces = values.len() > 1 && values[1..].iter().all(|it| it.starts_with(' '));
        let names: Vec<String> = values.iter().map(|name| name.trim().into()).collect();
        let mut table = Self { names, text: String::new(), offsets: vec![0], rows: Vec::new() };
        while let Some(line) = reader.next_row(&mut values)? {
            let columns = table.names.len();
            if values.iter().skip(columns).any(|value| !value.trim().is_empty()) {
                let delimiter = reader.delimiter.unwrap_or_default();
                return Err(CsvError::TooManyValues { line, columns, delimiter });
            }
            let first = table.offsets.len() - 1;
            for value in values.iter().take(columns) {
                table.text += value;
                table.offsets.push(table.text.len());
            }
            table.rows.push(Row { line, values: first..table.offsets.len() - 1 });
        }
        if table.rows.is_empty() { Err(CsvError::NoRows) } else { Ok(table) }
    }

    pub(super) fn names(&self) -> &[String] {
        &self.names
    }

    /// The line of each row, and its value in the column at `index` unless the row is too short.
    pub(super) fn column(&self, index: usize) -> impl Iterator<Item = (usize, Option<&str>)> {
        let value = |at: usize| &self.text[self.offsets[at]..self.offsets[at + 1]];
        self.rows.iter().map(move |row| (row.line, row.values.clone().nth(index).map(value)))
    }
}

/// Returns a reader for each delimiter in the first row, the most frequent one first.
fn readers(text: &str) -> Vec<Reader<'_>> {
    let reader = |rest, line, delimiter| Reader { rest, line, delimiter, skips_spaces: false };
    // Excel reads and writes a first line such as `sep=;`.
    let (first, rest) = text.split_at(text.find(['\r', '\n']).unwrap_or(text.len()));
    if let Some(named) = first.trim_matches('"').strip_prefix("sep=")
        && named.chars().count() == 1
    {
        return vec![reader(rest, 1, named.chars().next())];
    }
    let columns = DELIMITERS.map(|delimiter| {
        let mut names = Vec::new();
        let found = reader(text, 1, Some(delimiter)).next_row(&mut names);
        found.map_or(0, |_| names.len())
    });
    let mut found: Vec<_> = DELIMITERS.into_iter().zip(columns).filter(|it| it.1 > 1).collect();
    if found.is_empty() {
        return vec![reader(text, 1, None)];
    }
    found.sort_by_key(|(_, columns)| std::cmp::Reverse(*columns));
    found.into_iter().map(|(delimiter, _)| reader(text, 1, Some(delimiter))).collect()
}

fn line_breaks(text: &str) -> usize {
    text.matches(['\r', '\n']).count() - text.matches("\r\n").count()
}

/// Splits a text into rows and values.
struct Reader<'a> {
    rest: &'a str,
    line: usize,
    /// `None` for a file with one column.
    delimiter: Option<char>,
    skips_spaces: bool,
}

impl Reader<'_> {
    /// Reads the next row that is not empty into `values`, and returns its line.
    fn next_row(&mut self, values: &mut Vec<String>) -> Result<Option<usize>, CsvError> {
        while !self.rest.is_empty() {
            let line = self.line;
            values.clear();
            values.push(self.value()?);
            while let Some(rest) = self.delimiter.and_then(|it| self.rest.strip_prefix(it)) {
                self.rest = if self.skips_spaces { rest.trim_start_matches(' ') } else { rest };
                values.push(self.value()?);
            }
            let after_break =
                self.rest.strip_prefix("\r\n").or(self.rest.strip_prefix(['\r', '\n']));
            self.rest = match after_break {
                Some(rest) => rest,
                None if self.rest.is_empty() => "",
                None => return Err(CsvError::TextAfterQuote(self.line)),
            };
            self.line += 1;
            if values.iter().any(|value| !value.trim().is_empty()) {
                return Ok(Some(line));
            }
        }
        Ok(None)
    }

    fn value(&mut self) -> Result<String, CsvError> {
        let Some(mut rest) = self.rest.trim_start_matches(' ').strip_prefix('"') else {
            let end = self.rest.find(|c| c == '\r' || c == '\n' || Some(c) == self.delimiter);
            let value;
            (value, self.rest) = self.rest.split_at(end.unwrap_or(self.rest.len()));
            return Ok(value.into());
        };
        let mut value = String::new();
        loop {
            let (text, after) = rest.split_once('"').ok_or(CsvError::UnclosedQuote(self.line))?;
            value += text;
            let Some(more) = after.strip_prefix('"') else {
                self.rest = after.trim_start_matches(' ');
                self.line += line_breaks(&value);
                return Ok(value);
            };
            value.push('"');
            rest = more;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Describes a file as `NAME=VALUE|VALUE` for each column that has a name.
    fn describe(bytes: impl AsRef<[u8]>) -> Result<String, CsvError> {
        let table = Table::parse(bytes.as_ref())?;
        let columns = table.names().iter().enumerate().filter(|(_, name)| !name.is_empty());
        let column = |(index, name)| {
            let values: Vec<_> = table.column(index).map(|(_, it)| it.unwrap_or("?")).collect();
            format!("{name}={}", values.join("|"))
        };
        Ok(columns.map(column).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn each_dialect_gives_the_same_table() {
        for text in [
            "id,name\n1,\"a,b\"\n2,ü",
            "\u{feff}id;name\r\n1;a,b\r\n;\r\n\r\n2;ü\r\n",
            "\u{feff}\"id\";\"name\"\r\"1\";\"a,b\"\r\"2\";\"ü\"\r\x1a",
            "\n;;\nid;name;\n1;a,b;\n  \n2;ü;;\n",
            "sep=|\r\nid|name\r\n1|a,b\r\n2|ü\r\n",
            "id\tname\n1\ta,b\n2\tü\n",
            "id, name\n1, \"a,b\"\n2, ü\n",
        ] {
            assert_eq!(describe(text).unwrap(), "id=1|2 name=a,b|ü", "{text:?}");
        }
        let wide = "\u{feff}id\tname\r\n1\tü\r\n".encode_utf16().flat_map(u16::to_le_bytes);
        assert_eq!(describe(wide.collect::<Vec<_>>()).unwrap(), "id=1 name=ü");
    }

    #[test]
    fn values_keep_their_text() {
        let text = "a,b\n\"x \"\"y\"\"\r\nz\", 007 \n5\" disk,\nshort\n";
        assert_eq!(describe(text).unwrap(), "a=x \"y\"\r\nz|5\" disk|short b= 007 ||?");
        assert_eq!(describe("name\nDoe, J\n\"a;b\"\n").unwrap(), "name=Doe, J|a;b");
        assert_eq!(describe("id;price, net\n1;2,5\n").unwrap(), "id=1 price, net=2,5");
        assert_eq!(describe("id;a, b, c\n1;2,5\n").unwrap(), "id=1 a, b, c=2,5");
    }

    #[test]
    fn errors_name_their_line() {
        let too_many = CsvError::TooManyValues { line: 4, columns: 2, delimiter: ',' };
        for (bytes, error) in [
            (&b"a,b\n\"1\n\",2\n1,2,3\n"[..], too_many),
            (b"a,b\n1,\"2\n3,4\n", CsvError::UnclosedQuote(2)),
            (b"a,b\n\n\"1\"x,2\n", CsvError::TextAfterQuote(3)),
            (b"a,b\r\n1,\xfc\r\n", CsvError::Encoding(2)),
            (b"a,b\n,\n", CsvError::NoRows),
            (b"", CsvError::NoRows),
        ] {
            assert_eq!(describe(bytes), Err(error));
        }
    }
}
