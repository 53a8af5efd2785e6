//! `bellows image rm`.

use bellows_proto::operator::RemoveImageRequest;
use clap::Args;
use serde_json::json;

use crate::connection::Connection;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output;

const AFTER: &str = "\
Example:
  bellows image rm web:1.1

JSON: {image, state: \"removed\"}";

/// Remove an image that no app uses
#[derive(Args, Debug)]
#[command(after_help = AFTER)]
pub struct ImageRmArgs {
    /// The image's name
    image: String,
}

pub async fn run(arguments: ImageRmArgs, globals: &Globals) -> Result<(), Failure> {
    let mut connection = Connection::open(globals)?;
    let request = RemoveImageRequest { tenant: connection.named_tenant(), name: arguments.image.clone() };
    connection.call(async |client| client.remove_image(request.clone()).await).await?;
    match globals.json() {
        true => output::json(&json!({ "image": arguments.image, "state": "removed" })),
        false => {
            output::line(&format!("{} removed; the next garbage collection frees its disk space", arguments.image))
        }
    }
}
