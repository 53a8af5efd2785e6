//! Changes from the dashboard. Each has a page that asks for confirmation.

use bellows_core::input::Request;
use bellows_core::model::command::NodeState;
use bellows_core::model::{App, split_key};
use bellows_types::Millis;
use bellows_types::wire::check_text;
use maud::{Markup, html};
use tonic::Status;

use super::view::{PageView, link, url};
use crate::api::arguments::check_name;
use crate::status::accepted;

const DRAIN_DEADLINE: Millis = Millis(300_000);

/// Name, kind of its object, and what it does.
const ACTIONS: [(&str, &str, &str); 5] = [
    ("scale", "app", "Sets the number of replicas."),
    ("restart", "app", "Replaces all replicas, as a release does."),
    ("roll back", "app", "Releases an earlier revision again, with its files and secrets."),
    ("drain", "node", "Moves its replicas to other nodes, except those with volumes. Busy replicas get 5 minutes."),
    ("uncordon", "node", "Lets the node take replicas again."),
];

impl PageView<'_> {
    pub(super) async fn named_app(&self) -> Result<App, Status> {
        let (tenant, name) = split_key(self.get("name"));
        self.services.find_app(tenant.to_owned(), check_name("name", name.to_owned())?).await
    }

    pub(super) fn action(&self, action: &str, number: u32) -> Markup {
        let target = url("/action", &[("action", action), ("name", self.get("name")), ("number", &number.to_string())]);
        html! { @if self.is_logged_in() { a.button href=(target) { (action) } } }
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
        // With this key, sending the form twice changes nothing more.
        let key = format!("page-{:032x}", rand::random::<u128>());
        Ok(html! {
            p { (effect) @if action == "roll back" && self.get("number") != "0" { " Revision: " (self.get("number")) } }
            form #confirm.choices method="post" action="/action" {
                @for (name, value) in [("action", action), ("name", self.get("name")), ("key", &key)] { input type="hidden" name=(name) value=(value); }
                label hidden[action != "scale"] { "Replicas " input type="number" name="number" min="0" required value=(self.get("number")); }
                button { "Confirm" }
                a href=(url(&format!("/{kind}"), &[("name", self.get("name"))])) { "Cancel" }
            }
        })
    }

    pub(super) async fn perform(&self) -> Result<Markup, Status> {
        let (action, kind, _) = self.requested_action()?;
        let (by, key, services) =
            (format!("{} in the dashboard", self.request.operator), self.get("key"), self.services);
        check_text("key", key, 64)?;
        let number =
            self.get("number").parse().map_err(|_| Status::invalid_argument("expected a whole number from 0"))?;
        let (node, (tenant, name)) = (check_name("name", self.get("name").to_owned())?, split_key(self.get("name")));
        let done = html! { p { "Accepted: " (action) " " (link(kind, &node)) } };
        let request = match action {
            "scale" => {
                Request::Scale { tenant: tenant.to_owned(), name: name.to_owned(), replicas: number, expected: None }
            }
            "drain" => Request::SetNodeState {
                node,
                state: NodeState::Draining { deadline: services.clock.now() + DRAIN_DEADLINE },
            },
            "uncordon" => Request::SetNodeState { node, state: NodeState::Active },
            _ => {
                return services
                    .revise(&by, key, self.named_app().await?, (action == "roll back").then_some(number))
                    .await
                    .map(|_| done);
            }
        };
        accepted(services.driver.request(&by, key, request).await?).map(|_| done)
    }
}
