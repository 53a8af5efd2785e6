//! The quotas of all tenants, and the apps, volumes and images that fill the quota of one.

use std::cmp::Reverse;

use bellows_core::Core;
use bellows_core::model::object_key;
use bellows_core::model::quota::QuotaLimits;
use bellows_core::view::tenants::QuotaConsumer;
use maud::{Markup, html};
use tonic::Status;

use super::PageParts;
use super::parts::{bytes, cores, no_value, page_of, section, section_with, share, tile, url, whole};
use super::table::SortKey::Number;
use super::table::{Column, text};
use super::view::PageView;
use crate::reading::read_rows;

/// Something that a quota limits. Each gets a tile, and a list of what takes it.
struct QuotaResource {
    name: &'static str,
    /// Reads a limit, a tenant's use, or the use of one app or volume.
    amount: fn(&QuotaLimits) -> Option<u64>,
    show: fn(u64) -> String,
}

static RESOURCES: &[QuotaResource] = &[
    QuotaResource { name: "Replicas", amount: |quota| quota.replicas, show: |count| count.to_string() },
    QuotaResource { name: "CPU", amount: |quota| Some(quota.cpu?.0), show: cores },
    QuotaResource { name: "Memory", amount: |quota| Some(quota.memory?.0), show: bytes },
    QuotaResource { name: "Volumes", amount: |quota| Some(quota.volumes?.0), show: bytes },
    QuotaResource { name: "Disk", amount: |quota| Some(quota.disk?.0), show: bytes },
];

struct QuotaState {
    tenant: String,
    limits: QuotaLimits,
    used: QuotaLimits,
}

/// How much a tenant uses of one resource.
struct ResourceFill {
    resource: &'static QuotaResource,
    used: u64,
    limit: Option<u64>,
}

impl QuotaState {
    fn read(core: &Core, tenant: String) -> Self {
        let limits = core.model().access.quotas.get(&tenant).copied().unwrap_or_default();
        Self { used: core.view().quota_use(&tenant), limits, tenant }
    }

    fn fills(&self) -> impl Iterator<Item = ResourceFill> {
        RESOURCES.iter().map(|resource| ResourceFill {
            resource,
            used: (resource.amount)(&self.used).unwrap_or(0),
            limit: (resource.amount)(&self.limits),
        })
    }

    fn fullest(&self) -> Option<ResourceFill> {
        self.fills().filter(|fill| fill.limit.is_some()).max_by_key(ResourceFill::permille)
    }

    fn tiles(&self) -> Markup {
        html! { dl.tiles {
            @for fill in self.fills() { (fill.tile()) }
            @if self.limits != QuotaLimits::default() { (tile("Priority", self.limits.highest_priority(), "the highest allowed")) }
        } }
    }
}

impl ResourceFill {
    fn permille(&self) -> u64 {
        self.limit.map_or(0, |limit| self.used.saturating_mul(1_000) / limit.max(1))
    }

    fn text(&self) -> String {
        let show = self.resource.show;
        self.limit.map_or_else(|| show(self.used), |limit| format!("{} of {}", show(self.used), show(limit)))
    }

    /// Shows which share of the limit an amount is.
    fn share_of(&self, amount: u64) -> Markup {
        match self.limit {
            Some(0) if amount > 0 => html! { span.bad { "over the limit" } },
            Some(limit) => share(amount, limit),
            None => no_value(),
        }
    }

    fn tile(&self) -> Markup {
        let note = html! { @if self.limit.is_some() { (self.share_of(self.used)) } @else { "no limit" } };
        tile(self.resource.name, self.text(), note)
    }
}

impl PageView<'_> {
    pub(super) async fn quotas(&self) -> Result<PageParts, Status> {
        let Some(tenant) = self.whole_tenant()? else {
            return Ok(PageParts::new("Quotas", self.all_quotas().await?));
        };
        let read = |core: &Core| (core.view().quota_consumers(&tenant), QuotaState::read(core, tenant));
        let (consumers, quota) = self.read(read).await?;
        let body = html! {
            (quota.tiles())
            @for fill in quota.fills().filter(|fill| fill.used > 0) {
                (section(fill.resource.name, self.consumers(&quota.tenant, &consumers, &fill)))
            }
        };
        Ok(PageParts::new(format!("Quota of tenant {}", quota.tenant), body))
    }

    /// Returns nothing without a quota, and for a token that may read only some apps.
    pub(super) async fn quota_summary(&self) -> Result<Markup, Status> {
        let Ok(Some(tenant)) = self.whole_tenant() else { return Ok(html! {}) };
        let quota = self.read(|core| QuotaState::read(core, tenant)).await?;
        let details = html! { div.tools { a href=(quota_url(&quota.tenant)) { "What fills it" } } };
        Ok(html! { @if quota.limits != QuotaLimits::default() { (section_with("Quota", details, quota.tiles())) } })
    }

    /// Lists every tenant with the limit that it is closest to, the fullest first.
    async fn all_quotas(&self) -> Result<Markup, Status> {
        let names = |core: &Core| Ok(core.view().tenants().into_keys().map(str::to_owned).collect());
        let quotas = read_rows(self.source, names, |core, tenant| Some(QuotaState::read(core, tenant))).await?;
        let mut rows: Vec<_> = quotas.into_iter().map(|quota| (quota.fullest(), quota.tenant)).collect();
        rows.sort_by_key(|(fill, _)| Reverse(fill.as_ref().map(ResourceFill::permille)));
        let columns: [Column<(Option<ResourceFill>, String)>; 3] = [
            ("Tenant", |(_, tenant)| text(tenant)),
            ("Closest limit", |(fill, _)| text(fill.as_ref().map_or("", |fill| fill.resource.name))),
            ("Used", |(fill, _)| Number(fill.as_ref().map_or(0, ResourceFill::permille))),
        ];
        Ok(self.table("quotas", rows, &columns, |(fill, tenant)| {
            [
                html! { a href=(quota_url(tenant)) { (tenant) } },
                html! { @if let Some(fill) = fill { (fill.resource.name) small { (fill.text()) } } @else { span.quiet { "none" } } },
                fill.as_ref().map_or_else(no_value, |fill| fill.share_of(fill.used)),
            ]
        }))
    }

    /// Lists what takes a resource, the largest first.
    fn consumers(&self, tenant: &str, all: &[QuotaConsumer], fill: &ResourceFill) -> Markup {
        let amounts = all.iter().filter_map(|one| Some((one, (fill.resource.amount)(&one.used)?)));
        let mut rows: Vec<_> = amounts.filter(|(_, amount)| *amount > 0).collect();
        rows.sort_by_key(|(_, amount)| Reverse(*amount));
        let columns: [Column<(&QuotaConsumer, u64)>; 3] = [
            ("Used by", |(one, _)| text(&one.name)),
            ("Amount", |(_, amount)| Number(*amount)),
            ("Share of the quota", |(_, amount)| Number(*amount)),
        ];
        self.table(&fill.resource.name.to_lowercase(), rows, &columns, |(one, amount)| {
            [
                html! { a href=[page_of(one.kind, &object_key(tenant, &one.name))] { (one.name) } },
                whole((fill.resource.show)(*amount)),
                fill.share_of(*amount),
            ]
        })
    }
}

fn quota_url(tenant: &str) -> String {
    url("/quotas", &[("tenant", tenant)])
}
