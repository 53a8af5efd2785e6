//! The results of the comparison, and their table.

use std::fmt;

use bellows_types::Millis;

use crate::comparison::{ComparedScaler, MODEL_NOTE};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LateAndCost {
    pub late: u64,
    pub replica_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoadResult {
    pub load: &'static str,
    /// The autoscaler was not tuned on this load.
    pub is_held_out: bool,
    /// The name of a `RequestMix`.
    pub mix: &'static str,
    pub start_time: Millis,
    pub requests: usize,
    /// Bellows, HPA, Knative.
    pub scores: [LateAndCost; 3],
}

pub struct PolicyReport {
    /// Results with the same mix and start time are adjacent.
    pub results: Vec<LoadResult>,
}

impl LateAndCost {
    pub fn replica_seconds(self) -> f64 {
        self.replica_ms as f64 / 1e3
    }
}

impl LoadResult {
    pub fn bellows(&self) -> LateAndCost {
        self.scores[0]
    }

    pub fn models(&self) -> [(ComparedScaler, LateAndCost); 2] {
        [(ComparedScaler::HpaModel, self.scores[1]), (ComparedScaler::KnativeModel, self.scores[2])]
    }

    /// Returns whether a model has both fewer late requests and fewer replica-seconds than Bellows.
    pub fn is_lost(&self) -> bool {
        let bellows = self.bellows();
        self.models().iter().any(|(_, model)| model.late < bellows.late && model.replica_ms < bellows.replica_ms)
    }

    /// Returns whether a model serves about as well as Bellows, and is over a fifth cheaper.
    pub fn is_too_costly(&self) -> bool {
        self.models().iter().any(|(_, model)| self.is_undercut_by(*model))
    }

    /// A model serves about as well with at most twice as many late requests, or with under 0.2 % of all.
    fn is_undercut_by(&self, model: LateAndCost) -> bool {
        let bellows = self.bellows();
        let serves_as_well = model.late <= 2 * bellows.late || model.late * 500 < self.requests as u64;
        serves_as_well && model.replica_ms * 5 < bellows.replica_ms * 4
    }

    /// Adds up results that have the same mix and start time.
    pub fn sum(results: &[Self]) -> Self {
        let score = |index: usize| LateAndCost {
            late: results.iter().map(|result| result.scores[index].late).sum(),
            replica_ms: results.iter().map(|result| result.scores[index].replica_ms).sum(),
        };
        Self {
            load: "sum",
            is_held_out: false,
            mix: results.first().map(|result| result.mix).unwrap_or_default(),
            start_time: results.first().map(|result| result.start_time).unwrap_or_default(),
            requests: results.iter().map(|result| result.requests).sum(),
            scores: [0, 1, 2].map(score),
        }
    }

    /// Names the models that are cheaper and serve about as well.
    fn verdict(&self) -> String {
        let bellows = self.bellows();
        let verdict = |(scaler, model): (ComparedScaler, LateAndCost)| {
            let verdict = match model.replica_ms < bellows.replica_ms {
                true if model.late < bellows.late => "WINS ON BOTH",
                true if self.is_undercut_by(model) => "IS OVER A FIFTH CHEAPER",
                true if model.late == bellows.late => "costs less, equally late",
                _ => return None,
            };
            Some(format!("  {} {verdict}", scaler.label()))
        };
        self.models().into_iter().filter_map(verdict).collect()
    }
}

impl PolicyReport {
    /// Returns the results of each mix and start time.
    pub fn groups(&self) -> impl Iterator<Item = &[LoadResult]> {
        self.results.chunk_by(|one, other| (one.mix, one.start_time) == (other.mix, other.start_time))
    }
}

impl fmt::Display for PolicyReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for results in self.groups() {
            let sum = LoadResult::sum(results);
            let title = format!("{}, start in {}", sum.mix, sum.start_time);
            writeln!(f, "{title:<25}{:>27}{:>30}", "LATE REQUESTS", "REPLICA-SECONDS")?;
            let scalers = "  BELLOWS     HPA* KNATIVE*";
            writeln!(f, "{:<16}{:>9}{scalers}   {scalers}", "LOAD", "REQUESTS")?;
            for result in results.iter().chain([&sum]) {
                let late = result.scores.map(|score| format!("{:>9}", score.late)).concat();
                let cost = result.scores.map(|score| format!("{:>9.0}", score.replica_seconds())).concat();
                let load = format!("{}{}", result.load, if result.is_held_out { " +" } else { "" });
                writeln!(f, "{load:<16}{:>9}{late}   {cost}{}", result.requests, result.verdict())?;
            }
            let late = sum.models().map(|(_, model)| ratio(sum.bellows().late, model.late)).concat();
            let cost = sum.models().map(|(_, model)| ratio(sum.bellows().replica_ms, model.replica_ms)).concat();
            writeln!(f, "{:<34}{late}{:12}{cost}\n", "Bellows / model", "")?;
        }
        writeln!(f, "+ The autoscaler was not tuned on this load.\n* {MODEL_NOTE}")
    }
}

fn ratio(value: u64, reference: u64) -> String {
    match reference {
        0 => format!("{:>9}", "-"),
        _ => format!("{:>9.2}", value as f64 / reference as f64),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn result(load: &'static str, scores: [(u64, u64); 3]) -> LoadResult {
        let scores = scores.map(|(late, seconds)| LateAndCost { late, replica_ms: seconds * 1_000 });
        LoadResult { load, is_held_out: load == "tied", mix: "10s", start_time: Millis(5_000), requests: 100, scores }
    }

    #[test]
    fn the_table_names_winning_models_and_has_sums_with_ratios() {
        let results =
            vec![result("lost", [(5, 100), (30, 90), (4, 99)]), result("tied", [(0, 100), (20, 310), (0, 61)])];
        assert_eq!(results.iter().map(LoadResult::is_lost).collect::<Vec<_>>(), [true, false]);
        let expected = "\
10s, start in 5 s                      LATE REQUESTS               REPLICA-SECONDS
LOAD             REQUESTS  BELLOWS     HPA* KNATIVE*     BELLOWS     HPA* KNATIVE*
lost                  100        5       30        4         100       90       99  Knative (model) WINS ON BOTH
tied +                100        0       20        0         100      310       61  Knative (model) IS OVER A FIFTH CHEAPER
sum                   200        5       50        4         200      400      160  Knative (model) WINS ON BOTH
Bellows / model                        0.10     1.25                 0.50     1.25
";
        assert_eq!(
            PolicyReport { results }.to_string(),
            format!("{expected}\n+ The autoscaler was not tuned on this load.\n* {MODEL_NOTE}\n")
        );
    }

    #[test]
    fn a_cheaper_model_counts_if_it_serves_about_as_well() {
        let is_too_costly = |late, requests, model| {
            LoadResult { requests, ..result("one", [(late, 100), (0, 100), model]) }.is_too_costly()
        };
        assert!(is_too_costly(5, 100, (10, 79)));
        assert!(!is_too_costly(5, 100, (11, 79)));
        assert!(!is_too_costly(5, 100, (10, 80)));
        assert!(is_too_costly(0, 1_000, (1, 79)));
        assert!(!is_too_costly(0, 1_000, (2, 79)));
    }
}
