//! Applies the node's search list to a name, in the order of resolv.conf(5).

use std::collections::VecDeque;

use super::scope::OutsideName;
use super::{QueryOutcome, ResolverConfig};

/// A name to ask the servers for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SearchCandidate {
    AsAsked,
    /// A name in a search domain.
    Searched(String),
}

#[derive(Debug)]
pub struct NameSearch {
    remaining: VecDeque<SearchCandidate>,
    is_single_label: bool,
    /// The least outcome that ends the search.
    sufficient: QueryOutcome,
    outcome: QueryOutcome,
}

impl NameSearch {
    /// A search for IPv6 addresses ends at the first name that exists. A later one would be another host than that of the IPv4 addresses.
    pub fn new(config: &ResolverConfig, name: &OutsideName, ipv6: bool) -> Self {
        Self {
            remaining: candidates(config, name).into(),
            is_single_label: matches!(name, OutsideName::AsAsked(name) if !name.is_empty() && !name.contains('.')),
            sufficient: if ipv6 { QueryOutcome::NoData } else { QueryOutcome::Answer },
            outcome: QueryOutcome::NoName,
        }
    }

    pub fn next_candidate(&mut self) -> Option<SearchCandidate> {
        self.remaining.pop_front()
    }

    pub fn record(&mut self, candidate: &SearchCandidate, outcome: QueryOutcome) {
        // Servers such as systemd-resolved reject a single label, which is usually an app that does not exist. As a failure, it would
        // make the client wait and retry.
        let is_rejected = matches!(outcome, QueryOutcome::Refused | QueryOutcome::ServerFailure);
        if is_rejected && self.is_single_label && *candidate == SearchCandidate::AsAsked {
            return;
        }
        self.outcome = self.outcome.max(outcome);
        if outcome >= self.sufficient {
            self.remaining.clear();
        } else if matches!(outcome, QueryOutcome::Silent | QueryOutcome::Refused) {
            // glibc then skips the other domains.
            self.remaining.retain(|later| *later == SearchCandidate::AsAsked);
        }
    }

    pub fn outcome(&self) -> QueryOutcome {
        self.outcome
    }
}

fn candidates(config: &ResolverConfig, name: &OutsideName) -> Vec<SearchCandidate> {
    let in_domains = |name: &str| -> Vec<SearchCandidate> {
        config.search.iter().map(|domain| SearchCandidate::Searched(format!("{name}.{domain}"))).collect()
    };
    let name = match name {
        OutsideName::Relative(name) => return in_domains(name),
        OutsideName::AsAsked(name) => name,
    };
    let dots = name.matches('.').count();
    let has_enough_dots = dots >= config.ndots as usize;
    let as_asked = vec![SearchCandidate::AsAsked];
    match (dots, has_enough_dots) {
        _ if name.is_empty() => as_asked,
        // If this name is relative, the replica asks for it again with its search domain.
        (1.., true) => as_asked,
        (0, true) => [as_asked, in_domains(name)].concat(),
        (0, false) if config.no_tld_query && !config.search.is_empty() => in_domains(name),
        (_, false) => [in_domains(name), as_asked].concat(),
    }
}

#[cfg(test)]
mod tests {
    use super::QueryOutcome::*;
    use super::*;

    fn config() -> ResolverConfig {
        ResolverConfig { search: vec!["a".to_owned(), "b".to_owned()], ..ResolverConfig::default() }
    }

    fn asked(name: &str) -> OutsideName {
        OutsideName::AsAsked(name.to_owned())
    }

    /// Answers with `outcomes` and then with NXDOMAIN. Returns the names that were tried, with `=` for the asked one.
    fn run(mut search: NameSearch, outcomes: &[QueryOutcome]) -> (String, QueryOutcome) {
        let mut tried = Vec::new();
        while let Some(candidate) = search.next_candidate() {
            search.record(&candidate, outcomes.get(tried.len()).copied().unwrap_or(NoName));
            tried.push(match candidate {
                SearchCandidate::AsAsked => "=".to_owned(),
                SearchCandidate::Searched(name) => name,
            });
        }
        (tried.join(" "), search.outcome())
    }

    #[test]
    fn options_decide_the_order_of_the_names() {
        let cases = [
            (config(), asked("x"), "x.a x.b ="),
            (config(), asked("x.y"), "="),
            (config(), OutsideName::Relative("x.y".to_owned()), "x.y.a x.y.b"),
            (config(), asked(""), "="),
            (ResolverConfig { ndots: 0, ..config() }, asked("x"), "= x.a x.b"),
            (ResolverConfig { ndots: 2, ..config() }, asked("x.y"), "x.y.a x.y.b ="),
            (ResolverConfig { ndots: 2, ..config() }, asked("x.y.z"), "="),
            (ResolverConfig { no_tld_query: true, ..config() }, asked("x"), "x.a x.b"),
            (ResolverConfig { no_tld_query: true, ..ResolverConfig::default() }, asked("x"), "="),
        ];
        for (config, name, tried) in cases {
            assert_eq!(run(NameSearch::new(&config, &name, false), &[]), (tried.to_owned(), NoName), "{name:?}");
        }
    }

    #[test]
    fn outcomes_decide_where_a_search_ends() {
        let cases: [(bool, &[QueryOutcome], &str, QueryOutcome); 9] = [
            (false, &[Answer], "x.a", Answer),
            (false, &[NoName, Answer], "x.a x.b", Answer),
            (false, &[ServerFailure, Answer], "x.a x.b", Answer),
            (false, &[NoData], "x.a x.b =", NoData),
            (true, &[NoData], "x.a", NoData),
            (false, &[ServerFailure], "x.a x.b =", ServerFailure),
            (false, &[Silent], "x.a =", Silent),
            (false, &[Refused, Answer], "x.a =", Answer),
            (false, &[NoName, NoName, ServerFailure], "x.a x.b =", NoName),
        ];
        for (ipv6, outcomes, tried, outcome) in cases {
            let search = NameSearch::new(&config(), &asked("x"), ipv6);
            assert_eq!(run(search, outcomes), (tried.to_owned(), outcome), "{outcomes:?}");
        }
    }
}
