//! Lists the node pools.

use bellows_core::view::pools::{PoolRow, PoolServerRow};
use bellows_proto::operator::{ListPoolsResponse, Pool, PoolServerStatus};
use tonic::Status;

use crate::services::Services;

impl Services {
    pub(crate) async fn list_pools(&self) -> Result<ListPoolsResponse, Status> {
        let rows = self.driver.read(|core| core.view().pools()).await?;
        Ok(ListPoolsResponse { pools: rows.into_iter().map(pool_to_wire).collect() })
    }
}

fn pool_to_wire(row: PoolRow) -> Pool {
    let hourly_cost = row.hourly_cost();
    let PoolRow { name, spec, servers, problems, .. } = row;
    let server = |PoolServerRow { key, state, detail }| PoolServerStatus { key, state: state.to_owned(), detail };
    let size = spec.as_ref().map(|spec| spec.size.into());
    let spec = spec.unwrap_or_default();
    Pool {
        name,
        size,
        labels: spec.labels,
        min: spec.min,
        max: spec.max,
        servers: servers.into_iter().map(server).collect(),
        problems,
        price_millionths: spec.price.map(|price| price.0),
        spot: spec.is_spot,
        hourly_cost_millionths: hourly_cost.map(|cost| cost.0),
    }
}
