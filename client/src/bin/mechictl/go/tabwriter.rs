//! Aligns the columns of help texts like Go's `text/tabwriter`. It pads with tabs, which are eight characters wide.

const TAB_WIDTH: usize = 8;
const PADDING: usize = 1;

/// Aligns the tab-terminated cells of adjacent lines.
pub(crate) fn align(text: &str) -> String {
    let lines: Vec<Vec<&str>> = text.split('\n').map(|line| line.split('\t').collect()).collect();
    let mut out = String::new();
    format(&lines, &mut Vec::new(), &mut out);
    // Removes the newline after the last line, which had none.
    out.pop();
    out
}

/// Aligns and writes `lines`, recursing once per column. `widths` holds the widths of the columns measured so far.
///
/// As in Go, a column spans only adjacent lines that all have a tab-terminated cell in it. Each such run of lines gets
/// its own width.
fn format(lines: &[Vec<&str>], widths: &mut Vec<usize>, out: &mut String) {
    let column = widths.len();
    let has_column = |cells: &[&str]| cells.len() > column + 1;

    for run in lines.chunk_by(|one, other| has_column(one) == has_column(other)) {
        if !has_column(&run[0]) {
            write(run, widths, out);
            continue;
        }

        let width = run.iter().map(|cells| cells[column].chars().count() + PADDING).max();
        widths.push(width.expect("the run has a line"));
        format(run, widths, out);
        widths.pop();
    }
}

/// Writes lines, using tabs to pad each cell to the width of its column.
fn write(lines: &[Vec<&str>], widths: &[usize], out: &mut String) {
    for cells in lines {
        for (column, cell) in cells.iter().enumerate() {
            out.push_str(cell);
            if let Some(width) = widths.get(column) {
                let padded_width = width.next_multiple_of(TAB_WIDTH);
                let tab_count = (padded_width - cell.chars().count()).div_ceil(TAB_WIDTH);
                out.extend(std::iter::repeat_n('\t', tab_count));
            }
        }
        out.push('\n');
    }
}

#[cfg(test)]
mod tests {
    use super::align;

    #[test]
    fn columns_are_aligned_within_each_block() {
        let text = "HEAD:\n\tname\tfirst\n\tlonger name\tsecond\n\nb\tx\n";
        assert_eq!(align(text), "HEAD:\n\tname\t\tfirst\n\tlonger name\tsecond\n\nb\tx\n");
    }
}
