//! The list of routes: which hosts, ports and paths lead to which app.

use std::collections::BTreeMap;

use bellows_core::Core;
use bellows_core::model::grant::Grant;
use bellows_core::model::{App, object_key};
use bellows_core::view::certificates::{CertificateCondition, CertificateRow};
use bellows_types::AppId;
use bellows_types::app::{Protocol, Route};
use maud::{Markup, html};
use tonic::Status;

use super::parts::{Tone, badge, count_of, link, no_value, time, whole};
use super::table::SortKey::{Number, Text};
use super::table::{Column, text};
use super::text::sentence;
use super::view::PageView;

struct ListedRoute {
    route: Route,
    protocol: Option<Protocol>,
    app: String,
    ready: u32,
    wanted: u32,
    certificate: Option<CertificateRow>,
}

impl ListedRoute {
    /// Returns `HOST:PORT/PATH`, which no other route has.
    fn address(&self) -> String {
        let Route { host, listen, path, loopback, .. } = &self.route;
        let host = match &**host {
            "" if *loopback => "127.0.0.1",
            "" => "*",
            host => host,
        };
        let port = listen.map(|port| format!(":{port}")).unwrap_or_default();
        let path = if path.is_empty() && self.protocol != Some(Protocol::Tcp) { "/" } else { path };
        format!("{host}{port}{path}")
    }

    fn protocol(&self) -> &'static str {
        match (self.protocol, self.route.tls || self.route.certificate.is_some()) {
            (Some(Protocol::Tcp), false) => "TCP",
            (Some(Protocol::Tcp), true) => "TCP with TLS",
            (Some(Protocol::Http2), false) => "HTTP/2",
            (Some(Protocol::Http2), true) => "HTTP/2 with TLS",
            (_, false) => "HTTP",
            (_, true) => "HTTPS",
        }
    }
}

impl PageView<'_> {
    /// Lists the routes of one app, or of all.
    pub(super) async fn routes(&self, app: Option<AppId>) -> Result<Markup, Status> {
        let grant = self.grant();
        let routes = self.read(move |core| list_routes(core, &grant, app)).await?;
        let columns: [Column<ListedRoute>; 6] = [
            ("Route", |one| Text(one.address().into())),
            ("Protocol", |one| text(one.protocol())),
            ("App", |one| text(&one.app)),
            ("App's port", |one| Number(one.route.port.into())),
            ("Ready", |one| Number(one.ready.into())),
            ("Certificate", |one| {
                Number(one.certificate.as_ref().and_then(|row| row.not_after).map_or(0, |end| end.0))
            }),
        ];
        Ok(self.table("routes", routes, &columns, |one| {
            [
                html! { strong { (one.address()) } },
                whole(one.protocol()),
                link("app", &one.app),
                html! { (one.route.port) },
                count_of(one.ready.into(), one.wanted.into()),
                one.certificate.as_ref().map_or_else(no_value, certificate),
            ]
        }))
    }
}

fn certificate(row: &CertificateRow) -> Markup {
    html! {
        @match row.condition {
            CertificateCondition::Valid => { (badge(Tone::Good, "valid")) @if let Some(end) = row.not_after { small { "until " (time(end.0)) } } }
            CertificateCondition::Pending => { (badge(Tone::Busy, "pending")) small.detail { (sentence(&row.text)) } }
            CertificateCondition::Failing => { (badge(Tone::Bad, "failing")) small.detail { (sentence(&row.text)) } }
        }
    }
}

/// Returns the app with this id, or all apps, as far as the grant covers them.
pub(super) fn selected_apps<'a>(core: &'a Core, grant: &Grant, app: Option<AppId>) -> Vec<&'a App> {
    match app {
        Some(id) => core.model().apps.get(&id).filter(|_| core.view().may_read(grant, id)).into_iter().collect(),
        None => core.view().readable_apps(grant),
    }
}

fn list_routes(core: &Core, grant: &Grant, app: Option<AppId>) -> Vec<ListedRoute> {
    let mut listed = Vec::new();
    for app in selected_apps(core, grant, app).into_iter().filter(|app| !app.published_routes().is_empty()) {
        let (spec, demand) = (&app.current.spec, core.view().demand(app.id).unwrap_or_default());
        let certificates: BTreeMap<_, _> =
            core.view().certificates_of(app).into_iter().map(|row| (row.scope.clone(), row)).collect();
        listed.extend(app.published_routes().iter().map(|route| ListedRoute {
            route: route.clone(),
            protocol: route.protocol(spec.ports()).or(route.protocol(app.serving().spec.ports())),
            app: object_key(&spec.tenant, &spec.name),
            ready: demand.ready,
            wanted: demand.wanted,
            certificate: route.provided_certificate().and_then(|(scope, _)| certificates.get(&scope).cloned()),
        }));
    }
    listed
}
