//! Output of the OCI commands, in the formats that callers parse.

use std::io::Write;

use bellows_cli::escape;
use bellows_runtime::oci::verbs::ContainerStatus;
use serde_json::{Value, json};

use super::arguments::TableFormat;

/// Prints the members of the specification and those that callers expect in addition.
#[expect(clippy::disallowed_methods, reason = "answers podman and containerd in the formats of runc")]
pub fn state(container: &ContainerStatus) -> anyhow::Result<()> {
    writeln!(std::io::stdout(), "{:#}", whole(container)?)?;
    Ok(())
}

fn whole(container: &ContainerStatus) -> anyhow::Result<Value> {
    let mut value = serde_json::to_value(container)?;
    value["created"] = json!(created(container));
    Ok(value)
}

fn created(container: &ContainerStatus) -> String {
    let ms = i64::try_from(container.created_unix_ms).unwrap_or_default();
    jiff::Timestamp::from_millisecond(ms).unwrap_or_default().to_string()
}

#[expect(clippy::disallowed_methods, reason = "answers podman and containerd in the formats of runc")]
pub fn list(containers: &[ContainerStatus], format: TableFormat, quiet: bool) -> anyhow::Result<()> {
    let mut out = std::io::stdout().lock();
    if quiet {
        for container in containers {
            writeln!(out, "{}", container.id)?;
        }
        return Ok(());
    }
    if format == TableFormat::Json {
        let all = containers.iter().map(whole).collect::<anyhow::Result<Vec<_>>>()?;
        writeln!(out, "{}", Value::Array(all))?;
        return Ok(());
    }
    let header = ["ID", "PID", "STATUS", "BUNDLE", "CREATED"].map(str::to_owned).to_vec();
    let row = |c: &ContainerStatus| {
        vec![
            c.id.clone(),
            c.pid.to_string(),
            c.status.clone(),
            escape::one_line(&c.bundle.to_string_lossy()),
            created(c),
        ]
    };
    let rows: Vec<Vec<String>> = [header].into_iter().chain(containers.iter().map(row)).collect();
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    for row in &rows {
        let cells: Vec<String> = row.iter().enumerate().map(|(n, cell)| format!("{cell:<w$}", w = width(n))).collect();
        writeln!(out, "{}", cells.join("  ").trim_end())?;
    }
    Ok(())
}

/// Prints process ids, or the lines of ps(1) for them.
#[expect(clippy::disallowed_methods, reason = "answers podman and containerd in the formats of runc")]
pub fn processes(pids: &[u32], format: TableFormat, words: &[String]) -> anyhow::Result<()> {
    let mut out = std::io::stdout().lock();
    if format == TableFormat::Json {
        writeln!(out, "{}", json!(pids))?;
        return Ok(());
    }
    let default = ["-ef".to_owned()];
    let arguments = if words.is_empty() { &default[..] } else { words };
    let output = std::process::Command::new("ps").args(arguments).output()?;
    anyhow::ensure!(output.status.success(), "ps: {}", String::from_utf8_lossy(&output.stderr).trim());
    let text = String::from_utf8_lossy(&output.stdout);
    let mut lines = text.lines();
    let header = lines.next().unwrap_or_default();
    let column = header.split_whitespace().position(|name| name == "PID");
    let column = column.ok_or_else(|| anyhow::anyhow!("ps prints no column PID with these arguments"))?;
    writeln!(out, "{header}")?;
    for line in lines {
        let pid = line.split_whitespace().nth(column).and_then(|word| word.parse().ok());
        if pid.is_some_and(|pid: u32| pids.contains(&pid)) {
            writeln!(out, "{}", escape::text(line))?;
        }
    }
    Ok(())
}
