//! Joins JSON that is indented over several lines, as `gcloud logging read` and `jq` print it.

use super::error::TraceProblem;
use super::lines::{MAX_LINE_BYTES, TraceLine};

type LineResult = Result<TraceLine, TraceProblem>;

/// Yields each indented object as one line, and drops the brackets of an array around the objects.
pub(super) fn join_objects(mut lines: impl Iterator<Item = LineResult>) -> impl Iterator<Item = LineResult> {
    std::iter::from_fn(move || {
        let is_bracket = |line: &LineResult| line.as_ref().is_ok_and(|line| matches!(line.text.trim(), "[" | "]"));
        match lines.find(|line| !is_bracket(line))? {
            Ok(line) if line.text.trim() == "{" => Some(join_object(line, &mut lines)),
            line => Some(line),
        }
    })
}

/// Appends lines up to the brace that is indented like the opening one.
fn join_object(mut object: TraceLine, lines: impl Iterator<Item = LineResult>) -> LineResult {
    let closing = object.text.trim_end().replace('{', "}");
    for line in lines {
        let line = line?;
        object.text.push_str(line.text.trim());
        if line.text.starts_with(&closing) {
            break;
        }
        if object.text.len() > MAX_LINE_BYTES {
            let reason = format!("the JSON object is longer than {} KiB", MAX_LINE_BYTES >> 10);
            let advice = "write an object for each request, for example with `jq -c '.records[]'`";
            return Err(TraceProblem::new(reason, advice).at_line(object.number));
        }
    }
    Ok(object)
}
