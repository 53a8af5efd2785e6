//! Flags that every command takes.

use std::path::PathBuf;

use clap::{Args, ValueEnum};

#[derive(Args, Clone, Debug)]
pub struct Globals {
    /// Credential file: the controller's address and your client certificate [default: the first of ~/.config/bellows/credential.json,
    /// /var/lib/bellows/controller/credential.json, /var/lib/bellows/dev/credential.json]
    #[arg(long, global = true, env = "BELLOWS_CREDENTIAL", value_name = "FILE", help_heading = "Global options")]
    pub credential: Option<PathBuf>,

    /// Cluster to use, by its name in `bellows context`
    #[arg(
        long,
        global = true,
        env = "BELLOWS_CONTEXT",
        conflicts_with = "credential",
        value_name = "NAME",
        help_heading = "Global options"
    )]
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
    pub fn json(&self) -> bool {
        self.output == OutputFormat::Json
    }
}
