//! Collects the series of one scrape, in Prometheus' text format.
//!
//! 10,000 nodes have 110,000 series. As the library's structs they need ten times the memory of their text, so only
//! histograms take that way.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use prometheus::TextEncoder;
use prometheus::proto::{LabelPair, Metric, MetricFamily, MetricType};

pub(super) type Labels<'a> = &'a [(&'a str, &'a str)];

#[derive(Default)]
pub(super) struct Families {
    /// The lines of each counter and gauge.
    texts: BTreeMap<&'static str, String>,
    histograms: BTreeMap<&'static str, MetricFamily>,
}

impl Families {
    /// Returns the whole text, which begins with the other families.
    pub(super) fn into_text(self, mut others: Vec<MetricFamily>) -> Result<String, prometheus::Error> {
        others.extend(self.histograms.into_values());
        let first = TextEncoder::new().encode_to_string(&others)?;
        Ok([first].into_iter().chain(self.texts.into_values()).collect::<Vec<_>>().concat())
    }

    /// A name that ends in `_total` is a counter. `help` has neither a line end nor a backslash.
    pub(super) fn add(&mut self, (name, help): (&'static str, &str), labels: Labels<'_>, value: f64) {
        let text = self.texts.entry(name).or_insert_with(|| {
            let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
            format!("# HELP bellows_{name} {help}\n# TYPE bellows_{name} {kind}\n")
        });
        text.extend(["bellows_", name]);
        for (position, (label, value)) in labels.iter().enumerate() {
            text.extend([if position == 0 { "{" } else { "," }, label, "=\""]);
            push_escaped(text, value);
            text.push('"');
        }
        let end = if labels.is_empty() { "" } else { "}" };
        writeln!(text, "{end} {value}").expect("a string takes any text");
    }

    pub(super) fn add_histogram(&mut self, (name, help): (&'static str, &str), labels: Labels<'_>, mut metric: Metric) {
        let pair = |(name, value): &(&str, &str)| {
            let mut pair = LabelPair::default();
            pair.set_name(name.to_string());
            pair.set_value(value.to_string());
            pair
        };
        metric.set_label(labels.iter().map(pair).collect());
        let family = self.histograms.entry(name).or_insert_with(|| {
            let mut family = MetricFamily::default();
            family.set_name(format!("bellows_{name}"));
            family.set_help(help.to_owned());
            family.set_field_type(MetricType::HISTOGRAM);
            family
        });
        family.mut_metric().push(metric);
    }
}

fn push_escaped(text: &mut String, value: &str) {
    for character in value.chars() {
        match character {
            '\\' | '"' => text.extend(['\\', character]),
            '\n' => text.push_str("\\n"),
            _ => text.push(character),
        }
    }
}

#[cfg(test)]
mod tests {
    use prometheus::{Counter, GaugeVec, Opts, Registry};

    use super::*;

    #[test]
    fn the_text_is_that_of_the_library() {
        let (registry, mut families) = (Registry::new(), Families::default());
        let gauges = GaugeVec::new(Opts::new("bellows_a", "A \"gauge\"."), &["node", "state"]).expect("valid");
        for (node, value) in [("n\"\\\nä", 0.25), ("n1", 137_438_953_472.0)] {
            gauges.with_label_values(&[node, "used"]).set(value);
            families.add(("a", "A \"gauge\"."), &[("node", node), ("state", "used")], value);
        }
        families.add(("b_total", "A counter."), &[], 0.0);
        registry.register(Box::new(gauges)).expect("new");
        registry.register(Box::new(Counter::new("bellows_b_total", "A counter.").expect("valid"))).expect("new");
        let expected = TextEncoder::new().encode_to_string(&registry.gather()).expect("valid");
        assert_eq!(families.into_text(Vec::new()).expect("valid"), expected);
    }
}
