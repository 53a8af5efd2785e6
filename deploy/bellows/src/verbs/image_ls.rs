//! `bellows image ls`.

use bellows_proto::operator::ListImagesRequest;
use clap::Args;

use crate::connection::Connection;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::views::ImageView;
use crate::output::{self, Table};
use crate::tenant_scope::TenantFlags;
use crate::units;

const AFTER: &str = "\
Example:
  bellows image ls -o json | jq -r '.[] | .image + \" \" + .digest'

JSON: a list of {image, tenant, digest, manifests: {ARCHITECTURE: DIGEST}, source, size_bytes, at_unix_ms}. source is null for a loaded image";

/// Length of the digests in the table.
const SHORT_DIGEST: usize = "sha256:".len() + 12;

/// List images
#[derive(Args, Debug)]
#[command(after_help = AFTER)]
pub struct ImageLsArgs {
    #[command(flatten)]
    tenants: TenantFlags,
}

pub async fn run(arguments: ImageLsArgs, globals: &Globals) -> Result<(), Failure> {
    let mut connection = Connection::open(globals)?;
    let scope = arguments.tenants.or_named(&connection);
    let request = ListImagesRequest { tenant: scope.requested() };
    let images = connection.call(async |client| client.list_images(request.clone()).await).await?.images;
    let images: Vec<ImageView> = images.into_iter().map(ImageView::from).collect();
    if globals.json() {
        return output::json(&images);
    }
    let mut table = Table::new(&["IMAGE", "DIGEST", ">SIZE", "SOURCE", "ARCH"]);
    for image in images {
        let digest = image.digest.get(..SHORT_DIGEST).unwrap_or(&image.digest).to_owned();
        table.row(vec![
            image.tenant.map_or(image.image.clone(), |tenant| format!("{} ({tenant})", image.image)),
            digest,
            units::show_bytes(image.size_bytes),
            image.source.unwrap_or_else(|| "loaded".to_owned()),
            image.manifests.into_keys().collect::<Vec<_>>().join(","),
        ]);
    }
    scope.print(&table, "images", "`bellows image pull NAME` or `bellows image load PATH` adds one.")
}
