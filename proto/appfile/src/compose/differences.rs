//! Notes for those intended differences from Docker that no single key shows. `docs/reference/compose.md` lists all of them.

use super::findings::{ComposeFindings, Consequence};
use super::project::ProjectModel;
use super::tree::{Tree, TreeValue};

const OF_EVERY_SERVICE: &str = "unlike under Docker, a new replica starts before the old one stops unless it has a volume; \
    files outside of volumes are in no backup, and are lost with their node; \
    a closed port that is not declared accepts connections; programs get no privileges by sudo, no raw sockets, \
    no /.dockerenv and no /etc/mtab; a missing working folder belongs to the user";

pub fn note_all(project: &ProjectModel<'_>, findings: &mut ComposeFindings) {
    findings.note_with(Consequence::Information, project.model, "", OF_EVERY_SERVICE);
    for (_, service) in &project.active {
        for (_, value) in service.fields_at("environment").iter().filter(|(_, value)| is_rewritten_by_docker(value)) {
            findings.note(value, "stays as it is written, while Docker would shorten the number; put it in quotes");
        }
        let settings =
            ["environment", "command", "entrypoint", "healthcheck"].iter().filter_map(|key| service.get(key));
        for value in settings.flat_map(Tree::descendants).filter(|value| names_container(project, value)) {
            findings.note(
                value,
                "the names of Docker's containers, such as PROJECT-SERVICE-1, are unknown; use the service's name",
            );
        }
    }
}

/// Docker makes 1.1 of 1.10.
fn is_rewritten_by_docker(value: &Tree) -> bool {
    matches!(&value.value, TreeValue::Plain(text) if text.parse::<f64>().is_ok_and(|number| number.to_string() != *text))
}

fn names_container(project: &ProjectModel<'_>, value: &Tree) -> bool {
    let own = project.model.scalar_at("name").unwrap_or_default();
    let is_container = |word: &str| {
        let (name, number) = word.strip_prefix(own)?.strip_prefix(['-', '_'])?.rsplit_once(['-', '_'])?;
        let service = project.find("services", name).filter(|_| number.parse::<u32>().is_ok())?;
        Some(service.scalar_at("container_name") != Some(word))
    };
    let mut words = value.scalar().unwrap_or_default().split(|c: char| !c.is_ascii_alphanumeric() && !"-_".contains(c));
    words.any(|word| is_container(word) == Some(true))
}
