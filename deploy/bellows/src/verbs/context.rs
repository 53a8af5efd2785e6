//! `bellows context`.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use bellows_client::Credential;
use bellows_image::files::replace_file;
use clap::Subcommand;
use serde_json::json;

use crate::connection::contexts::{self, CURRENT};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Table};

#[derive(Subcommand, Debug)]
pub enum ContextCommand {
    /// Store a copy of a credential under a name
    #[command(after_help = "Example:\n  bellows context add staging credential.json\n\nJSON: as `bellows context ls`")]
    Add {
        /// The context
        name: String,
        /// The credential
        file: PathBuf,
    },
    /// Make a context the default; --context, --credential and $BELLOWS_CREDENTIAL come before it
    #[command(after_help = "Example:\n  bellows context use staging\n\nJSON: as `bellows context ls`")]
    Use {
        /// The context
        name: String,
    },
    /// List contexts
    #[command(after_help = "Example:\n  bellows context ls\n\nJSON: a list of {context, controller, current}")]
    Ls,
    /// Delete a context and its copy of the credential
    #[command(after_help = "Example:\n  bellows context rm staging\n\nJSON: as `bellows context ls`")]
    Rm {
        /// The context
        name: String,
    },
}

pub fn run(command: ContextCommand, globals: &Globals) -> Result<(), Failure> {
    let folder = contexts::folder()?;
    fs::create_dir_all(&folder)?;
    match command {
        ContextCommand::Add { name, .. } if contexts::path(&name)?.exists() => {
            return Err(Failure::failed(format!("context {name} exists"))
                .hint(format!("run `bellows context rm {name}` first")));
        }
        ContextCommand::Add { name, file } => {
            Credential::load(&file).map_err(|error| Failure::from_error(&error))?;
            replace_file(&contexts::path(&name)?, &fs::read(file)?, 0o600)?;
        }
        ContextCommand::Use { name } => {
            contexts::existing(&name)?;
            replace_file(&folder.join(CURRENT), name.as_bytes(), 0o600)?;
            globals
                .credential
                .iter()
                .for_each(|_| output::message!("warning: $BELLOWS_CREDENTIAL comes before the context; unset it"));
        }
        ContextCommand::Rm { name } => {
            fs::remove_file(contexts::existing(&name)?)?;
            if contexts::current() == Some(name) {
                fs::remove_file(folder.join(CURRENT))?;
            }
        }
        ContextCommand::Ls => {}
    }
    let names: BTreeSet<_> = fs::read_dir(folder)?
        .flatten()
        .filter_map(|entry| Some(entry.file_name().to_str()?.strip_suffix(".json")?.to_owned()))
        // On some file systems, macOS adds a file `._NAME.json`.
        .filter(|name| !name.starts_with('.'))
        .collect();
    let (mut table, mut rows) = (Table::new(&["CONTEXT", "CONTROLLER", "CURRENT"]), Vec::new());
    for name in names {
        let controller = Credential::load(&contexts::path(&name)?)
            .map_or_else(|error| error.to_string(), |credential| credential.controller);
        let current = contexts::current().as_ref() == Some(&name);
        rows.push(json!({ "context": name, "controller": controller, "current": current }));
        table.row(vec![name, controller, (if current { "yes" } else { "no" }).to_owned()]);
    }
    if globals.json() {
        output::json(&rows)
    } else {
        table.print("There are no contexts. `bellows context add` stores one.")
    }
}
