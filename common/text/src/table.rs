//! Aligns the tables of Mechi's own commands.

use std::io::Write;
use tabwriter::TabWriter;

/// Returns a line for each row, with its cells aligned to the left and two spaces apart.
///
/// Colour codes take no room. A tab or a line break in a cell becomes a space.
pub fn lines<Row: IntoIterator<Item: AsRef<str>>>(rows: impl IntoIterator<Item = Row>) -> Vec<String> {
    let mut writer = TabWriter::new(Vec::new()).minwidth(0);
    for row in rows {
        let cells: Vec<String> = row.into_iter().map(|cell| cell.as_ref().replace(['\t', '\n'], " ")).collect();
        writeln!(writer, "{}", cells.join("\t")).expect("a vector takes all writes");
    }

    let bytes = writer.into_inner().expect("a vector takes all writes");
    String::from_utf8_lossy(&bytes).lines().map(|line| line.trim_end().to_owned()).collect()
}

/// Like [`lines`], as one text with a line break after each row.
pub fn text<Row: IntoIterator<Item: AsRef<str>>>(rows: impl IntoIterator<Item = Row>) -> String {
    lines(rows).into_iter().map(|line| line + "\n").collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn colours_wide_letters_and_line_breaks_do_not_shift_a_column() {
        let rows = [["NAME", "STATE"], ["\x1b[1ma\x1b[0m", "up"], ["世界", ""], ["b\tc\nd", "down"], ["世", "up"]];
        assert_eq!(text(rows), "NAME   STATE\n\x1b[1ma\x1b[0m      up\n世界\nb c d  down\n世     up\n");
    }
}
