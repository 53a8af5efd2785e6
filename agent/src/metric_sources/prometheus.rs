//! The result of an instant query to the HTTP API of Prometheus.

use bellows_types::app::metrics::{SourceOptions, parse_url};
use serde_json::Value;

use super::dial::SourceNetwork;
use super::http_get::{get_json, require_json};
use super::{SourceResult, metric_value};

pub(super) async fn read(network: &SourceNetwork, url: &str, query: &str, options: &SourceOptions) -> SourceResult {
    let mut url = parse_url(url).map_err(|problem| format!("the URL {problem}"))?;
    url.set_path(&format!("{}/api/v1/query", url.path().trim_end_matches('/')));
    url.query_pairs_mut().append_pair("query", query);
    let answer = get_json(network, &url, options).await?;
    if let Some(error) = answer.1.as_ref().and_then(|body| body["error"].as_str()) {
        return Err(format!("Prometheus has rejected the query: {error}"));
    }
    only_sample(&require_json(answer)?["data"])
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
