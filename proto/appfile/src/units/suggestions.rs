//! Corrects quantities that other tools write differently: `512m` of memory in Docker, `30` seconds, `1 GB`.

use super::{bytes, cpu_milli, duration_ms, permille};

/// Suggests for example `512Mi` for `512m` and `512 MB`.
pub fn size(text: &str) -> Option<String> {
    let (number, unit) = split(text)?;
    let unit = match unit.as_str() {
        "" | "b" | "byte" | "bytes" => "",
        "k" | "kb" | "ki" | "kib" => "Ki",
        "m" | "mb" | "mi" | "mib" | "meg" | "megabytes" => "Mi",
        "g" | "gb" | "gi" | "gib" | "gig" | "gigabytes" => "Gi",
        "t" | "tb" | "ti" | "tib" => "Ti",
        _ => return None,
    };
    valid(format!("{number}{unit}"), bytes)
}

/// Suggests for example `30s` for `30` and `5m` for `5 minutes`.
pub fn duration(text: &str) -> Option<String> {
    let (number, unit) = split(text)?;
    let (unit, smaller, factor) = match unit.as_str() {
        "ms" | "msec" | "millis" | "milliseconds" => ("ms", "ms", 1),
        "" | "s" | "sec" | "secs" | "second" | "seconds" => ("s", "ms", 1_000),
        "m" | "min" | "mins" | "minute" | "minutes" => ("m", "s", 60),
        "h" | "hr" | "hrs" | "hour" | "hours" => ("h", "m", 60),
        "d" | "day" | "days" => ("d", "h", 24),
        _ => return None,
    };
    match number.split_once('.') {
        None => valid(format!("{number}{unit}"), duration_ms),
        Some(_) => valid(format!("{}{smaller}", super::scaled(&number, factor)?), duration_ms),
    }
}

/// Suggests for example `0.5` for `50%` and `2` for `2 cores`.
pub fn cpu(text: &str) -> Option<String> {
    let (number, unit) = split(text)?;
    match unit.as_str() {
        "" | "c" | "cpu" | "cpus" | "core" | "cores" | "vcpu" | "vcpus" => valid(number, cpu_milli),
        "m" | "mcpu" | "millicpu" | "millicores" => valid(format!("{number}m"), cpu_milli),
        "%" => valid(format!("{}m", super::scaled(&number, 10)?), cpu_milli),
        _ => None,
    }
}

/// Suggests `60%` for `60` and `0.6`.
pub fn percentage(text: &str) -> Option<String> {
    let (number, unit) = split(text)?;
    match (unit.as_str(), number.starts_with("0.")) {
        ("" | "percent" | "%", false) => valid(format!("{number}%"), permille),
        ("", true) => valid(super::show_permille(super::scaled(&number, 1_000)?), permille),
        _ => None,
    }
}

/// Splits `1,5 GB` into `1.5` and `gb`.
fn split(text: &str) -> Option<(String, String)> {
    let folded = text.trim().to_lowercase().replace(',', ".");
    let end = folded.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(folded.len());
    let (number, unit) = folded.split_at(end);
    (!number.is_empty()).then(|| (number.to_owned(), unit.trim().to_owned()))
}

fn valid(text: String, parse: fn(&str) -> Result<u64, String>) -> Option<String> {
    parse(&text).is_ok().then_some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_spellings_are_corrected() {
        type Suggest = fn(&str) -> Option<String>;
        let cases: [(Suggest, &str, &str); 17] = [
            (size, "512m", "512Mi"),
            (size, "512 MB", "512Mi"),
            (size, "1,5g", "1.5Gi"),
            (size, "64MIB", "64Mi"),
            (duration, "30", "30s"),
            (duration, "5 minutes", "5m"),
            (duration, "1.5s", "1500ms"),
            (duration, "2H", "2h"),
            (cpu, "2 cores", "2"),
            (cpu, "500M", "500m"),
            (cpu, "50%", "500m"),
            (cpu, "0,5", "0.5"),
            (percentage, "60", "60%"),
            (percentage, "0.6", "60%"),
            (percentage, "62,5 %", "62.5%"),
            (percentage, "60 percent", "60%"),
            (size, "3", "3"),
        ];
        for (suggest, text, expected) in cases {
            assert_eq!(suggest(text).as_deref(), Some(expected), "{text}");
        }
        for text in ["", "lots", "-3s", "12 parsecs"] {
            assert_eq!((size(text), duration(text), cpu(text), percentage(text)), (None, None, None, None), "{text}");
        }
    }
}
