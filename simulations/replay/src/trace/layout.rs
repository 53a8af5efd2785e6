//! Detects the format of a trace from its first lines, and parses each line.

use std::borrow::Cow;

use bellows_types::Millis;

use super::access_log::{LogLayout, unknown_json};
use super::columns::{DurationColumn, TableSample, has_word, names_load};
use super::error::{TraceProblem, quote};
use super::lines::TraceLine;
use super::time::{self, TraceTime};
use super::{RowMeaning, TraceOptions, durations, number};

const TIME_WORDS: [&str; 8] = ["time", "timestamp", "ts", "date", "datetime", "period", "minute", "second"];

pub(super) struct TraceRow {
    pub line: u64,
    pub time: TraceTime,
    /// Absent if the row is one request, or if its cells are empty.
    pub value: Option<f64>,
    pub timing: RequestTiming,
}

/// What a line says about one request, beside its time.
#[derive(Clone, Copy, Default)]
pub(super) struct RequestTiming {
    /// How long the backend worked on the request.
    pub duration: Option<Millis>,
    /// Present if the line's time is the end of the request. Includes the time in queues.
    pub since_arrival: Option<Millis>,
}

pub(super) enum TraceLayout {
    AccessLog(Box<LogLayout>),
    Table(Box<TableLayout>),
}

pub(super) struct TableLayout {
    splitter: CellSplitter,
    header: Vec<String>,
    /// The number of cells in a row.
    width: usize,
    time: TimeSource,
    value_columns: Vec<usize>,
    duration_column: Option<DurationColumn>,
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
        if let Some(log) = LogLayout::detect(sample, options)? {
            return Ok((Self::AccessLog(Box::new(log)), 0));
        }
        if first.text.contains('\0') {
            return Err(TraceProblem::new("is a binary file, or UTF-16 without a byte order mark", "save it as UTF-8"));
        }
        if first.text.trim_start().starts_with(['{', '[']) && !first.text.contains(['\t', ';']) {
            return Err(unknown_json(first));
        }
        let (table, first_row) = TableLayout::detect(sample, options)?;
        Ok((Self::Table(Box::new(table)), first_row))
    }

    pub(super) fn meaning(&self) -> RowMeaning {
        match self {
            Self::AccessLog(_) => RowMeaning::Requests,
            Self::Table(table) => table.meaning,
        }
    }

    /// Names the format of a file with a line for each request.
    pub(super) fn request_format(&self) -> &'static str {
        match self {
            Self::AccessLog(log) => log.name(),
            Self::Table(_) => "one request per line",
        }
    }

    /// Names the column or the fields with the durations, if any are read.
    pub(super) fn duration_fields(&self) -> Option<String> {
        match self {
            Self::AccessLog(log) => log.duration_fields.clone(),
            Self::Table(table) => table.duration_column.as_ref().map(|column| column.description.clone()),
        }
    }

    /// Returns whether several rows may have the same time, because they belong to different series.
    pub(super) fn has_series_labels(&self) -> bool {
        matches!(self, Self::Table(table) if table.has_series_labels)
    }

    /// Returns `None` for a repeated header, a row of totals, and a line of a log that is no request.
    pub(super) fn parse(&mut self, line: &TraceLine) -> Result<Option<TraceRow>, TraceProblem> {
        match self {
            Self::AccessLog(log) => log.parse(line),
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
        let reads_durations = value_columns.is_empty() && !options.ignore_durations;
        let duration_column = if reads_durations { table.duration_column(options)? } else { None };
        let numeric = value_columns.iter().copied().chain(duration_column.as_ref().map(|column| column.index));
        let numbers = numeric.flat_map(|column| table.cells(column)).map(|cell| durations::split_unit(cell).0);
        let marks = numbers.filter_map(number::decimal_mark);
        let decimal_mark = most_common(marks).or((splitter.delimiter == b',').then_some('.'));
        let meaning = match (options.values, value_columns.first()) {
            (_, None) => RowMeaning::Requests,
            (Some(meaning), _) => meaning,
            (None, Some(column)) => table.meaning(*column, decimal_mark)?,
        };
        let has_series_labels = table.has_labels();
        let header = table.header;
        let layout = Self {
            splitter,
            header,
            width,
            time,
            value_columns,
            duration_column,
            decimal_mark,
            meaning,
            has_series_labels,
        };
        Ok((layout, first_row))
    }

    fn parse(&mut self, line: &TraceLine) -> Result<Option<TraceRow>, TraceProblem> {
        let cells = self.splitter.split(&line.text);
        if cells == self.header || has_word(&cells[0], &["total", "sum"]) && !self.has_series_labels {
            return Ok(None);
        }
        let time = self.time.next(&cells)?;
        let has_extra_cell = cells.iter().skip(self.width.max(self.header.len())).any(|cell| !cell.is_empty());
        let duration_index = self.duration_column.as_ref().map(|column| column.index);
        let last_number = self.value_columns.iter().copied().chain(duration_index).max();
        if last_number.is_some_and(|column| column >= cells.len() || has_extra_cell) {
            let reason = format!("{} does not have {} columns like the other rows", quote(&line.text), self.width);
            return Err(TraceProblem::new(reason, "correct the line"));
        }
        let present = self.value_columns.iter().map(|column| &cells[*column]).filter(|cell| !number::is_missing(cell));
        let values = present.map(|cell| number::parse(cell, self.decimal_mark)).collect::<Result<Vec<_>, _>>()?;
        let value = values.into_iter().reduce(|sum, value| sum + value);
        let timing = RequestTiming { duration: self.duration(&cells)?, since_arrival: None };
        Ok(Some(TraceRow { line: line.number, time, value, timing }))
    }

    fn duration(&self, cells: &[String]) -> Result<Option<Millis>, TraceProblem> {
        let Some(column) = &self.duration_column else { return Ok(None) };
        durations::parse(&cells[column.index], column.unit, self.decimal_mark)?.map(durations::checked).transpose()
    }
}

impl TimeSource {
    fn detect(table: &TableSample, width: usize, options: &TraceOptions) -> Result<Self, TraceProblem> {
        let name = |column: usize| table.name(column);
        let chosen = options.duration_column.as_ref().and_then(|wanted| table.position(wanted));
        let is_duration = |column: usize| chosen == Some(column) || durations::names_duration(name(column));
        let dates = Self::column_of_dates(table, &is_duration);
        let mut others = table.rows[0].iter().enumerate().filter(|(column, _)| !is_duration(*column));
        let clock = others.find_map(|(_, cell)| time::is_time_of_day(cell).then_some(cell));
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
        let named = Self::column_named_time(table, &is_duration);
        let first = dates.or(named).filter(|column| chosen != Some(*column)).unwrap_or(usize::from(chosen == Some(0)));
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
        // Four cells are a day, a time of day, AM or PM, and a zone. A duration of -1 looks like a zone.
        let cells = (2..=4).take_while(|cells| !is_duration(first + cells - 1) && joins(cells)).last().unwrap_or(1);
        Ok(Self::Columns { first, cells, unit_ms })
    }

    /// Prefers other columns to a duration, which looks like Unix time if it is in nanoseconds.
    fn column_of_dates(table: &TableSample, is_duration: &dyn Fn(usize) -> bool) -> Option<usize> {
        let has_dates = |column: &usize| {
            table.cells(*column).any(|cell| time::parse(cell, 1).is_ok_and(|time| time.is_date))
                && !names_load(table.name(*column))
        };
        let dates = table.other_columns.iter().copied().filter(has_dates).min_by_key(|column| is_duration(*column))?;
        (!is_duration(dates) || Self::column_named_time(table, is_duration).is_none_or(is_duration)).then_some(dates)
    }

    /// Takes a name such as `elapsed_time` for the time only if the first column cannot be the time.
    fn column_named_time(table: &TableSample, is_duration: &dyn Fn(usize) -> bool) -> Option<usize> {
        let is_named = |column: &usize| has_word(table.name(*column), &TIME_WORDS) && !names_load(table.name(*column));
        let named = table.other_columns.iter().copied().filter(is_named).min_by_key(|column| is_duration(*column))?;
        let starts_with_time = !names_load(table.name(0)) && time::parse(&table.rows[0][0], 1).is_ok();
        (!is_duration(named) || !starts_with_time).then_some(named)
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
    let advice = "pass one timestamp per line, a time and a count per line, or an access log";
    TraceProblem::new(format!("{} has no time", quote(&line.text)), advice).at_line(line.number)
}
