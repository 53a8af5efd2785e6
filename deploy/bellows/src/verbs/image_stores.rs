//! `bellows image prune` and `bellows image verify`, which act on the stores of the controller and of all nodes.

use bellows_proto::operator::{PruneImagesRequest, VerifyImagesRequest};
use bellows_proto::types::StoreReport;
use clap::Args;
use serde_json::json;

use crate::connection::{Connection, UPLOAD_TIMEOUT};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Table, views};
use crate::units;

const PRUNE: &str = "\
Keeps loaded images (see `bellows image rm`), and the current, previous and last working revision of each app. \
Unused images are also removed automatically, after a week or when a disk fills.

Example:
  bellows image prune

JSON: a list of {node, images, blobs, freed_bytes, problems}. node is null for the controller";

const VERIFY: &str = "\
Exits with 1 if something is damaged or a node does not answer. Damaged blobs are removed, so that they can be replaced.

Example:
  bellows image verify

JSON: a list of {node, images, blobs, unchecked_images, problems}. node is null for the controller";

/// Free the disk space of images that no app uses
#[derive(Args, Debug)]
#[command(after_help = PRUNE)]
pub struct ImagePruneArgs {}

/// Check all stored and unpacked images for damage
#[derive(Args, Debug)]
#[command(after_help = VERIFY)]
pub struct ImageVerifyArgs {}

/// The figure that only one of the commands has.
struct LastColumn {
    heading: &'static str,
    field: &'static str,
    value: fn(&StoreReport) -> u64,
    show: fn(u64) -> String,
}

pub async fn prune(globals: &Globals) -> Result<(), Failure> {
    let reports = connect(globals)?.call(async |client| client.prune_images(PruneImagesRequest {}).await).await?;
    let freed = LastColumn {
        heading: ">FREED",
        field: "freed_bytes",
        value: |store| store.freed_bytes,
        show: units::show_bytes,
    };
    print(&reports.stores, &freed, globals)
}

pub async fn verify(globals: &Globals) -> Result<(), Failure> {
    let reports = connect(globals)?.call(async |client| client.verify_images(VerifyImagesRequest {}).await).await?;
    let unchecked = LastColumn {
        heading: ">WITHOUT CHECKSUMS",
        field: "unchecked_images",
        value: |store| store.unchecked_images,
        show: |count| count.to_string(),
    };
    print(&reports.stores, &unchecked, globals)
}

fn connect(globals: &Globals) -> Result<Connection, Failure> {
    let mut connection = Connection::open(globals)?;
    connection.set_response_timeout(UPLOAD_TIMEOUT);
    Ok(connection)
}

fn print(stores: &[StoreReport], last: &LastColumn, globals: &Globals) -> Result<(), Failure> {
    let mut table = Table::new(&["STORE", ">UNPACKED IMAGES", ">BLOBS", last.heading]);
    let (mut rows, mut problems) = (Vec::new(), Vec::new());
    for store in stores {
        let (node, value) = (views::non_empty(store.node.clone()), (last.value)(store));
        rows.push(json!({
            "node": node, "images": store.images, "blobs": store.blobs, last.field: value, "problems": store.problems,
        }));
        let name = node.unwrap_or_else(|| "(controller)".to_owned());
        problems.extend(store.problems.iter().map(|problem| format!("{name}: {problem}")));
        table.row(vec![name, store.images.to_string(), store.blobs.to_string(), (last.show)(value)]);
    }
    if globals.json() { output::json(&rows) } else { table.print("There are no image stores.") }?;
    if problems.is_empty() { Ok(()) } else { Err(Failure::failed(problems.join("\n"))) }
}
