//! Gives buildah and podman two rules of Docker: short names mean Docker Hub, and a registry on loopback may use plain HTTP.
//! They are added to a copy of the machine's `registries.conf`, so that its mirrors and blocked registries still apply.

use std::env;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::file_error;
use crate::failure::Failure;

const SEARCH_KEY: &str = "unqualified-search-registries";
/// Each matches all ports.
const LOOPBACK_HOSTS: [&str; 2] = ["localhost", "127.0.0.1"];

pub struct RegistriesConfig {
    pub file: PathBuf,
    /// Replaces `registries.conf.d`. Only buildah has a flag for it.
    pub drop_ins: PathBuf,
}

impl RegistriesConfig {
    pub const VARIABLE: &str = "CONTAINERS_REGISTRIES_CONF";

    pub fn write(folder: &Path) -> Result<Self, Failure> {
        let config = Self { file: folder.join("registries.conf"), drop_ins: folder.join("registries.conf.d") };
        let mut sources = vec![PathBuf::from("/etc/containers")];
        sources.extend(env::var_os("HOME").map(|home| Path::new(&home).join(".config/containers")));
        let default = sources.iter().map(|source| source.join("registries.conf")).rfind(|path| path.exists());
        let text = match env::var_os(Self::VARIABLE).map(PathBuf::from).or(default) {
            Some(path) => fs::read_to_string(&path).map_err(file_error("read", &path))?,
            None => String::new(),
        };
        fs::write(&config.file, with_docker_rules(&text)).map_err(file_error("write", &config.file))?;
        fs::create_dir(&config.drop_ins).map_err(file_error("create", &config.drop_ins))?;
        let drop_ins = sources.iter().map(|source| source.join("registries.conf.d")).filter(|path| path.is_dir());
        for (rank, source) in drop_ins.enumerate() {
            config.copy_drop_ins(rank, &source).map_err(file_error("copy the files in", &source))?;
        }
        Ok(config)
    }

    /// Leaves out the distribution's aliases, which send names such as `fedora` to other registries. A higher rank is read later.
    fn copy_drop_ins(&self, rank: usize, source: &Path) -> io::Result<()> {
        for entry in source.read_dir()? {
            let entry = entry?;
            let name = entry.file_name().display().to_string();
            if name.ends_with(".conf") && !name.ends_with("shortnames.conf") {
                fs::copy(entry.path(), self.drop_ins.join(format!("{rank}-{name}")))?;
            }
        }
        Ok(())
    }
}

fn with_docker_rules(config: &str) -> String {
    let mut lines = config.lines().map(str::trim).filter(|line| !line.starts_with('#'));
    // The first version of the format cannot be mixed with the second.
    if lines.clone().any(|line| line.starts_with("[registries.")) {
        return config.to_owned();
    }
    let mut text = format!("{SEARCH_KEY} = [\"docker.io\"]\n");
    while let Some(line) = lines.next() {
        if !line.starts_with(SEARCH_KEY) {
            text.extend([line, "\n"]);
        } else if !line.contains(']') {
            // Skips the rest of a list that has several lines.
            lines.find(|line| line.contains(']'));
        }
    }
    for host in LOOPBACK_HOSTS {
        let is_configured = text.split(['"', '\'']).any(|value| value == host);
        if !is_configured {
            text.push_str(&format!("[[registry]]\nlocation = \"{host}\"\ninsecure = true\n"));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_search_list_is_replaced_and_other_settings_stay() {
        let own = "[[registry]]\nlocation = 'localhost'\nblocked = true\n";
        let expected =
            format!("{SEARCH_KEY} = [\"docker.io\"]\n{own}[[registry]]\nlocation = \"127.0.0.1\"\ninsecure = true\n");
        for list in ["['a.example']", "[\n  'a.example',\n  'b.example',\n]"] {
            assert_eq!(with_docker_rules(&format!("# \"127.0.0.1\"\n{SEARCH_KEY} = {list}\n{own}")), expected);
        }
        let first_version = "[registries.search]\nregistries = ['a.example']\n";
        assert_eq!(with_docker_rules(first_version), first_version);
    }
}
