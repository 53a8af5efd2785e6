//! A requested view, and the small parts that all views use.

use bellows_core::Core;
use bellows_core::model::command::Refusal;
use bellows_core::model::grant::{AccessAction, Grant};
use bellows_proto::member::PageRequest;
use bellows_types::{Resources, Timestamp};
use maud::{Markup, html};
use tokio::sync::oneshot;
use tonic::Status;

use crate::source::ViewSource;

pub(super) struct PageView<'a> {
    pub(super) source: &'a dyn ViewSource,
    pub(super) request: PageRequest,
}

impl PageView<'_> {
    pub(super) fn get(&self, parameter: &str) -> &str {
        self.request.parameters.get(parameter).map_or("", String::as_str)
    }

    pub(super) fn is_logged_in(&self) -> bool {
        !self.request.operator.is_empty() || self.request.account.is_some()
    }

    pub(super) fn grant(&self) -> Grant {
        self.source.visitor().grant.clone()
    }

    pub(super) fn has_action(&self, action: AccessAction) -> bool {
        self.is_logged_in() && self.source.visitor().grant.has_action(action)
    }

    pub(super) fn shows_cluster(&self) -> bool {
        self.source.visitor().tenant().is_none()
    }

    pub(super) async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Core) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let (reply, result) = oneshot::channel();
        // The visitor may have disconnected.
        self.source.read_core(Box::new(move |core| drop(reply.send(read(core))))).await?;
        result.await.map_err(|_| Status::internal("the controller did not read its state"))
    }

    /// Returns the link to this view with one parameter changed.
    pub(super) fn with(&self, parameter: &str, value: &str) -> String {
        let others = self
            .request
            .parameters
            .iter()
            .map(|(name, value)| (&**name, &**value))
            .filter(|(name, _)| *name != parameter);
        url(&self.request.path, &others.chain([(parameter, value)]).collect::<Vec<_>>())
    }
}

pub(super) fn denied(refusal: Refusal) -> Status {
    Status::permission_denied(refusal.to_string())
}

pub(super) fn url(path: &str, parameters: &[(&str, &str)]) -> String {
    format!("{path}?{}", form_urlencoded::Serializer::new(String::new()).extend_pairs(parameters).finish())
}

/// Links to an app (`TENANT/APP`), a node, a replica, an image or a controller.
pub(super) fn link(kind: &str, name: &str) -> Markup {
    let target = match kind {
        "image" | "controller" => url(&format!("/{kind}s"), &[("q", name)]),
        _ => url(&format!("/{kind}"), &[("name", name)]),
    };
    html! { a href=(target) { (name.strip_prefix("default/").filter(|_| kind == "app").unwrap_or(name)) } }
}

pub(super) fn section(title: &str, body: Markup) -> Markup {
    html! { section id=(title.to_lowercase().replace(' ', "-")) { h2 { (title) } (body) } }
}

pub(super) fn facts(facts: &[(&str, String)]) -> Markup {
    html! { dl.facts { @for (name, value) in facts { div { dt { (name) } dd { (value) } } } } }
}

/// Shows what stands between backticks as code.
pub(crate) fn sentence(text: &str) -> Markup {
    html! { @for (index, part) in text.split('`').enumerate() { @if index % 2 == 1 { code { (part) } } @else { (part) } } }
}

pub(super) fn needs_login() -> Markup {
    html! { p.quiet { "This needs a log-in: run " code { "bellows dashboard" } "." } }
}

/// The script shows it in the browser's time zone.
pub(super) fn time(unix_ms: u64) -> Markup {
    html! { time data-ms=(unix_ms) { (Timestamp(unix_ms).utc()) } }
}

pub(super) fn bytes(bytes: u64) -> String {
    if bytes >= 1 << 30 {
        format!("{:.1} GiB", bytes as f64 / f64::from(1 << 30))
    } else {
        format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
    }
}

pub(super) fn cores(milli: u64) -> String {
    format!("{:.2} CPU", milli as f64 / 1e3)
}

pub(super) fn share(label: &str, part: u64, whole: u64) -> Markup {
    let percent = (100.0 * part as f64 / whole.max(1) as f64).round();
    html! { meter aria-label=(label) max="100" value=(percent) {} " " (percent) " %" }
}

pub(super) fn capacity(booked: Resources, used: Resources, all: Resources) -> Markup {
    html! {
        dl.facts {
            @for (name, part) in [("booked", booked), ("used", used)] {
                div { dt { "CPU " (name) } dd { (share(name, part.cpu.0, all.cpu.0)) " of " (cores(all.cpu.0)) } }
                div { dt { "Memory " (name) } dd { (share(name, part.memory.0, all.memory.0)) " of " (bytes(all.memory.0)) } }
            }
        }
    }
}
