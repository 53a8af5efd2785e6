//! Aligned columns without borders, for `cut`, `awk` and `grep`.

use comfy_table::{CellAlignment, ContentArrangement, presets};

use super::{escape, line};
use crate::failure::Failure;

pub struct Table {
    inner: comfy_table::Table,
    columns: usize,
    rows: usize,
}

impl Table {
    /// A heading that starts with `>` aligns its column to the right.
    pub fn new(headings: &[&str]) -> Self {
        let mut inner = comfy_table::Table::new();
        inner.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
        inner.set_header(headings.iter().map(|heading| heading.trim_start_matches('>')));
        for (index, heading) in headings.iter().enumerate() {
            let Some(column) = inner.column_mut(index) else { continue };
            let padding = if index == 0 { (0, 1) } else { (1, 1) };
            column.set_padding(padding);
            if heading.starts_with('>') {
                column.set_cell_alignment(CellAlignment::Right);
            }
        }
        Self { inner, columns: headings.len(), rows: 0 }
    }

    /// Adds a row. An empty cell is shown as a dash.
    pub fn row(&mut self, cells: Vec<String>) {
        debug_assert_eq!(cells.len(), self.columns, "every heading has a cell");
        self.rows += 1;
        self.inner.add_row(
            cells.into_iter().map(|cell| if cell.is_empty() { "-".to_owned() } else { escape::one_line(&cell) }),
        );
    }

    /// Prints the table, or `if_empty` to stderr.
    pub fn print(&self, if_empty: &str) -> Result<(), Failure> {
        if self.rows == 0 {
            escape::to_stderr(if_empty);
            return Ok(());
        }
        self.inner.lines().try_for_each(|row| line(row.trim_end()))
    }
}
