//! The output format of all benchmarks.

use bellows_cli::failure::Failure;
use bellows_cli::globals::Globals;
use bellows_cli::output::{self, Table};
use serde::Serialize;

#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Row {
    /// Stable between versions, because scripts may look for it.
    pub name: String,
    pub value: f64,
    /// For example `ms`, `1/s`, `s` or `KiB`.
    pub unit: String,
    /// A value to compare with: of another program, of the kernel alone, or a target.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reference: Option<Reference>,
    /// `value / reference`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ratio: Option<f64>,
    /// Whether the target is met, if the reference is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub met: Option<bool>,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Reference {
    pub name: String,
    /// In the unit of the row.
    pub value: f64,
}

impl Row {
    pub fn new(name: impl Into<String>, value: f64, unit: impl Into<String>) -> Self {
        Self { name: name.into(), value, unit: unit.into(), reference: None, ratio: None, met: None }
    }

    /// Compares with a minimum.
    pub fn at_least(self, bar: f64) -> Self {
        let met = self.value >= bar;
        Self { met: Some(met), ..self.beside("bar: at least", bar) }
    }

    /// Compares with a maximum.
    pub fn at_most(self, bar: f64) -> Self {
        let met = self.value <= bar;
        Self { met: Some(met), ..self.beside("bar: at most", bar) }
    }

    /// Compares with another value; the maximum is `times` that value.
    pub fn at_most_times(self, name: impl std::fmt::Display, value: f64, times: f64) -> Self {
        let met = self.value <= value * times;
        Self { met: Some(met), ..self.beside(format!("{name}; bar: at most {times} times it"), value) }
    }

    /// Compares with another value; the maximum is that value plus `margin`.
    pub fn at_most_plus(self, name: impl std::fmt::Display, value: f64, margin: f64) -> Self {
        let met = self.value <= value + margin;
        let name = format!("{name}; bar: at most {margin} {} more", self.unit);
        Self { met: Some(met), ..self.beside(name, value) }
    }

    /// Compares with another value; the minimum is `times` that value.
    pub fn at_least_times(self, name: impl std::fmt::Display, value: f64, times: f64) -> Self {
        let met = self.value >= value * times;
        Self { met: Some(met), ..self.beside(format!("{name}; bar: at least {times} times it"), value) }
    }

    /// Compares with another value without a target.
    pub fn beside(mut self, name: impl Into<String>, value: f64) -> Self {
        self.ratio = (value > 0.0).then(|| self.value / value);
        self.reference = Some(Reference { name: name.into(), value });
        self
    }
}

pub fn print(rows: &[Row], globals: &Globals) -> Result<(), Failure> {
    if globals.json() {
        return output::json(&rows);
    }
    let mut table = Table::new(&["NAME", ">VALUE", "UNIT", "REFERENCE", ">RATIO"]);
    for row in rows {
        let met = row.met.map_or("", |met| if met { ", met" } else { ", MISSED" });
        let reference = row.reference.as_ref().map(|r| format!("{} ({}{met})", number(r.value), r.name));
        let reference = reference.unwrap_or_default();
        let ratio = row.ratio.map(number).unwrap_or_default();
        table.row(vec![row.name.clone(), number(row.value), row.unit.clone(), reference, ratio]);
    }
    table.print("nothing was measured")
}

/// Rounds to about three significant digits, the precision of a single run.
fn number(value: f64) -> String {
    match value.abs() {
        v if v.is_nan() => "-".to_owned(),
        v if v >= 100.0 => format!("{value:.0}"),
        v if v >= 10.0 => format!("{value:.1}"),
        v if v >= 1.0 => format!("{value:.2}"),
        _ => format!("{value:.3}"),
    }
}

/// Returns the sample at this permille, or 0 without samples.
pub fn quantile(samples: &mut [f64], permille: usize) -> f64 {
    samples.sort_by(f64::total_cmp);
    let index = samples.len().saturating_sub(1) * permille.min(1000) / 1000;
    samples.get(index).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_have_stable_names_and_leave_out_what_is_not_known() {
        let rows = [Row::new("launch", 0.5, "ms"), Row::new("scale", 1.0, "s").beside("peer", 4.0)];
        let json = serde_json::to_value(&rows[..]).expect("rows are JSON");
        assert_eq!(json[0], serde_json::json!({"name": "launch", "value": 0.5, "unit": "ms"}));
        let reference = serde_json::json!({"name": "peer", "value": 4.0});
        assert_eq!(
            json[1],
            serde_json::json!({"name": "scale", "value": 1.0, "unit": "s", "reference": reference, "ratio": 0.25})
        );
    }

    #[test]
    fn bars_are_met_or_not() {
        let met = |row: Row| row.met;
        assert_eq!(met(Row::new("a", 1.0, "ms").at_most(1.0)), Some(true));
        assert_eq!(met(Row::new("a", 1.0, "ms").at_least(1.5)), Some(false));
        assert_eq!(met(Row::new("a", 1.0, "ms").at_most_times("peer", 5.0, 0.2)), Some(true));
        assert_eq!(met(Row::new("a", 1.1, "ms").at_most_times("peer", 5.0, 0.2)), Some(false));
        assert_eq!(met(Row::new("a", 7.5, "1/s").at_least_times("peer", 5.0, 1.5)), Some(true));
        assert_eq!(met(Row::new("a", 7.4, "1/s").at_least_times("peer", 5.0, 1.5)), Some(false));
        assert_eq!(met(Row::new("a", 1.0, "ms").beside("peer", 2.0)), None);
    }

    #[test]
    fn quantiles_are_samples() {
        let mut samples = [3.0, 1.0, 2.0];
        assert_eq!([0, 500, 1000].map(|q| quantile(&mut samples, q)), [1.0, 2.0, 3.0]);
        assert_eq!(quantile(&mut [], 500), 0.0);
    }
}
