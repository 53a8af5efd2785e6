//! The lists of volumes, node pools and operations.

use bellows_core::Core;
use bellows_core::model::{object_key, split_key};
use bellows_core::view::mounts::VolumeRow;
use bellows_core::view::pools::{PoolRow, PoolServerRow};
use bellows_proto::operator::Operation;
use maud::{Markup, html};
use tonic::Status;

use super::lists::labels;
use super::parts::{Tone, badge, bytes, cores, link, no_value, section, share, short_name, state_badge, time, whole};
use super::table::SortKey::{Number, Text};
use super::table::{Column, text};
use super::text::sentence;
use super::view::PageView;
use crate::source::FleetSample;

/// Returns the used bytes, and those that apps can use in all. The file system takes the rest of the size.
fn fill(volume: &VolumeRow) -> Option<(u64, u64)> {
    volume.usage.map(|usage| (usage.used.0, usage.used.0 + usage.available.0))
}

impl PageView<'_> {
    /// Lists the volumes with these keys, or all that the visitor may see.
    pub(super) async fn volumes(&self, keys: Option<Vec<String>>) -> Result<Markup, Status> {
        let tenant = self.whole_tenant()?;
        let read = move |core: &Core| {
            let is_selected = |row: &VolumeRow| {
                tenant.as_ref().is_none_or(|tenant| tenant == split_key(&row.key).0)
                    && keys.as_ref().is_none_or(|keys| keys.contains(&row.key))
            };
            let rows = core.view().volumes().into_iter().filter(is_selected);
            rows.map(|row| (core.view().node_name(row.node), row)).collect::<Vec<_>>()
        };
        let mut volumes = self.read(read).await?;
        volumes.sort_by_key(|(_, row)| row.problem.is_none());
        let columns: [Column<(String, VolumeRow)>; 6] = [
            ("Volume", |(_, row)| text(&row.key)),
            ("State", |(_, row)| text(row.problem.as_deref().unwrap_or_default())),
            ("Used", |(_, row)| Number(fill(row).map_or(0, |(used, all)| used / (all / 1_000).max(1)))),
            ("Size", |(_, row)| Number(row.size.0)),
            ("Node", |(node, _)| text(node)),
            ("Apps", |(_, row)| Text(row.apps.join(" ").into())),
        ];
        Ok(self.table("volumes", volumes, &columns, |(node, row)| {
            [
                html! { strong { (short_name(&row.key)) } },
                html! { @match &row.problem {
                    Some(problem) => { (badge(Tone::Bad, "trouble")) small.detail { (self.advice(problem, ("volume", &row.key))) } }
                    None if row.apps.is_empty() => (badge(Tone::Neutral, "unused")),
                    None => (badge(Tone::Good, "in use")),
                } },
                fill(row).map_or_else(no_value, |(used, all)| html! { (share(used, all)) small { (bytes(all - used)) " free" } }),
                whole(bytes(row.size.0)),
                self.node_link(node),
                html! { @for app in &row.apps { (link("app", &object_key(split_key(&row.key).0, app))) " " } },
            ]
        }))
    }

    pub(super) async fn pools(&self) -> Result<Markup, Status> {
        let pools = self.read(|core| core.view().pools()).await?;
        let servers =
            pools.iter().flat_map(|pool| pool.servers.iter().map(|server| (pool.name.clone(), server.clone())));
        let servers: Vec<_> = servers.collect();
        let columns: [Column<PoolRow>; 6] = [
            ("Pool", |pool| text(&pool.name)),
            ("State", |pool| Text(pool.problems.concat().into())),
            ("Servers", |pool| Number(pool.servers.len() as u64)),
            ("Server size", |pool| Number(pool.spec.as_ref().map_or(0, |spec| spec.size.cpu.0))),
            ("Cost", |pool| Number(pool.hourly_cost().map_or(0, |cost| cost.0))),
            ("Labels", |pool| Text(pool.spec.as_ref().map(|spec| labels(&spec.labels)).unwrap_or_default().into())),
        ];
        let fleet = FleetSample::of(&pools);
        let table = self.table("pools", pools, &columns, |pool| {
            [
                html! { strong { (pool.name) } @if pool.spec.as_ref().is_some_and(|spec| spec.is_spot) { small { "spot" } } },
                html! {
                    (if pool.problems.is_empty() { badge(Tone::Good, "active") } else { badge(Tone::Bad, "trouble") })
                    @for problem in &pool.problems { small.detail { (self.advice(problem, ("pool", &pool.name))) } }
                },
                html! { (pool.servers.len()) @if let Some(spec) = &pool.spec { small { (spec.min) " to " (spec.max) } } },
                html! { @if let Some(spec) = &pool.spec { (cores(spec.size.cpu.0)) ", " (bytes(spec.size.memory.0)) } },
                match pool.hourly_cost().zip(pool.spec.as_ref().and_then(|spec| spec.price)) {
                    Some((cost, price)) => html! { (cost) "/h" small { (price) " for each server" } },
                    None => no_value(),
                },
                html! { @if let Some(spec) = &pool.spec { span.quiet { (labels(&spec.labels)) } } },
            ]
        });
        Ok(html! {
            (table)
            @if let Some(fleet) = fleet { (self.pool_cost(fleet)) (section("Servers", self.pool_servers(servers))) }
        })
    }

    fn pool_servers(&self, servers: Vec<(String, PoolServerRow)>) -> Markup {
        let columns: [Column<(String, PoolServerRow)>; 4] = [
            ("Server", |(_, server)| text(&server.key)),
            ("Pool", |(pool, _)| text(pool)),
            ("State", |(_, server)| text(server.state)),
            ("Detail", |(_, server)| text(&server.detail)),
        ];
        self.table("servers", servers, &columns, |(pool, server)| {
            [html! { strong { (server.key) } }, link("pool", pool), state_badge(server.state), sentence(&server.detail)]
        })
    }

    pub(super) async fn operations(&self) -> Result<Markup, Status> {
        let mut operations = self.source.operations().await?;
        operations.sort_by_key(|one| (one.ended, std::cmp::Reverse(one.id)));
        let columns: [Column<Operation>; 6] = [
            ("Operation", |one| Number(one.id)),
            ("Kind", |one| text(&one.kind)),
            ("Subject", |one| text(&one.subject)),
            ("Phase", |one| text(&one.phase)),
            ("Started", |one| Number(one.started_unix_ms)),
            ("By", |one| text(&one.by)),
        ];
        Ok(self.table("operations", operations, &columns, |one| {
            [
                html! { strong { (one.id) } },
                html! { (one.kind.replace('_', " ")) },
                html! { @if one.kind == "drain" { (self.node_link(&one.subject)) } @else { (one.subject) } },
                html! {
                    (state_badge(&one.phase))
                    @if !one.ended && one.transferred_bytes > 0 { small { (bytes(one.transferred_bytes)) " copied" } }
                    @for note in [&one.detail, &one.warning] { @if !note.is_empty() { small.detail { (sentence(note)) } } }
                },
                time(one.started_unix_ms),
                html! { (one.by) },
            ]
        }))
    }
}
