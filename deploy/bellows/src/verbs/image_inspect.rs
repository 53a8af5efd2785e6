//! `bellows image inspect`.

use bellows_proto::operator::InspectImageRequest;
use clap::Args;
use serde::Serialize;
use serde_json::Value;

use crate::connection::Connection;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::views::ImageView;
use crate::{output, units};

const AFTER: &str = "\
Example:
  bellows image inspect nginx:1.27 -o json | jq .config.config.Env

JSON: {image, digest, manifests: {ARCHITECTURE: DIGEST}, source, size_bytes, at_unix_ms, stored, nodes, apps, manifest, config}. \
manifest and config are those of one architecture";

/// Labels and paths of the fields that are printed from the image's config.
const CONFIG_FIELDS: [(&str, &str); 7] = [
    ("created", "/created"),
    ("entrypoint", "/config/Entrypoint"),
    ("args", "/config/Cmd"),
    ("user", "/config/User"),
    ("workdir", "/config/WorkingDir"),
    ("ports", "/config/ExposedPorts"),
    ("env", "/config/Env"),
];

/// Show an image's origin, settings and users
#[derive(Args, Debug)]
#[command(after_help = AFTER)]
pub struct ImageInspectArgs {
    /// The image's name or digest
    image: String,
}

#[derive(Serialize)]
struct ImageDetails {
    #[serde(flatten)]
    image: ImageView,
    stored: bool,
    nodes: Vec<String>,
    apps: Vec<String>,
    manifest: Value,
    config: Value,
}

pub async fn run(arguments: ImageInspectArgs, globals: &Globals) -> Result<(), Failure> {
    let request =
        InspectImageRequest { tenant: globals.named_tenant.clone().unwrap_or_default(), name: arguments.image };
    let response = Connection::open(globals)?.call(async |client| client.inspect_image(request.clone()).await).await?;
    let parse = |text: &str| {
        serde_json::from_str(text)
            .map_err(|error| Failure::failed(format!("the image's metadata is not JSON: {error}")))
    };
    let details = ImageDetails {
        image: response.image.unwrap_or_default().into(),
        stored: response.stored,
        nodes: response.nodes,
        apps: response.apps,
        manifest: parse(&response.manifest_json)?,
        config: parse(&response.config_json)?,
    };
    if globals.json() {
        return output::json(&details);
    }
    lines(details).iter().try_for_each(|(label, value)| output::line(&format!("{label:<12}{value}")))
}

fn lines(details: ImageDetails) -> Vec<(&'static str, String)> {
    let list = |names: Vec<String>| if names.is_empty() { "none".to_owned() } else { names.join(", ") };
    let mut lines = vec![
        ("image", details.image.image),
        ("digest", details.image.digest),
        ("platforms", list(details.image.manifests.keys().map(|name| format!("linux/{name}")).collect())),
        ("source", details.image.source.unwrap_or_else(|| "loaded from a file".to_owned())),
        ("size", units::show_bytes(details.image.size_bytes)),
        ("layers", details.manifest["layers"].as_array().map_or(0, Vec::len).to_string()),
        ("controller", if details.stored { "has all layers" } else { "lacks layers" }.to_owned()),
        ("nodes", list(details.nodes)),
        ("apps", list(details.apps)),
    ];
    // Printed as JSON, which escapes control characters.
    let field =
        |path| details.config.pointer(path).filter(|value| !value.is_null() && *value != "").map(Value::to_string);
    lines.extend(CONFIG_FIELDS.into_iter().filter_map(|(label, path)| Some((label, field(path)?))));
    lines
}
