//! Shows the sentences of the controller: causes, reasons and next steps.

use bellows_core::model::object_key;
use bellows_types::units::Permille;
use maud::{Markup, html};

use super::PageKind;
use super::parts::{page_of, url};
use super::view::PageView;

/// Shows what stands between backticks as code.
pub(crate) fn sentence(text: &str) -> Markup {
    with_links(text, |_| None)
}

fn with_links(text: &str, target: impl Fn(&str) -> Option<String>) -> Markup {
    html! {
        @for (index, part) in in_percent(text).split('`').enumerate() {
            @if index % 2 == 0 { (part) } @else if let Some(target) = target(part) { a href=(target) { code { (part) } } } @else { code { (part) } }
        }
    }
}

/// Replaces `125‰` with `12.5 %`. Stored reasons and events may have shares in thousandths.
pub(super) fn in_percent(text: &str) -> String {
    let convert = |part: &str| {
        let rest = part.strip_suffix('‰')?;
        let start = rest.trim_end_matches(|one: char| one.is_ascii_digit());
        Some(format!("{start}{}", Permille(rest[start.len()..].parse().ok()?)))
    };
    text.split_inclusive('‰').map(|part| convert(part).unwrap_or_else(|| part.to_owned())).collect()
}

/// What a command does, in terms of the dashboard.
#[derive(Debug, PartialEq, Eq)]
enum CommandTarget {
    Page(String),
    Action { action: &'static str, kind: &'static str, name: String },
}

impl PageView<'_> {
    /// As [`sentence`], and each command links to the page that does the same. The text is about the object with this kind and name.
    pub(super) fn advice(&self, text: &str, subject: (&str, &str)) -> Markup {
        with_links(text, |command| self.page_of_command(command, subject))
    }

    /// Returns whether [`Self::advice`] finds a command to link.
    pub(super) fn has_link(&self, text: &str, subject: (&str, &str)) -> bool {
        text.split('`').skip(1).step_by(2).any(|command| self.page_of_command(command, subject).is_some())
    }

    fn page_of_command(&self, command: &str, subject: (&str, &str)) -> Option<String> {
        match target_of(command, subject)? {
            CommandTarget::Page(page) => {
                let kind: PageKind = page.split(['?', '#']).next()?.parse().ok()?;
                (self.shows_cluster() || !kind.shows_cluster()).then_some(page)
            }
            CommandTarget::Action { action, kind, name } => {
                self.action_url(action, &name, 0).or_else(|| page_of(kind, &name))
            }
        }
    }
}

fn target_of(command: &str, (kind, subject): (&str, &str)) -> Option<CommandTarget> {
    let words: Vec<&str> = command.strip_prefix("bellows ")?.split(' ').collect();
    let own_tenant = subject.split_once('/').filter(|_| kind == "app").map_or("default", |(tenant, _)| tenant);
    let tenant = words.windows(2).find(|pair| pair[0] == "--tenant").map_or(own_tenant, |pair| pair[1]);
    // Placeholders, such as NODE, are in upper case.
    let named = words.iter().take_while(|word| !word.starts_with('-') && !word.contains(char::is_uppercase));
    let action = |action, kind, name| Some(CommandTarget::Action { action, kind, name });
    let page = match named.copied().collect::<Vec<_>>()[..] {
        ["rollback", app] => return action("roll back", "app", object_key(tenant, app)),
        ["restart", app] => return action("restart", "app", object_key(tenant, app)),
        ["scale"] if kind == "app" && words.contains(&"--resume") => {
            return action("resume", "app", subject.to_owned());
        }
        ["drain", node] => return action("drain", "node", node.to_owned()),
        ["uncordon", node] => return action("uncordon", "node", node.to_owned()),
        ["logs", app] => url("/logs", &[("name", &object_key(tenant, app))]),
        ["job", "logs", run] => url("/replica", &[("run", run)]) + "#log",
        ["history", app] => page_of("app", &object_key(tenant, app))? + "&tab=history#revisions",
        ["explain", name] if subject == object_key(tenant, name) || subject == name => {
            page_of(kind, subject)? + if kind == "app" { "&tab=explanation" } else { "#explanation" }
        }
        ["explain", name] => url("/search", &[("q", name)]),
        ["member", "ls" | "list"] => "/controllers".to_owned(),
        [list @ ("apps" | "nodes" | "replicas" | "events")] => format!("/{list}"),
        [list @ ("volume" | "pool" | "job" | "image" | "operation" | "quota"), "ls"] => format!("/{list}s"),
        _ => return None,
    };
    Some(CommandTarget::Page(page))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_are_in_percent_and_text_stays_text() {
        let shown = sentence("load 125‰, then 0‰ of <b>‰ `<i>`").into_string();
        assert_eq!(shown, "load 12.5 %, then 0 % of &lt;b&gt;‰ <code>&lt;i&gt;</code>");
    }

    #[test]
    fn commands_lead_to_the_pages_that_do_the_same() {
        let (app, node) = (("app", "shop/web"), ("node", "n1"));
        let cases = [
            ("bellows logs web --tenant shop --previous", app, Some("/logs?name=shop%2Fweb")),
            ("bellows explain web --tenant shop", app, Some("/app?name=shop%2Fweb&tab=explanation")),
            ("bellows explain n1", node, Some("/node?name=n1#explanation")),
            ("bellows explain n2", app, Some("/search?q=n2")),
            ("bellows job logs 7 --tenant shop", app, Some("/replica?run=7#log")),
            ("bellows volume ls", node, Some("/volumes")),
            ("bellows explain NODE", node, None),
            ("bellows node rm n1", node, None),
            ("policy.max", app, None),
        ];
        for (command, subject, page) in cases {
            assert_eq!(target_of(command, subject), page.map(|page| CommandTarget::Page(page.to_owned())), "{command}");
        }
        let roll_back = CommandTarget::Action { action: "roll back", kind: "app", name: "shop/web".to_owned() };
        assert_eq!(target_of("bellows rollback web --tenant shop", app), Some(roll_back));
    }
}
