//! The log of an app: the lines of all its replicas, also of ended ones, merged by time.

use bellows_core::model::App;
use bellows_core::model::grant::{AccessAction, AccessTarget};
use bellows_proto::operator::{AppLogRequest, AppLogResponse};
use bellows_proto::types::{LogFilter, LogLine};
use bellows_types::ReplicaId;
use maud::{Markup, html};
use tonic::{Code, Status};

use super::PageParts;
use super::parts::{needs_login, time, url};
use super::text::sentence;
use super::view::{PageView, denied};

/// Together they keep a view below the size of a message between controllers.
const LINES: usize = 200;
const MAX_LINE_BYTES: usize = 2_000;
/// Limits the lines of one millisecond that a link can skip.
const MAX_SKIPPED: usize = 5_000;
const MINUTE_MS: u64 = 60_000;
const STARTS: [(&str, u64); 3] =
    [("1 day ago", 1_440 * MINUTE_MS), ("1 h ago", 60 * MINUTE_MS), ("5 min ago", 5 * MINUTE_MS)];

/// The first line of a page. Many lines can have the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LogStart {
    since_unix_ms: u64,
    skipped: usize,
}

impl LogStart {
    /// Parses `TIME` or `TIME-SKIPPED`.
    fn parse(text: &str) -> Option<Self> {
        let (since, skipped) = text.split_once('-').unwrap_or((text, "0"));
        Some(Self { since_unix_ms: since.parse().ok()?, skipped: skipped.parse().ok().filter(|n| *n <= MAX_SKIPPED)? })
    }

    /// Returns the start of the page that follows `lines`, which include the skipped ones.
    fn after(lines: &[LogLine]) -> Option<Self> {
        let since_unix_ms = lines.last()?.at_unix_ms;
        Some(match lines.iter().filter(|line| line.at_unix_ms == since_unix_ms).count() {
            skipped @ ..=MAX_SKIPPED => Self { since_unix_ms, skipped },
            _ => Self { since_unix_ms: since_unix_ms + 1, skipped: 0 },
        })
    }
}

impl PageView<'_> {
    pub(super) async fn app_log(&self) -> Result<PageParts, Status> {
        let (app, title) = (self.named_app().await?, format!("App {}", self.get("name")));
        if !self.is_logged_in() {
            return Ok(PageParts::new(title, html! { (self.app_tabs()) (needs_login()) }));
        }
        let spec = &app.current.spec;
        self.source.visitor().check(AccessAction::Logs, AccessTarget::App(&spec.tenant, &spec.name)).map_err(denied)?;
        let start = LogStart::parse(self.get("from"));
        let filter = LogFilter {
            since_unix_ms: start.map_or(0, |start| start.since_unix_ms),
            pattern: self.get("grep").to_owned(),
            replicas: self.get("replica").parse::<ReplicaId>().into_iter().map(Into::into).collect(),
            access: self.get("log") == "access",
            ..LogFilter::default()
        };
        let request = AppLogRequest {
            tenant: spec.tenant.clone(),
            app: spec.name.clone(),
            filter: Some(filter),
            tail_lines: start.is_none().then_some(LINES as u32),
            ..AppLogRequest::default()
        };
        // One more line shows whether there is a next page.
        let limit = start.map_or(LINES, |start| start.skipped + LINES + 1);
        let lines = match self.source.app_log(request, limit).await {
            Ok(log) => self.log_lines(log, start),
            // The form stays, so that the visitor can correct the pattern.
            Err(status) if status.code() == Code::InvalidArgument => {
                html! { p.card.problem { (sentence(status.message())) } }
            }
            Err(status) => return Err(status),
        };
        Ok(PageParts::new(title, html! { (self.app_tabs()) (self.log_choices(&app)) (lines) }))
    }

    fn log_choices(&self, app: &App) -> Markup {
        let minute = self.source.now().0 / MINUTE_MS * MINUTE_MS;
        let starts = STARTS.map(|(name, age)| (name, minute.saturating_sub(age).to_string()));
        let starts = [("Oldest", "0".to_owned())].into_iter().chain(starts).chain([("Newest", String::new())]);
        let choice = |parameter, value: &str, text: &str| {
            html! { a href=(self.with(parameter, value)) aria-current=(self.get(parameter) == value) { (text) } }
        };
        html! {
            div #log-choices.title {
                form.choices action="/logs" {
                    @for name in ["name", "replica", "log"] { input type="hidden" name=(name) value=(self.get(name)); }
                    input type="search" name="grep" value=(self.get("grep")) aria-label="Regular expression" placeholder="Regular expression";
                    button { "Filter" }
                }
                @if !self.get("replica").is_empty() {
                    span {
                        "Only " a href=(url("/replica", &[("name", self.get("replica"))])) { "replica " (self.get("replica")) } "; "
                        a href=(self.with("replica", "")) { "show all" }
                    }
                }
                div.tools {
                    @if app.current.spec.observability.logs.access {
                        span.segments { (choice("log", "", "Output")) (choice("log", "access", "Requests")) }
                    }
                    span.segments { @for (name, from) in starts { (choice("from", &from, name)) } }
                }
            }
        }
    }

    fn log_lines(&self, AppLogResponse { mut lines, notices, .. }: AppLogResponse, start: Option<LogStart>) -> Markup {
        let skipped = start.map_or(0, |start| start.skipped);
        let has_more = lines.len() > skipped + LINES;
        lines.truncate(skipped + LINES);
        let next = LogStart::after(&lines).filter(|_| has_more);
        let shown = lines.get(skipped..).unwrap_or_default();
        html! {
            @for notice in notices { p.card.problem { (sentence(&notice)) } }
            @if shown.is_empty() {
                p.card.empty { "No lines." }
            } @else {
                div #lines.log.card.forward[start.is_some()] tabindex="0" role="region" aria-label="log" {
                    div { @for line in shown { (self.log_line(line)) } }
                }
            }
            @if let Some(LogStart { since_unix_ms, skipped }) = next {
                p.after-log { a.button href=(self.with("from", &format!("{since_unix_ms}-{skipped}"))) { "Later lines" } }
            } @else if start.is_none() && shown.len() == LINES {
                p.after-log.quiet { "These are the newest " (LINES) " lines. The filter searches all that the nodes keep." }
            }
        }
    }

    fn log_line(&self, line: &LogLine) -> Markup {
        let replica = line.replica.and_then(|id| ReplicaId::try_from(id).ok()).map(|id| id.to_string());
        let text = &line.text[..line.text.len().min(MAX_LINE_BYTES)];
        html! {
            p id={ "line-" (line.node) "-" (line.position) } {
                (time(line.at_unix_ms)) " "
                @if let Some(id) = replica { a href=(self.with("replica", &id)) title={ "on " (line.node) } { (id) } " " }
                span.quiet[line.stream == "bellows"] { (without_colors(&String::from_utf8_lossy(text))) @if text.len() < line.text.len() { " …" } }
            }
        }
    }
}

/// Removes the sequences with which programs colour their output for a terminal.
pub(super) fn without_colors(text: &str) -> String {
    let mut parts = text.split("\x1b[");
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |shown, part| {
        let rest = part.trim_start_matches(|one: char| one.is_ascii_digit() || one == ';');
        shown + rest.strip_prefix('m').unwrap_or(part)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_page_skips_the_shown_lines_of_its_first_millisecond() {
        let lines = [5, 7, 7].map(|at_unix_ms| LogLine { at_unix_ms, ..LogLine::default() });
        assert_eq!(LogStart::after(&lines), Some(LogStart { since_unix_ms: 7, skipped: 2 }));
        assert_eq!(LogStart::parse("7-2"), LogStart::after(&lines));
        assert_eq!(["", "7-999999", "-"].map(LogStart::parse), [None; 3]);
    }

    #[test]
    fn colours_are_removed() {
        assert_eq!(without_colors("\x1b[1;31merror\x1b[0m: [3m]"), "error: [3m]");
    }
}
