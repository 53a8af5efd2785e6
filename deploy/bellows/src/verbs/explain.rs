//! `bellows explain`.

use bellows_proto::operator::{ExplainRequest, ExplainResponse};
use clap::Args;
use serde_json::json;

use crate::connection::Connection;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output;

const AFTER: &str = "\
Examples:
  bellows explain web                    why an app has this many replicas, and what prevents more
  bellows explain 1-2-57                 why a replica runs on its node, or why it exited or was stopped
  bellows explain n1                     why a node accepts replicas, or none

JSON: {subject, explanations: [{question, answer, facts: []}]}";

/// Show the reasons for the state of an app, replica or node
#[derive(Args, Debug)]
#[command(after_help = AFTER)]
pub struct ExplainArgs {
    /// App name, replica id or node name
    #[arg(value_name = "APP|REPLICA|NODE")]
    subject: String,
}

pub async fn run(arguments: ExplainArgs, globals: &Globals) -> Result<(), Failure> {
    let mut connection = Connection::open(globals)?;
    let request = ExplainRequest { tenant: globals.tenant.clone(), subject: arguments.subject };
    let response = connection.call(async |client| client.explain(request.clone()).await).await?;
    if globals.json() { output::json(&as_json(&response)) } else { print(&response) }
}

fn as_json(response: &ExplainResponse) -> serde_json::Value {
    let explanations: Vec<_> = response
        .explanations
        .iter()
        .map(|one| json!({ "question": one.question, "answer": one.answer, "facts": one.facts }))
        .collect();
    json!({ "subject": response.subject, "explanations": explanations })
}

fn print(response: &ExplainResponse) -> Result<(), Failure> {
    if response.explanations.is_empty() {
        return output::line(&format!("There are no decisions about {} yet.", response.subject));
    }
    for one in &response.explanations {
        output::line(&format!("{}\n  {}", one.question, one.answer))?;
        one.facts.iter().try_for_each(|fact| output::line(&format!("    - {fact}")))?;
    }
    Ok(())
}
