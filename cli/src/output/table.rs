//! Tables for human-readable output.
//!
//! Names, numbers and timestamps are never split or shortened. Free text shares the remaining width
//! and is cut with an ellipsis. A pipe gets one header line and exactly one line per row. On a
//! terminal that is too narrow, the columns that do not fit move to labelled lines below their row.

use crate::output::terminal::{self, Screen};

/// A column's title and the kind of its cells.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Column {
    /// A name, keyword or timestamp, always shown whole.
    Left(&'static str),
    /// A number, always shown whole.
    Right(&'static str),
    /// Free text, such as an error or a payload. It is shortened to fit.
    Text(&'static str),
    /// A message's ID. It is shown whole, and is the first to move below its row.
    Id(&'static str),
}

impl Column {
    const fn title(self) -> &'static str {
        match self {
            Self::Left(title) | Self::Right(title) | Self::Text(title) | Self::Id(title) => title,
        }
    }

    const fn is_text(self) -> bool {
        matches!(self, Self::Text(_))
    }
}

/// Callers pass at most this many characters in a [`Column::Text`] cell.
pub const TEXT_CHARS_MAX: usize = 1_024;

/// A table whose rows may arrive in several batches. Columns widen as needed and never shrink.
#[derive(Debug)]
pub struct Table {
    columns: Vec<Column>,
    /// The widest title or cell so far, per column.
    needed: Vec<usize>,
    /// The header that was last printed.
    header: Option<String>,
}

impl Table {
    #[must_use]
    pub fn new(columns: &[Column]) -> Self {
        let title_width = |column: &Column| terminal::width(column.title());
        Self {
            columns: columns.to_vec(),
            needed: columns.iter().map(title_width).collect(),
            header: None,
        }
    }

    /// Returns true until a row has been rendered.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.header.is_none()
    }

    /// Returns the lines for a batch of rows. The first batch starts with the header, and on a
    /// terminal so does a batch that moves a column.
    pub fn render(
        &mut self,
        rows: impl IntoIterator<Item = Vec<String>>,
        screen: Screen,
    ) -> Vec<String> {
        let rows: Vec<_> = rows.into_iter().map(|row| self.measure(&row)).collect();
        if rows.is_empty() {
            return Vec::new();
        }
        let layout = self.layout(screen);
        let titles: Vec<_> = self.columns.iter().map(|column| column.title()).collect();
        let header = self.line(&titles, &layout);
        let shows_header = match screen {
            Screen::Terminal { .. } => self.header.as_ref() != Some(&header),
            Screen::Pipe { .. } => self.is_empty(),
        };
        let mut lines = Vec::new();
        if shows_header {
            lines.push(header.clone());
            self.header = Some(header);
        }
        for row in &rows {
            lines.push(self.line(row, &layout));
            if let Screen::Terminal { columns } = screen {
                lines.extend(self.lines_below(row, &layout, columns));
            }
        }
        lines
    }

    /// Returns the row's cells made printable, and widens the columns for them.
    fn measure(&mut self, row: &[String]) -> Vec<String> {
        let cells: Vec<_> = row.iter().map(|cell| terminal::printable(cell)).collect();
        for (needed, cell) in self.needed.iter_mut().zip(&cells) {
            *needed = terminal::width(cell).max(*needed);
        }
        cells
    }

    fn layout(&self, screen: Screen) -> Layout {
        // Start with every column in the line, and free text at its narrowest.
        let narrowest = |(column, &needed): (&Column, &usize)| match column {
            Column::Text(_) => Some(needed.min(TEXT_CELLS_MIN)),
            Column::Left(_) | Column::Right(_) | Column::Id(_) => Some(needed),
        };
        let columns = self.columns.iter().zip(&self.needed);
        let mut layout = Layout { widths: columns.map(narrowest).collect(), gap: 2 };
        let available = match screen {
            Screen::Pipe { columns } => columns.unwrap_or(usize::MAX),
            Screen::Terminal { columns } => {
                self.narrow(&mut layout, columns);
                columns
            }
        };
        self.widen_text(&mut layout, available);
        layout
    }

    /// Moves columns out of the line until it fits: IDs first, then free text, each kind from the right. The
    /// first column identifies the row and always stays.
    fn narrow(&self, layout: &mut Layout, available: usize) {
        let movable = (1..self.columns.len()).rev();
        let (ids, others): (Vec<_>, Vec<_>) =
            movable.partition(|&at| matches!(self.columns[at], Column::Id(_)));
        let is_text = |&at: &usize| self.columns[at].is_text();
        let (text, whole): (Vec<_>, Vec<_>) = others.into_iter().partition(is_text);
        for at in ids.into_iter().chain(text) {
            if layout.total() > available {
                layout.widths[at] = None;
            }
        }
        if layout.total() <= available {
            return;
        }
        // A tighter line is easier to read than a second line.
        layout.gap = 1;
        if layout.total() <= available {
            return;
        }
        layout.gap = 2;
        for at in whole {
            if layout.total() > available {
                layout.widths[at] = None;
            }
        }
    }

    /// Shares the spare width evenly among the text columns in the line. The column that needs least
    /// is served first, so that the others get the rest of its share.
    fn widen_text(&self, layout: &mut Layout, available: usize) {
        let is_inline_text =
            |&at: &usize| self.columns[at].is_text() && layout.widths[at].is_some();
        let mut text: Vec<_> = (0..self.columns.len()).filter(is_inline_text).collect();
        text.sort_by_key(|&at| self.needed[at]);
        for (served, &at) in text.iter().enumerate() {
            let share = available.saturating_sub(layout.total()) / (text.len() - served);
            if let Some(width) = &mut layout.widths[at] {
                *width += share.min(self.needed[at] - *width);
            }
        }
    }

    fn line(&self, cells: &[impl AsRef<str>], layout: &Layout) -> String {
        let mut line = String::new();
        for ((column, cell), width) in self.columns.iter().zip(cells).zip(&layout.widths) {
            let Some(width) = *width else { continue };
            let cell = terminal::truncate(cell.as_ref(), width);
            let padding = " ".repeat(width.saturating_sub(terminal::width(&cell)));
            match column {
                Column::Right(_) => line.extend([&padding, &*cell]),
                Column::Left(_) | Column::Text(_) | Column::Id(_) => {
                    line.extend([&*cell, &padding])
                }
            }
            line.push_str(&" ".repeat(layout.gap));
        }
        line.truncate(line.trim_end().len());
        line
    }

    /// Returns the cells that are not in the row's line as `TITLE: value`. Short values share a
    /// line, and each free text gets its own.
    fn lines_below(&self, cells: &[String], layout: &Layout, available: usize) -> Vec<String> {
        let mut values = Vec::<String>::new();
        let mut texts = Vec::new();
        for ((column, cell), width) in self.columns.iter().zip(cells).zip(&layout.widths) {
            if width.is_some() || cell.is_empty() {
                continue;
            }
            let entry = format!("  {}: {cell}", column.title());
            let fits = |line: &str| terminal::width(line) + terminal::width(&entry) <= available;
            match values.last_mut() {
                _ if column.is_text() => texts.push(terminal::truncate(&entry, available).into()),
                Some(line) if fits(line) => line.push_str(&entry),
                _ => values.push(entry),
            }
        }
        values.extend(texts);
        values
    }
}

#[derive(Debug)]
struct Layout {
    /// The width of each column in the line; `None` for a column that is shown below it.
    widths: Vec<Option<usize>>,
    gap: usize,
}

impl Layout {
    fn total(&self) -> usize {
        let with_gaps = self.widths.iter().flatten().map(|width| width + self.gap);
        with_gaps.sum::<usize>().saturating_sub(self.gap)
    }
}

/// Free text is not cut shorter than this to keep it in its row's line.
const TEXT_CELLS_MIN: usize = 30;

#[cfg(test)]
mod tests {
    use super::*;

    const PIPE: Screen = Screen::Pipe { columns: None };
    const COLUMNS: [Column; 5] = [
        Column::Left("NAME"),
        Column::Right("COUNT"),
        Column::Text("ERROR"),
        Column::Left("DEAD AT"),
        Column::Text("PAYLOAD"),
    ];
    const TIME: &str = "2026-01-31 09:30:00Z";

    fn row(name: &str, error: &str, payload: &str) -> Vec<String> {
        [name, "1234567", error, TIME, payload].map(String::from).into()
    }

    fn render(row: Vec<String>, screen: Screen) -> Vec<String> {
        Table::new(&COLUMNS).render([row], screen)
    }

    #[test]
    fn numbers_are_right_aligned_after_wide_characters() {
        let mut table = Table::new(&COLUMNS[..2]);
        let rows = [["注文🙂", "7"], ["b", "12345"]].map(|row| row.map(String::from).into());
        let lines = table.render(rows, PIPE);
        assert_eq!(lines, ["NAME    COUNT", "注文🙂      7", "b       12345"]);
    }

    #[test]
    fn a_pipe_gets_each_row_whole_on_one_line() {
        let name = "n".repeat(200);
        let error = "an error ".repeat(50);
        let lines = render(row(&name, &error, "a\nb\x1b[2J\u{2028}c\u{202e}d"), PIPE);
        assert_eq!(lines.len(), 2);
        assert!(lines[1].contains(&name) && lines[1].contains(&error));
        assert!(lines[1].ends_with("a b [2J c d"), "{lines:?}");
    }

    #[test]
    fn a_pipe_with_a_width_shortens_text_but_adds_no_line() {
        for (columns, expected) in [(20, 99), (150, 150)] {
            let columns = Some(columns);
            let long = "x".repeat(500);
            let lines = render(row("name", &long, &long), Screen::Pipe { columns });
            assert_eq!(lines.len(), 2);
            assert_eq!(terminal::width(&lines[1]), expected);
        }
    }

    #[test]
    fn every_terminal_width_is_respected_and_no_value_is_split() {
        let name = "orders.europe.priority/billing";
        for columns in 31..260 {
            let row = row(name, &"e".repeat(300), &"注文".repeat(100));
            let lines = render(row, Screen::Terminal { columns });
            let widest = lines.iter().map(|line| terminal::width(line)).max();
            // A wide character may leave one cell unused.
            assert!((columns - 1..=columns).contains(&widest.unwrap()), "{lines:#?}");
            for whole in [name, "1234567", TIME, "eeeeeeeeee", "注文注文"] {
                assert!(lines.iter().any(|line| line.contains(whole)), "{lines:#?}");
            }
        }
    }

    #[test]
    fn an_id_makes_room_for_free_text_and_stays_whole() {
        let columns = [COLUMNS[1], Column::Id("ID"), COLUMNS[2]];
        let id = "i".repeat(36);
        let error = "e".repeat(40);
        let row = vec!["7".to_owned(), id.clone(), error.clone()];
        let lines = Table::new(&columns).render([row], Screen::Terminal { columns: 60 });
        assert_eq!(lines[1..], [format!("    7  {error}"), format!("  ID: {id}")]);
    }

    #[test]
    fn a_name_wider_than_the_terminal_stays_whole() {
        let name = "n".repeat(100);
        let lines = render(row(&name, "", ""), Screen::Terminal { columns: 40 });
        assert_eq!(lines[1], name);
    }

    #[test]
    fn short_text_leaves_its_share_to_long_text() {
        let error = "e".repeat(110);
        let lines = render(row("name", &error, "p"), Screen::Terminal { columns: 160 });
        assert_eq!(lines.len(), 2);
        assert!(lines[1].contains(&error), "{lines:#?}");
    }

    #[test]
    fn later_batches_repeat_the_header_only_on_a_terminal_whose_columns_moved() {
        for (screen, expected) in
            [(PIPE, [0, 2, 1, 1]), (Screen::Terminal { columns: 120 }, [0, 2, 1, 2])]
        {
            let mut table = Table::new(&COLUMNS);
            let counts = [None, Some("a"), Some("b"), Some("a longer name")]
                .map(|name| table.render(name.map(|name| row(name, "e", "p")), screen).len());
            assert_eq!(counts, expected);
        }
    }
}
