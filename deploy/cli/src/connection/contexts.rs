//! Named credentials in the user's configuration folder.

use std::path::PathBuf;

use bellows_types::app::bounds::is_name;

use crate::failure::Failure;

/// The file with the name of the context in use.
pub const CURRENT: &str = "current";

pub fn config_folder() -> Option<PathBuf> {
    let home = std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".config"));
    Some(std::env::var_os("XDG_CONFIG_HOME").map(PathBuf::from).or(home)?.join("bellows"))
}

pub fn folder() -> Result<PathBuf, Failure> {
    Ok(config_folder().ok_or_else(|| Failure::usage("contexts need $HOME or $XDG_CONFIG_HOME"))?.join("contexts"))
}

pub fn path(name: &str) -> Result<PathBuf, Failure> {
    match is_name(name) {
        true => Ok(folder()?.join(name).with_extension("json")),
        false => {
            Err(Failure::usage(format!("{name:?} is not a valid name"))
                .hint("use lower-case letters, digits and dashes"))
        }
    }
}

pub fn existing(name: &str) -> Result<PathBuf, Failure> {
    Some(path(name)?).filter(|path| path.exists()).ok_or_else(|| {
        Failure::not_found(format!("there is no context {name}")).hint("`bellows context ls` lists them")
    })
}

pub fn current() -> Option<String> {
    std::fs::read_to_string(folder().ok()?.join(CURRENT)).ok().map(|name| name.trim().to_owned())
}
