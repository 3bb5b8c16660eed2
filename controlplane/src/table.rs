//! Text tables for command-line output.

/// Formats rows as left-aligned columns, two spaces apart.
#[must_use]
pub fn table(rows: &[Vec<String>]) -> String {
    let columns = rows.iter().map(Vec::len).max().unwrap_or_default();
    let mut widths = vec![0; columns];
    for (width, cell) in rows.iter().flat_map(|row| widths_of(row)) {
        widths[cell] = width.max(widths[cell]);
    }
    let mut text = String::new();
    for row in rows {
        let cells = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}"));
        text += cells.collect::<Vec<_>>().join("  ").trim_end();
        text.push('\n');
    }
    text
}

fn widths_of(row: &[String]) -> impl Iterator<Item = (usize, usize)> {
    row.iter().enumerate().map(|(n, cell)| (cell.chars().count(), n))
}

#[cfg(test)]
mod tests {
    use super::table;

    #[test]
    fn columns_line_up() {
        let rows = [["NAME", "AGE"], ["é", ""], ["longer", "2"]];
        let rows = rows.map(|row| row.map(str::to_owned).into());
        assert_eq!(table(&rows), "NAME    AGE\né\nlonger  2\n");
        assert_eq!(table(&[]), "");
    }
}
