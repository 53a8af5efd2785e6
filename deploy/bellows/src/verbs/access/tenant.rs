//! `bellows tenant`.

use bellows_proto::access::ListTenantsRequest;
use clap::Subcommand;

use crate::connection::Connection;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::views::TenantView;
use crate::output::{self, Table};

#[derive(Subcommand, Debug)]
pub enum TenantCommand {
    /// List the tenants that you may see, and how many objects each has
    #[command(after_help = "Columns: IMAGES leaves out shared images. ACCOUNTS counts users and API tokens.\n\n\
        Example:\n  bellows tenant ls\n\n\
        JSON: a list of {tenant, apps, volumes, secrets, images, accounts, has_quota}")]
    Ls,
}

pub async fn list(connection: &mut Connection, globals: &Globals) -> Result<(), Failure> {
    let listed = connection.call_access(async |client| client.list_tenants(ListTenantsRequest {}).await).await?;
    let tenants: Vec<_> = listed.tenants.into_iter().map(TenantView::from).collect();
    if globals.json() {
        return output::json(&tenants);
    }
    let mut table = Table::new(&["TENANT", ">APPS", ">VOLUMES", ">SECRETS", ">IMAGES", ">ACCOUNTS", "QUOTA"]);
    for TenantView { tenant, apps, volumes, secrets, images, accounts, has_quota } in tenants {
        let mut cells = vec![tenant];
        cells.extend([apps, volumes, secrets, images, accounts].map(|count| count.to_string()));
        cells.push((if has_quota { "yes" } else { "no" }).to_owned());
        table.row(cells);
    }
    table.print("There are no tenants. A tenant exists as soon as an app, a user or a quota names it.")
}
