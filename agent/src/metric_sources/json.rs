//! A number in a JSON document over HTTP.

use bellows_types::app::metrics::{SourceOptions, parse_url};
use serde_json::Value;

use super::dial::SourceNetwork;
use super::http_get::{get_json, require_json};
use super::{SourceResult, metric_value};

pub(super) async fn read(network: &SourceNetwork, url: &str, field: &str, options: &SourceOptions) -> SourceResult {
    let url = parse_url(url).map_err(|problem| format!("the URL {problem}"))?;
    number_at(&require_json(get_json(network, &url, options).await?)?, field)
}

fn number_at(document: &Value, field: &str) -> SourceResult {
    let found = match field.is_empty() || field.starts_with('/') {
        true => document.pointer(field),
        false => field
            .split('.')
            .try_fold(document, |value, name| value.get(name).or_else(|| value.get(name.parse::<usize>().ok()?))),
    };
    let found = found.ok_or_else(|| format!("the answer has no field {field}"))?;
    // Some servers send large numbers as text.
    match found.as_f64().or_else(|| found.as_str()?.trim().parse().ok()) {
        Some(number) => metric_value(number),
        None if field.is_empty() => Err("the answer is not a number; set `field`".to_owned()),
        None => Err(format!("the field {field} is not a number")),
    }
}

#[cfg(test)]
mod tests {
    use bellows_types::app::MetricValue;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_field_is_a_path_or_a_pointer() {
        let document = json!({ "queues": [{ "messages": 7 }], "a.b": "2.5", "none": null, "nan": "NaN" });
        assert_eq!(number_at(&document, "queues.0.messages"), Ok(MetricValue(7_000)));
        assert_eq!(number_at(&document, "/a.b"), Ok(MetricValue(2_500)));
        assert_eq!(number_at(&json!(3), ""), Ok(MetricValue(3_000)));
        for field in ["", "queues", "queues.1.messages", "none", "nan"] {
            assert!(number_at(&document, field).is_err(), "{field}");
        }
    }
}
