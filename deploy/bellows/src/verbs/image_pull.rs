//! `bellows image pull`.

use bellows_proto::operator::{PullImageRequest, PullProgress};
use clap::Args;
use indicatif::{ProgressFinish, ProgressStyle};
use serde_json::json;

use crate::connection::Connection;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::{output, units};

const AFTER: &str = "\
`bellows apply` pulls images by itself. Apps that run keep their image until `bellows apply --pull`.

Examples:
  bellows image pull nginx:1.27
  bellows image pull registry.example.org/team/web:1.4

JSON: {image, digest, size_bytes}";

/// Pull an image from its registry into the cluster
#[derive(Args, Debug)]
#[command(after_help = AFTER)]
pub struct ImagePullArgs {
    /// [REGISTRY/]REPOSITORY[:TAG][@DIGEST]
    image: String,
}

pub async fn run(ImagePullArgs { image }: ImagePullArgs, globals: &Globals) -> Result<(), Failure> {
    let mut connection = Connection::open(globals)?;
    let request = PullImageRequest { name: image.clone(), tenant: connection.named_tenant() };
    let mut stream = connection.call(async |client| client.pull_image(request.clone()).await).await?;
    let style = ProgressStyle::with_template("{prefix} [{bar:30}] {bytes}/{total_bytes}, {bytes_per_sec}")
        .expect("the template is valid");
    let bar = output::progress_bar(globals.json()).with_style(style).with_finish(ProgressFinish::AndClear);
    output::set_bar_prefix(&bar, &image);
    let mut last = PullProgress::default();
    while let Some(progress) = stream.message().await.map_err(|status| crate::connection::failure(&status))? {
        bar.set_length(progress.size_bytes);
        bar.set_position(progress.stored_bytes);
        if !progress.waiting.is_empty() && !globals.json() {
            bar.suspend(|| output::message!("waiting: {}", progress.waiting));
        }
        last = progress;
    }
    drop(bar);
    match globals.json() {
        true => output::json(&json!({ "image": image, "digest": last.digest, "size_bytes": last.size_bytes })),
        false => output::line(&format!("{image} pulled: {}, {}", last.digest, units::show_bytes(last.size_bytes))),
    }
}
