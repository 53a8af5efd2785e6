//! Finds the credentials that `docker login` has stored: in `config.json`, or in the credential helper that it names.

use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use bellows_appfile::saved_text;
use bellows_proto::operator::RegistryLogin;
use bellows_registry::registry_host;
use serde_json::Value;

use crate::failure::Failure;

const IDENTITY_TOKEN: &str = "it has an identity token, which is not supported";

pub fn credentials(host: &str) -> Result<RegistryLogin, Failure> {
    let folder = std::env::var_os("DOCKER_CONFIG").map(PathBuf::from);
    let path = folder.unwrap_or_else(|| std::env::home_dir().unwrap_or_default().join(".docker")).join("config.json");
    let found = std::fs::read(&path)
        .map_err(Into::into)
        .and_then(|bytes| find(&saved_text::decode(&bytes).context("it is not text in UTF-8")?, host));
    found.map_err(|error| {
        Failure::usage(format!("cannot take the password of {host} from {}: {error:#}", path.display()))
            .hint("name the user with --username")
    })
}

fn find(text: &str, host: &str) -> Result<RegistryLogin> {
    let config: Value = serde_json::from_str(text)?;
    let entry = |section: &str| {
        config[section].as_object()?.iter().find(|(key, _)| registry_host(key).is_ok_and(|key| key == host))
    };
    let (own_helper, auth) = (entry("credHelpers"), entry("auths"));
    let helper =
        own_helper.map_or(&config["credsStore"], |(_, helper)| helper).as_str().filter(|helper| !helper.is_empty());
    if let Some(helper) = helper {
        let (program, server) =
            (format!("docker-credential-{helper}"), auth.or(own_helper).map_or(host, |(key, _)| key));
        return ask_helper(&program, server).context(program);
    }
    let (_, auth) = auth.context("it has no entry for this registry")?;
    ensure!(auth["identitytoken"].as_str().is_none_or(str::is_empty), IDENTITY_TOKEN);
    let Some(encoded) = auth["auth"].as_str() else { return from_fields(&auth["username"], &auth["password"]) };
    let pair = BASE64_STANDARD.decode(encoded).ok().and_then(|bytes| String::from_utf8(bytes).ok()).unwrap_or_default();
    let (username, password) = pair.split_once(':').context("its field `auth` is not USER:PASSWORD in Base64")?;
    Ok(RegistryLogin { username: username.to_owned(), password: password.to_owned() })
}

fn ask_helper(program: &str, server: &str) -> Result<RegistryLogin> {
    let mut child = Command::new(program).arg("get").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    child.stdin.take().expect("it is piped").write_all(server.as_bytes())?;
    let output = child.wait_with_output()?;
    ensure!(output.status.success(), "it has no entry for this registry ({})", output.status);
    let answer: Value = serde_json::from_slice(&output.stdout)?;
    ensure!(answer["Username"] != "<token>", IDENTITY_TOKEN);
    from_fields(&answer["Username"], &answer["Secret"])
}

fn from_fields(username: &Value, password: &Value) -> Result<RegistryLogin> {
    let (username, password) = username.as_str().zip(password.as_str()).context("its entry has no password")?;
    Ok(RegistryLogin { username: username.to_owned(), password: password.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_found_under_every_spelling() {
        let config = r#"{"auths": {"https://index.docker.io/v1/": {"auth": "dTphOmI="}, "a.example": {"auth": "?"},
            "b.example": {"username": "u", "password": "a:b"}}, "credHelpers": {"c.example": "not-installed"}}"#;
        for host in ["docker.io", "b.example"] {
            assert_eq!(
                find(config, host).expect(host),
                RegistryLogin { username: "u".to_owned(), password: "a:b".to_owned() }
            );
        }
        for (host, problem) in
            [("a.example", "Base64"), ("c.example", "docker-credential-not-installed"), ("d.example", "no entry")]
        {
            assert!(find(config, host).expect_err(host).to_string().contains(problem), "{host}");
        }
    }
}
