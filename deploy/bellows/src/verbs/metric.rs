//! `bellows metric`.

use bellows_appfile::units::metric_milli;
use bellows_proto::operator::SetMetricRequest;
use bellows_types::app::MetricValue;
use clap::Subcommand;

use crate::connection::Connection;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output;

#[derive(Subcommand, Debug)]
pub enum MetricCommand {
    /// Set the value of a metric whose source is `pushed`; it counts until its `max_age` has passed
    #[command(after_help = "Example:\n  bellows metric set shop orders 42\n\nJSON: {app, tenant, metric, value}")]
    Set {
        /// The app's name
        app: String,
        /// The metric's name in `policy.metrics`
        name: String,
        /// A number from 0, for example 42 or 0.5
        #[arg(value_parser = metric_milli, allow_negative_numbers = true)]
        value: u64,
    },
}

pub async fn run(MetricCommand::Set { app, name, value }: MetricCommand, globals: &Globals) -> Result<(), Failure> {
    let mut connection = Connection::open(globals)?;
    let request =
        SetMetricRequest { tenant: globals.tenant.clone(), app: app.clone(), name: name.clone(), value_milli: value };
    connection.call(async |client| client.set_metric(request.clone()).await).await?;
    let view = output::views::MetricView::from(request);
    output::result(globals, &view, &format!("metric {name} of {app} set to {}", MetricValue(value)))
}
