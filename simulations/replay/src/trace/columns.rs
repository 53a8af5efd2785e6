//! Decides which columns of a table hold the load and the durations, and what their values mean.

use bellows_types::Millis;

use super::error::{TraceProblem, quote};
use super::{DurationUnit, RowMeaning, TraceOptions, durations, number, query};

/// Words in the names of columns that hold load.
const LOAD_WORDS: [&str; 11] =
    ["count", "counts", "requests", "reqs", "hits", "calls", "value", "rate", "irate", "rps", "qps"];
/// Words in the names of columns that describe one request.
const REQUEST_WORDS: [&str; 11] =
    ["status", "code", "latency", "duration", "elapsed", "bytes", "size", "ms", "time", "id", "port"];
const RATE_WORDS: [&str; 4] = ["rate", "irate", "rps", "qps"];
const COMMON_STATUSES: [&str; 19] = [
    "101", "200", "201", "202", "204", "206", "301", "302", "304", "400", "401", "403", "404", "429", "499", "500",
    "502", "503", "504",
];

/// The first rows of a table.
pub(super) struct TableSample {
    /// Empty without a header.
    pub header: Vec<String>,
    pub rows: Vec<Vec<String>>,
    /// The columns that do not hold the time.
    pub other_columns: Vec<usize>,
}

/// The column that says how long each request took.
pub(super) struct DurationColumn {
    pub index: usize,
    /// Absent if the cells have their own units.
    pub unit: Option<DurationUnit>,
    pub description: String,
}

/// Returns whether the name has one of the words, in any case.
pub(super) fn has_word(name: &str, words: &[&str]) -> bool {
    name.split(|c: char| !c.is_alphanumeric()).any(|part| words.iter().any(|word| word.eq_ignore_ascii_case(part)))
}

pub(super) fn names_load(name: &str) -> bool {
    has_word(name, &LOAD_WORDS)
}

impl TableSample {
    pub(super) fn name(&self, column: usize) -> &str {
        self.header.get(column).map_or("", String::as_str)
    }

    /// Returns the cells of a column that are not empty.
    pub(super) fn cells(&self, column: usize) -> impl Iterator<Item = &str> {
        let cells = self.rows.iter().filter_map(move |row| row.get(column));
        cells.map(String::as_str).filter(|cell| !number::is_missing(cell))
    }

    /// A single invalid cell must not turn a column of counts into text, because then it would not be reported.
    fn is_text(&self, column: usize) -> bool {
        let numbers = self.cells(column).filter(|cell| number::is_number(cell)).count();
        2 * numbers < self.cells(column).count()
    }

    /// Returns whether a column of text may tell several series apart, as the name of a pod does.
    pub(super) fn has_labels(&self) -> bool {
        self.other_columns.iter().any(|column| self.is_text(*column))
    }

    /// Returns the columns whose values are added. None means that each row is one request.
    pub(super) fn value_columns(&self, options: &TraceOptions) -> Result<Vec<usize>, TraceProblem> {
        if options.duration_column.is_some() && options.values.is_some_and(|values| values != RowMeaning::Requests) {
            let advice = "leave out --values if each row is one request, and --duration-column if not";
            return Err(TraceProblem::new("cannot have both counts and a duration for each request", advice));
        }
        if options.values == Some(RowMeaning::Requests) || options.duration_column.is_some() {
            return Ok(Vec::new());
        }
        if !options.columns.is_empty() {
            return options.columns.iter().map(|wanted| self.find(wanted, "--column")).collect();
        }
        let describes_request =
            |column: usize| has_word(self.name(column), &REQUEST_WORDS) || durations::names_duration(self.name(column));
        let is_unused = |column: usize| self.name(column).is_empty() && self.cells(column).next().is_none();
        let mut candidates = self.other_columns.clone();
        candidates.retain(|column| names_load(self.name(*column)) || !(self.is_text(*column) || is_unused(*column)));
        if candidates.iter().any(|column| names_load(self.name(*column))) {
            candidates.retain(|column| names_load(self.name(*column)) || !describes_request(*column));
        } else if candidates.iter().all(|column| describes_request(*column)) && options.values.is_none() {
            candidates.clear();
        }
        let has_statuses = |column: &usize| self.cells(*column).all(|cell| COMMON_STATUSES.contains(&cell));
        let is_unexplained = self.has_labels() || candidates.iter().all(has_statuses);
        let has_unexplained_number = self.header.is_empty() && is_unexplained && options.values.is_none();
        match candidates.len() {
            0 if options.values.is_some() => {
                Err(TraceProblem::new("has no column of numbers beside the time", "leave out --values"))
            }
            0 => Ok(candidates),
            1 if !has_unexplained_number => Ok(candidates),
            _ => Err(TraceProblem::new(
                format!("it is unclear which column counts the requests: {}", self.list(&candidates)),
                "choose one with --column, or repeat --column to add several; \
                 if each row is one request, pass --values requests, or --duration-column with the column of its duration",
            )),
        }
    }

    /// Returns the column of durations in a table with a row for each request.
    pub(super) fn duration_column(&self, options: &TraceOptions) -> Result<Option<DurationColumn>, TraceProblem> {
        let names: Vec<&str> = self.other_columns.iter().map(|column| self.name(*column)).collect();
        let index = match &options.duration_column {
            Some(wanted) => Some(self.find(wanted, "--duration-column")?),
            None => durations::choose(&names)?.map(|position| self.other_columns[position]),
        };
        let Some(index) = index else { return Ok(None) };
        let name = match self.name(index) {
            "" => format!("column {}", index + 1),
            name => name.to_owned(),
        };
        let unit = options.duration_unit.or_else(|| DurationUnit::in_name(&name));
        durations::check_unit(&name, unit, self.cells(index))?;
        Ok(Some(DurationColumn { index, unit, description: durations::describe(&name, unit) }))
    }

    /// Finds a column by its name or its number.
    pub(super) fn position(&self, wanted: &str) -> Option<usize> {
        let columns = || self.other_columns.iter().copied();
        let by_name = columns().find(|column| self.name(*column).eq_ignore_ascii_case(wanted));
        by_name.or_else(|| columns().find(|column| wanted.parse() == Ok(column + 1)))
    }

    fn find(&self, wanted: &str, flag: &str) -> Result<usize, TraceProblem> {
        self.position(wanted).ok_or_else(|| {
            let advice = if self.other_columns.is_empty() {
                format!("leave out {flag}: the file has only times")
            } else {
                format!("pass {flag} with one of these: {}", self.list(&self.other_columns))
            };
            TraceProblem::new(format!("has no column {}", quote(wanted)), advice)
        })
    }

    fn list(&self, columns: &[usize]) -> String {
        let describe = |column: &usize| match self.name(*column) {
            "" => format!("column {}", column + 1),
            name => format!("column {} ({})", column + 1, quote(name)),
        };
        columns.iter().map(describe).collect::<Vec<_>>().join(", ")
    }

    /// Detects what the values of a column mean, from its name and its units.
    pub(super) fn meaning(&self, column: usize, mark: Option<char>) -> Result<RowMeaning, TraceProblem> {
        let name = self.name(column).to_lowercase().replace('_', " ");
        if let Some(period) = query::counted_period(self.name(column))? {
            return Ok(RowMeaning::CountsPer(period));
        }
        let per_minute = ["per min", "/min"].iter().any(|unit| name.contains(unit))
            || number::has_minute_unit(name.trim_end_matches([')', ']']));
        if per_minute || self.cells(column).any(number::has_minute_unit) {
            return Ok(RowMeaning::CountsPer(Millis(60_000)));
        }
        if ["per hour", "/hour"].iter().any(|unit| name.contains(unit)) {
            return Ok(RowMeaning::CountsPer(Millis(3_600_000)));
        }
        let per_second = ["per sec", "/sec"].iter().any(|unit| name.contains(unit))
            || number::has_rate_unit(name.trim_end_matches([')', ']'])) && name.contains('/');
        if per_second || has_word(&name, &RATE_WORDS) || self.cells(column).any(number::has_rate_unit) {
            return Ok(RowMeaning::CountsPer(Millis(1_000)));
        }
        let values: Vec<f64> = self.cells(column).filter_map(|cell| number::parse(cell, mark).ok()).collect();
        let falls = values.windows(2).filter(|pair| pair[1] < pair[0]).count();
        let only_grows = 20 * falls < values.len() && values.iter().any(|value| *value > values[0]);
        if only_grows && has_word(&name, &["total"]) && !has_word(&name, &["increase"]) {
            return Err(TraceProblem::new(
                format!("the column {} only grows, so it may be a counter", quote(self.name(column))),
                "pass --values counter if it has the requests so far, or --values counts if it has those of each interval",
            ));
        }
        Ok(RowMeaning::Counts)
    }
}
