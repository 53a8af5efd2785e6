//! The result of an instant query to the HTTP API of Prometheus.

use bellows_types::app::metrics::{SourceOptions, parse_url};
use bellows_types::metric_reading::MissingValue;
use serde_json::Value;

use super::dial::SourceNetwork;
use super::http_get::{get_json, require_json};
use super::{ReadingResult, SourceResult, metric_value};

pub(super) async fn read(network: &SourceNetwork, url: &str, query: &str, options: &SourceOptions) -> ReadingResult {
    let mut url = parse_url(url).map_err(|problem| format!("the URL {problem}"))?;
    url.set_path(&format!("{}/api/v1/query", url.path().trim_end_matches('/')));
    url.query_pairs_mut().append_pair("query", query);
    let answer = get_json(network, &url, options).await?;
    if let Some(error) = answer.1.as_ref().and_then(|body| body["error"].as_str()) {
        return Err(format!("Prometheus has rejected the query: {error}").into());
    }
    value_of(&require_json(answer)?)
}

fn value_of(answer: &Value) -> ReadingResult {
    let sample = only_sample(&answer["data"]);
    match partial_cause(answer) {
        Some(cause) => Err(MissingValue { cause, at_least: sample.unwrap_or_default() }),
        None => Ok(sample?),
    }
}

/// VictoriaMetrics sets `isPartial`. Prometheus and Thanos name the stores that have failed in `warnings`.
fn partial_cause(answer: &Value) -> Option<String> {
    if answer["isPartial"] == true {
        return Some("the answer is marked as partial; check the server's storage nodes".to_owned());
    }
    // Prometheus 2 also puts hints on the style of a query there.
    let mut warnings = answer["warnings"].as_array()?.iter().filter_map(Value::as_str);
    let warning = warnings.find(|warning| !warning.starts_with("PromQL info"))?;
    Some(format!("the answer may be partial, because it has a warning: {warning}"))
}

/// A sample is a list of its time and its value as text.
fn only_sample(data: &Value) -> SourceResult {
    let sample = match (data["resultType"].as_str(), data["result"].as_array().map(Vec::as_slice)) {
        (Some("scalar"), _) => &data["result"],
        (Some("vector"), Some([series])) => &series["value"],
        (Some("vector"), Some([])) => {
            return Err("the query has no result; append `or vector(0)` if that means zero".to_owned());
        }
        (Some("vector"), Some(all)) => {
            return Err(format!("the query has {} results; combine them, for example with sum()", all.len()));
        }
        _ => return Err("the answer is neither a scalar nor an instant vector; check `url` and `query`".to_owned()),
    };
    metric_value(sample[1].as_str().and_then(|text| text.parse().ok()).ok_or("the result is not a number")?)
}

#[cfg(test)]
mod tests {
    use bellows_types::app::MetricValue;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_partial_answer_is_only_a_lower_bound() {
        for (field, content, is_partial) in [
            ("isPartial", json!(false), false),
            ("isPartial", json!(true), true),
            ("warnings", json!([]), false),
            ("warnings", json!(["PromQL info: metric might not be a counter"]), false),
            ("warnings", json!(["PromQL info: metric might not be a counter", "a store does not answer"]), true),
        ] {
            let answer = json!({ field: content, "data": { "resultType": "scalar", "result": [1, "7"] } });
            let expected = if is_partial { Err(MetricValue::whole(7)) } else { Ok(MetricValue::whole(7)) };
            assert_eq!(value_of(&answer).map_err(|missing| missing.at_least), expected, "{answer}");
        }
    }

    #[test]
    fn an_empty_partial_answer_does_not_advise_to_read_it_as_zero() {
        let answer = json!({ "isPartial": true, "data": { "resultType": "vector", "result": [] } });
        let missing = value_of(&answer).expect_err("it is partial");
        assert!(missing.cause.contains("marked as partial"), "{missing:?}");
    }
}
