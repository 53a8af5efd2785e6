//! Flags that every command takes.

use std::path::PathBuf;

use clap::parser::ValueSource;
use clap::{ArgMatches, Args, ValueEnum};

#[derive(Args, Clone, Debug)]
pub struct Globals {
    /// Credential file: the controller's address and your client certificate [default: the first of ~/.config/bellows/credential.json,
    /// /var/lib/bellows/controller/credential.json, /var/lib/bellows/dev/credential.json]
    #[arg(long, global = true, env = "BELLOWS_CREDENTIAL", value_name = "FILE", help_heading = "Global options")]
    pub credential: Option<PathBuf>,

    /// Cluster to use, by its name in `bellows context`
    #[arg(long, global = true, env = "BELLOWS_CONTEXT", value_name = "NAME", help_heading = "Global options")]
    pub context: Option<String>,

    /// Output format. With json, results go to stdout and errors to stderr as JSON documents
    #[arg(
        long,
        short = 'o',
        global = true,
        value_enum,
        default_value = "table",
        value_name = "FORMAT",
        help_heading = "Global options"
    )]
    pub output: OutputFormat,

    /// Tenant whose apps the command works on [default: the credential's tenant, or `default`]
    #[arg(
        long = "tenant",
        global = true,
        env = "BELLOWS_TENANT",
        value_name = "NAME",
        help_heading = "Global options"
    )]
    pub named_tenant: Option<String>,

    /// With its default applied.
    #[arg(skip = "default")]
    pub tenant: String,
}

#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutputFormat {
    /// Aligned columns
    Table,
    /// JSON with stable field names
    Json,
}

impl Globals {
    /// Keeps at most one of `credential` and `context`. A flag comes before the other one's variable.
    pub fn choose_cluster(&mut self, matches: &ArgMatches) -> Result<(), &'static str> {
        use ValueSource::{CommandLine, EnvVariable};
        match (matches.value_source("credential"), matches.value_source("context")) {
            (Some(CommandLine), Some(EnvVariable)) => self.context = None,
            (Some(EnvVariable), Some(CommandLine)) => self.credential = None,
            (Some(CommandLine), Some(_)) => {
                return Err("--credential and --context both name a cluster; give only one");
            }
            (Some(_), Some(_)) => {
                return Err("$BELLOWS_CREDENTIAL and $BELLOWS_CONTEXT both name a cluster; unset one");
            }
            _ => {}
        }
        Ok(())
    }

    pub fn json(&self) -> bool {
        self.output == OutputFormat::Json
    }
}
