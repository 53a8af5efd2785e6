//! Changes from the dashboard. Each has a page that asks for confirmation.

use bellows_appfile::units::duration_ms;
use bellows_core::model::grant::{AccessAction, AccessTarget};
use bellows_core::model::{App, split_key};
use bellows_types::Millis;
use bellows_types::app::bounds;
use bellows_types::wire::check_text;
use maud::{Markup, html};
use tonic::Status;

use super::parts::{link, url};
use super::view::{PageView, denied};
use crate::source::PageAction;

const DRAIN_DEADLINE: Millis = Millis(300_000);

/// Name, kind of its object, and what it does.
const ACTIONS: [(&str, &str, &str); 7] = [
    ("scale", "app", "Sets the number of replicas."),
    ("override", "app", "Sets the number of replicas for a time. Then the policy decides again."),
    ("resume", "app", "Cancels the override, so that the policy decides again."),
    ("restart", "app", "Replaces all replicas, as a rollout does."),
    ("roll back", "app", "Rolls out an earlier revision again, with its files and secrets."),
    ("drain", "node", "Moves its replicas to other nodes, except those with volumes. Busy replicas get 5 minutes."),
    ("uncordon", "node", "Lets the node take replicas again."),
];

fn needed_for(action: &str) -> AccessAction {
    match action {
        "scale" | "override" | "resume" => AccessAction::Scale,
        "restart" | "roll back" => AccessAction::Apply,
        _ => AccessAction::Cluster,
    }
}

impl PageView<'_> {
    pub(super) async fn named_app(&self) -> Result<App, Status> {
        let (tenant, name) = split_key(self.get("name"));
        self.source.app(tenant, name).await
    }

    /// Returns the link to the action's confirmation, if the visitor may perform it.
    pub(super) fn action_url(&self, action: &str, name: &str, number: u32) -> Option<String> {
        let parameters = [("action", action), ("name", name), ("number", &number.to_string())];
        self.has_action(needed_for(action)).then(|| url("/action", &parameters))
    }

    pub(super) fn action(&self, action: &str, number: u32) -> Markup {
        html! { @if let Some(target) = self.action_url(action, self.get("name"), number) { a.button.action href=(target) { (action) } } }
    }

    fn requested_action(&self) -> Result<(&str, &str, &str), Status> {
        if !self.is_logged_in() {
            return Err(Status::permission_denied("changes need a log-in: run `bellows dashboard`"));
        }
        ACTIONS
            .into_iter()
            .find(|(name, ..)| *name == self.get("action"))
            .ok_or_else(|| Status::not_found("there is no such action"))
    }

    /// The frame of the page adds the session's token to this form.
    pub(super) fn confirmation(&self) -> Result<Markup, Status> {
        let (action, kind, effect) = self.requested_action()?;
        let (tenant, app) = split_key(self.get("name"));
        let target = if kind == "app" { AccessTarget::App(tenant, app) } else { AccessTarget::Cluster };
        self.source.visitor().check(needed_for(action), target).map_err(denied)?;
        // With this key, sending the form twice changes nothing more.
        let key = format!("page-{:032x}", rand::random::<u128>());
        Ok(html! { div.card {
            p { (effect) @if action == "roll back" && self.get("number") != "0" { " Revision: " (self.get("number")) } }
            form #confirm.choices method="post" action="/action" {
                @for (name, value) in [("action", action), ("name", self.get("name")), ("key", &key)] { input type="hidden" name=(name) value=(value); }
                label hidden[!matches!(action, "scale" | "override")] { "Replicas " input type="number" name="number" min="0" required value=(self.get("number")); }
                @if action == "override" { label { "For " input type="text" name="for" size="6" required value="1h"; } }
                button.primary { "Confirm" }
                a href=(url(&format!("/{kind}"), &[("name", self.get("name"))])) { "Cancel" }
            }
        } })
    }

    pub(super) async fn perform(&self) -> Result<Markup, Status> {
        let (action, kind, _) = self.requested_action()?;
        let key = self.get("key");
        check_text("key", key, 64)?;
        let number =
            self.get("number").parse().map_err(|_| Status::invalid_argument("expected a whole number from 0"))?;
        let change = match action {
            "scale" => PageAction::Scale { replicas: number },
            "override" => {
                let length = duration_ms(self.get("for")).map_err(Status::invalid_argument)?;
                if !bounds::OVERRIDE_MS.contains(length) {
                    return Err(Status::invalid_argument("an override lasts from 1 s to 31 days"));
                }
                PageAction::Override { replicas_for: Some((number, Millis(length))) }
            }
            "resume" => PageAction::Override { replicas_for: None },
            "drain" => PageAction::Drain { within: DRAIN_DEADLINE },
            "uncordon" => PageAction::Uncordon,
            "roll back" => PageAction::RollBack { revision: number },
            _ => PageAction::Restart,
        };
        self.source.perform(key, self.get("name"), change).await?;
        Ok(html! { p.card { "Accepted: " (action) " " (link(kind, self.get("name"))) } })
    }
}
