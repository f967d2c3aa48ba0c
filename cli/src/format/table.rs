//! Formats tables as Docker does: columns at least 10 wide, 3 spaces between them, and the last one unpadded.

use super::printable;

const WIDTH_MIN: usize = 10;
const PADDING: usize = 3;

/// The lines of a table, each cell but the last padded to its column's width.
pub(crate) fn format_aligned_rows(rows: &[Vec<String>]) -> String {
    format_with_min_width(WIDTH_MIN, rows)
}

/// Like [`format_aligned_rows`], with columns at least `width_min` wide.
pub(crate) fn format_with_min_width(width_min: usize, rows: &[Vec<String>]) -> String {
    let sanitize_row = |row: &Vec<String>| row.iter().map(|cell| printable::line(cell)).collect();
    align(width_min, &Vec::from_iter(rows.iter().map(sanitize_row)))
}

fn align(width_min: usize, rows: &[Vec<String>]) -> String {
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let measure_column = |column: usize| {
        let longest_cell =
            rows.iter().filter(|row| column + 1 < row.len()).map(|row| cell_char_count(&row[column])).max();
        longest_cell.map_or(0, |longest_cell| (longest_cell + PADDING).max(width_min))
    };
    let widths: Vec<usize> = (0..columns).map(measure_column).collect();
    let mut aligned_table = String::new();
    for row in rows {
        for (column, cell) in row.iter().enumerate() {
            aligned_table.push_str(cell);
            if column + 1 < row.len() {
                let padding = widths[column].saturating_sub(cell_char_count(cell));
                aligned_table.extend(std::iter::repeat_n(' ', padding));
            }
        }
        aligned_table.push('\n');
    }
    aligned_table
}

/// Tab-separated lines, aligned. They keep the control characters of the user's template.
pub(super) fn align_tab_separated(lines: &str) -> String {
    let rows: Vec<Vec<String>> = lines.lines().map(|line| line.split('\t').map(str::to_owned).collect()).collect();
    align(WIDTH_MIN, &rows)
}

fn cell_char_count(cell: &str) -> usize {
    cell.chars().count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_column_padding_matches_docker() {
        let rows = [["ID", "NAME", "PORTS"], ["abc", "a-longer-name", ""]].map(|row| row.map(str::to_owned).to_vec());
        assert_eq!(format_aligned_rows(&rows), "ID        NAME            PORTS\nabc       a-longer-name   \n");
        assert_eq!(align_tab_separated("a\tb\n"), "a         b\n");
        assert_eq!(format_aligned_rows(&[]), "");
    }
}
