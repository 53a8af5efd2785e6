//! Detects the format of a trace from its first lines, and parses each line.

use std::borrow::Cow;

use bellows_types::Millis;

use super::columns::{TableSample, has_word, names_load};
use super::error::{TraceProblem, quote};
use super::lines::TraceLine;
use super::time::{self, TraceTime};
use super::{RowMeaning, TraceOptions, number};

const TIME_WORDS: [&str; 8] = ["time", "timestamp", "ts", "date", "datetime", "period", "minute", "second"];

pub(super) struct TraceRow {
    pub line: u64,
    pub time: TraceTime,
    /// Absent if the row is one request, or if its cells are empty.
    pub value: Option<f64>,
}

pub(super) enum TraceLayout {
    AccessLog,
    Table(Box<TableLayout>),
}

pub(super) struct TableLayout {
    splitter: CellSplitter,
    header: Vec<String>,
    /// The number of cells in a row.
    width: usize,
    time: TimeSource,
    value_columns: Vec<usize>,
    decimal_mark: Option<char>,
    meaning: RowMeaning,
    has_series_labels: bool,
}

#[derive(Clone, Copy)]
enum TimeSource {
    /// `cells` is more than one where the day, the time of day and the zone have their own columns.
    Columns { first: usize, cells: usize, unit_ms: u32 },
    /// The file has no times. Each row follows the one before it after `interval`.
    Position { interval: Millis, next_ms: i64 },
}

impl TraceLayout {
    /// Returns the layout and the position of the first row in `sample`. Lines before that are titles and the header.
    pub(super) fn detect(sample: &[TraceLine], options: &TraceOptions) -> Result<(Self, usize), TraceProblem> {
        let Some(first) = sample.first() else {
            return Err(TraceProblem::new("is empty", "pass timestamps, counts per interval as CSV, or an access log"));
        };
        if 2 * sample.iter().filter(|line| time::in_brackets(&line.text).is_ok()).count() >= sample.len() {
            return Ok((Self::AccessLog, 0));
        }
        if first.text.trim_start().starts_with(['{', '[']) && !first.text.contains(['\t', ';']) {
            let advice =
                "convert it with jq: `jq -r .time` for a log, `jq -r '.data.result[0].values[] | @csv'` for Prometheus";
            return Err(TraceProblem::new("is JSON, not a table or an access log", advice).at_line(first.number));
        }
        let (table, first_row) = TableLayout::detect(sample, options)?;
        Ok((Self::Table(Box::new(table)), first_row))
    }

    pub(super) fn meaning(&self) -> RowMeaning {
        match self {
            Self::AccessLog => RowMeaning::Requests,
            Self::Table(table) => table.meaning,
        }
    }

    /// Names the format of a file with a line for each request.
    pub(super) fn request_format(&self) -> &'static str {
        match self {
            Self::AccessLog => "access log",
            Self::Table(_) => "one request per line",
        }
    }

    /// Returns whether several rows may have the same time, because they belong to different series.
    pub(super) fn has_series_labels(&self) -> bool {
        matches!(self, Self::Table(table) if table.has_series_labels)
    }

    /// Returns `None` for a repeated header and for a row of totals.
    pub(super) fn parse(&mut self, line: &TraceLine) -> Result<Option<TraceRow>, TraceProblem> {
        match self {
            Self::AccessLog => {
                Ok(Some(TraceRow { line: line.number, time: time::in_brackets(&line.text)?, value: None }))
            }
            Self::Table(table) => table.parse(line),
        }
    }
}

impl TableLayout {
    fn detect(sample: &[TraceLine], options: &TraceOptions) -> Result<(Self, usize), TraceProblem> {
        let mut splitter = CellSplitter::detect(sample);
        let mut rows: Vec<Vec<String>> = sample.iter().map(|line| splitter.split(&line.text)).collect();
        let width = most_common(rows.iter().map(Vec::len)).unwrap_or(1);
        // A line that starts with a digit is a row even if it is invalid, so that its mistake is reported.
        let is_row = |cells: &Vec<String>| {
            cells[0].starts_with(|c: char| c.is_ascii_digit() || c == '-')
                || cells.len() == width && cells.iter().any(|cell| time::parse(cell, 1).is_ok_and(|time| time.is_date))
        };
        let Some(first_row) = rows.iter().position(is_row) else { return Err(unknown_format(sample)) };
        let mut table = TableSample {
            header: header(&rows[..first_row], width),
            rows: rows.split_off(first_row),
            other_columns: (0..width).collect(),
        };
        let time = TimeSource::detect(&table, width, options)?;
        if let TimeSource::Columns { first, cells, .. } = time {
            table.other_columns.retain(|column| !(first..first + cells).contains(column));
        }
        let value_columns = table.value_columns(options)?;
        if let (TimeSource::Columns { first, .. }, [_, ..]) = (time, &value_columns[..]) {
            check_serial_dates(&table, first)?;
        }
        let marks = value_columns.iter().flat_map(|column| table.cells(*column)).filter_map(number::decimal_mark);
        let decimal_mark = most_common(marks).or((splitter.delimiter == b',').then_some('.'));
        let meaning = match (options.values, value_columns.first()) {
            (_, None) => RowMeaning::Requests,
            (Some(meaning), _) => meaning,
            (None, Some(column)) => table.meaning(*column, decimal_mark)?,
        };
        let has_series_labels = table.has_labels();
        let header = table.header;
        Ok((Self { splitter, header, width, time, value_columns, decimal_mark, meaning, has_series_labels }, first_row))
    }

    fn parse(&mut self, line: &TraceLine) -> Result<Option<TraceRow>, TraceProblem> {
        let cells = self.splitter.split(&line.text);
        if cells == self.header || has_word(&cells[0], &["total", "sum"]) && !self.has_series_labels {
            return Ok(None);
        }
        let time = self.time.next(&cells)?;
        let has_extra_cell = cells.iter().skip(self.width.max(self.header.len())).any(|cell| !cell.is_empty());
        let lacks_value = self.value_columns.iter().any(|column| *column >= cells.len());
        if lacks_value || has_extra_cell && !self.value_columns.is_empty() {
            let reason = format!("{} does not have {} columns like the other rows", quote(&line.text), self.width);
            return Err(TraceProblem::new(reason, "correct the line"));
        }
        let present = self.value_columns.iter().map(|column| &cells[*column]).filter(|cell| !number::is_missing(cell));
        let values = present.map(|cell| number::parse(cell, self.decimal_mark)).collect::<Result<Vec<_>, _>>()?;
        Ok(Some(TraceRow { line: line.number, time, value: values.into_iter().reduce(|sum, value| sum + value) }))
    }
}

impl TimeSource {
    fn detect(table: &TableSample, width: usize, options: &TraceOptions) -> Result<Self, TraceProblem> {
        let name = |column: usize| table.header.get(column).map_or("", String::as_str);
        let has_dates = |column: &usize| {
            table.cells(*column).any(|cell| time::parse(cell, 1).is_ok_and(|time| time.is_date))
                && !names_load(name(*column))
        };
        let dates = (0..width).find(has_dates);
        let clock = table.rows[0].iter().find(|cell| time::is_time_of_day(cell));
        if let Some(clock) = clock.filter(|_| dates.is_none()) {
            let reason = format!("has times of day without a date, such as {}", quote(clock));
            return Err(TraceProblem::new(reason, "keep the date, as in 2026-03-31 14:05 or 31/Mar/2026:14:05"));
        }
        if dates.is_none() && width == 1 {
            if let Some(interval) = options.interval {
                return Ok(Self::Position { interval, next_ms: 0 });
            }
            let whole_numbers: Option<Vec<u64>> = table.cells(0).map(|cell| cell.parse().ok()).collect();
            if names_load(name(0)) || whole_numbers.is_some_and(|numbers| !numbers.is_sorted()) {
                return Err(TraceProblem::new(
                    "has one column that looks like counts, and no times",
                    "say how long one count lasts, for example --interval 1m; if these are seconds, sort them",
                ));
            }
        }
        let named = (0..width).find(|column| has_word(name(*column), &TIME_WORDS) && !names_load(name(*column)));
        let first = dates.or(named).unwrap_or(0);
        let units: [(&[&str], u32); 3] = [
            (&["ms", "millis", "milliseconds"], 1),
            (&["min", "minute", "minutes"], 60_000),
            (&["hour", "hours"], 3_600_000),
        ];
        let unit_ms = units.iter().find(|(words, _)| has_word(name(first), words)).map_or(1_000, |(_, unit)| *unit);
        let joins = |cells: &usize| {
            let joined = table.rows.iter().filter_map(|row| row.get(first..first + cells));
            joined
                .filter(|cells| cells.iter().all(|cell| !cell.is_empty()))
                .any(|cells| time::parse(&cells.join(" "), 1).is_ok())
        };
        // Four cells are a day, a time of day, AM or PM, and a zone.
        let cells = (2..=4).take_while(joins).last().unwrap_or(1);
        Ok(Self::Columns { first, cells, unit_ms })
    }

    fn next(&mut self, row: &[String]) -> Result<TraceTime, TraceProblem> {
        match self {
            Self::Columns { first, cells, unit_ms } => {
                let cells = row.get(*first..*first + *cells).unwrap_or(row);
                time::parse(&cells.join(" "), *unit_ms)
            }
            Self::Position { interval, next_ms } => {
                let ms = std::mem::replace(next_ms, next_ms.saturating_add_unsigned(interval.0));
                Ok(TraceTime { ms, resolution_ms: 1, is_date: false, offset_seconds: None })
            }
        }
    }
}

struct CellSplitter {
    /// A space stands for any number of spaces.
    delimiter: u8,
    /// The first comma is part of a time, as in `2026-03-31 14:05:00,037` from Python's logging and from log4j.
    has_comma_in_time: bool,
    reader: csv_core::Reader,
}

impl CellSplitter {
    /// Chooses the first delimiter that half of the lines have. Commas come late, because they are also decimal marks.
    fn detect(sample: &[TraceLine]) -> Self {
        let milliseconds: Option<Vec<&str>> = sample.iter().map(|line| milliseconds_after_comma(&line.text)).collect();
        // Counts have no leading zeros.
        let has_comma_in_time = milliseconds.is_some_and(|all| all.iter().any(|digits| digits.starts_with('0')));
        let is_common = |delimiter: &u8| {
            let least = 1 + usize::from(has_comma_in_time && *delimiter == b',');
            let count = |line: &TraceLine| line.text.trim_matches(' ').bytes().filter(|byte| byte == delimiter).count();
            2 * sample.iter().filter(|line| count(line) >= least).count() >= sample.len()
        };
        let delimiter = b"\t;|, ".iter().copied().find(is_common).unwrap_or(b',');
        Self { delimiter, has_comma_in_time, reader: csv_core::ReaderBuilder::new().delimiter(delimiter).build() }
    }

    /// Returns at least one cell.
    fn split(&mut self, line: &str) -> Vec<String> {
        self.reader.reset();
        let line = if self.has_comma_in_time { Cow::Owned(line.replacen(',', ".", 1)) } else { Cow::Borrowed(line) };
        let mut input = line.trim_matches(' ').as_bytes();
        let mut buffer = vec![0; input.len() + 1];
        let mut length = 0;
        let mut cells = Vec::new();
        loop {
            let (result, read, written) = self.reader.read_field(input, &mut buffer[length..]);
            input = &input[read..];
            length += written;
            match result {
                csv_core::ReadFieldResult::InputEmpty => {}
                csv_core::ReadFieldResult::Field { .. } => {
                    let cell = String::from_utf8_lossy(&buffer[..std::mem::take(&mut length)]);
                    // The reader keeps quotes that follow a space.
                    cells.push(cell.trim().trim_matches(['"', '\'']).trim().to_owned());
                }
                csv_core::ReadFieldResult::End | csv_core::ReadFieldResult::OutputFull => break,
            }
        }
        cells.retain(|cell| self.delimiter != b' ' || !cell.is_empty());
        cells.resize(cells.len().max(1), String::new());
        cells
    }
}

/// Returns the three digits after a comma that follows a time with seconds.
fn milliseconds_after_comma(line: &str) -> Option<&str> {
    let (before, after) = line.split_once(',')?;
    let digits = after.split(|c: char| !c.is_ascii_digit()).next().filter(|digits| digits.len() == 3)?;
    time::parse(before, 1).is_ok_and(|time| time.resolution_ms == 1_000 && before.contains(':')).then_some(digits)
}

/// Returns the names of the columns from the lines above the first row. Adds a line of units that follows the names.
fn header(above: &[Vec<String>], width: usize) -> Vec<String> {
    let names_time = |line: &[String]| line.iter().any(|cell| has_word(cell, &TIME_WORDS));
    match above {
        [.., names, units]
            if names.len() == units.len()
                && names_time(names)
                && !names_time(units)
                && names[1..].iter().any(|name| !name.is_empty()) =>
        {
            names.iter().zip(units).map(|(name, unit)| format!("{name} {unit}").trim().to_owned()).collect()
        }
        [.., names] if names.len() >= width => names.clone(),
        _ => Vec::new(),
    }
}

/// Refuses dates that a spreadsheet saved as days since 1900. As seconds, they would give counts for less than 50 ms each.
fn check_serial_dates(table: &TableSample, column: usize) -> Result<(), TraceProblem> {
    let numbers: Vec<f64> = table.cells(column).filter_map(|cell| cell.replace(',', ".").parse().ok()).collect();
    match numbers[..] {
        [first @ 30_000.0..70_000.0, second, ..] if (second - first).abs() < 0.05 => Err(TraceProblem::new(
            format!("has times such as {first}, which is how a spreadsheet stores dates"),
            "format the column as YYYY-MM-DD HH:MM:SS, and save it again",
        )),
        _ => Ok(()),
    }
}

/// Returns the most frequent value, and the largest of equally frequent ones.
fn most_common<T: Ord + Copy>(values: impl Iterator<Item = T>) -> Option<T> {
    let mut values: Vec<T> = values.collect();
    values.sort_unstable();
    values.chunk_by(T::eq).max_by_key(|equal| equal.len()).map(|equal| equal[0])
}

fn unknown_format(sample: &[TraceLine]) -> TraceProblem {
    // The first line may be a header, so the second one says more.
    let line = &sample[1.min(sample.len() - 1)];
    let advice = "pass one timestamp per line, a time and a count per line, or an nginx access log";
    TraceProblem::new(format!("{} has no time", quote(&line.text)), advice).at_line(line.number)
}
