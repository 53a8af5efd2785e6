//! `bellows local provider`.

use std::str::FromStr;

use bellows_local::plan::OrderedServer;
use bellows_local::provider::{self, ServerOrder};
use bellows_local::{ClusterName, HostLimits};
use clap::{Args, ValueEnum};

use super::{failure, program};
use crate::failure::Failure;
use crate::output;

/// Create, list or delete hosts for a node pool; the controller runs this
#[derive(Args, Debug)]
#[command(after_help = "\
The cluster and the pool are taken from the variables that the controller sets.

Example, in the file of `bellows local up --pools FILE`:
  provider: [bellows, local, provider]")]
pub struct ProviderArgs {
    /// What to do
    verb: ProviderVerb,
    /// The server, for `create` and `delete`
    #[arg(required_if_eq_any([("verb", "create"), ("verb", "delete")]))]
    key: Option<String>,
}

#[derive(ValueEnum, Clone, Copy, Debug)]
enum ProviderVerb {
    Create,
    Delete,
    List,
}

pub fn run(arguments: ProviderArgs) -> Result<(), Failure> {
    let cluster: ClusterName = variable("BELLOWS_CLUSTER")?;
    let server = OrderedServer { pool: variable("BELLOWS_POOL")?, key: arguments.key.unwrap_or_default() };
    match arguments.verb {
        ProviderVerb::List => {
            provider::list(&cluster, &server.pool).map_err(failure)?.iter().try_for_each(|key| output::line(key))
        }
        ProviderVerb::Delete => provider::delete(&cluster, &server).map_err(failure),
        ProviderVerb::Create => {
            let size = HostLimits {
                cpu_milli: variable("BELLOWS_POOL_CPU_MILLI")?,
                memory_bytes: variable("BELLOWS_POOL_MEMORY_BYTES")?,
            };
            let labels: String = variable("BELLOWS_POOL_LABELS")?;
            let labels = labels
                .split(' ')
                .filter_map(|pair| pair.split_once('='))
                .map(|(key, value)| (key.to_owned(), value.to_owned()));
            let order = ServerOrder { server, size, labels: labels.collect(), token: variable("BELLOWS_TOKEN")? };
            provider::create(&cluster, &program()?, order).map_err(failure)
        }
    }
}

fn variable<T: FromStr>(name: &str) -> Result<T, Failure> {
    let value = std::env::var(name).ok().and_then(|text| text.parse().ok());
    value.ok_or_else(|| {
        Failure::usage(format!("${name} is missing or invalid"))
            .hint("this command is run by the controllers of `bellows local up --pools FILE`")
    })
}
