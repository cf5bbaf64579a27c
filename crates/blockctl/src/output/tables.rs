//! Aligned columns of text.

use comfy_table::{Table, presets};

/// Formats `rows` as borderless, aligned columns under `header`. An empty cell is shown as `-`.
pub fn table<R: IntoIterator<Item = String>>(header: &[&str], rows: impl IntoIterator<Item = R>) -> String {
    let mut table = Table::new();
    table.set_header(header);
    for row in rows {
        table.add_row(row.into_iter().map(|cell| if cell.is_empty() { "-".into() } else { cell }));
    }
    align(table)
}

/// Like [`table`], with only the columns that are `shown`.
pub fn partial_table<const N: usize>(
    header: [&str; N],
    shown: [bool; N],
    rows: impl Iterator<Item = [String; N]>,
) -> String {
    let indexes = || (0..N).filter(|index| shown[*index]);
    let rows = rows.map(|row| Vec::from_iter(indexes().map(|index| row[index].clone())));
    table(&Vec::from_iter(indexes().map(|index| header[index])), rows)
}

/// Formats the properties of one object as aligned `Label:  value` lines. Empty values are omitted, and a
/// value may span several lines.
pub fn details(properties: &[(&str, String)]) -> String {
    let mut table = Table::new();
    for (label, value) in properties.iter().filter(|(_, value)| !value.is_empty()) {
        table.add_row([&format!("{label}:"), value]);
    }
    align(table)
}

fn align(mut table: Table) -> String {
    table.load_style(presets::NOTHING);
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    table.trim_fmt()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned() {
        let rows = [["a", "1 GiB"], ["longer", "2 GiB"]].map(|row| row.map(String::from));
        assert_eq!(table(&["NAME", "SIZE"], rows), "NAME    SIZE\na       1 GiB\nlonger  2 GiB");
        let properties = [("A", "1\n2".into()), ("Omitted", String::new()), ("Long", "3".into())];
        assert_eq!(details(&properties), "A:     1\n       2\nLong:  3");
    }
}
