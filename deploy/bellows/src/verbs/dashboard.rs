//! `bellows dashboard`.

use bellows_proto::operator::CreateLoginRequest;

use crate::connection::Connection;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output;

/// Print links that log you in to the dashboard
///
/// There is one for each controller. A link works once, within two minutes; its session lasts eight hours.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "For a dashboard on another server's loopback address, first run `ssh -L 7480:127.0.0.1:7480 SERVER`.\n\nExample:\n  bellows dashboard\n\nJSON: {urls}"
)]
pub struct DashboardArgs {}

pub async fn run(globals: &Globals) -> Result<(), Failure> {
    let urls =
        Connection::open(globals)?.call(async |client| client.create_login(CreateLoginRequest {}).await).await?.urls;
    output::result(globals, &serde_json::json!({ "urls": urls }), &urls.join("\n"))
}
