//! Reads the instructions of a Dockerfile, to learn what a build needs and makes. The builder validates it.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use crate::saved_text;

/// The files that are tried, in this order, if a build names none.
pub const DEFAULT_NAMES: [&str; 3] = ["Dockerfile", "dockerfile", "Containerfile"];

const MAX_FILE_BYTES: u64 = 4 << 20;

/// One line, with its continuations.
pub struct DockerfileInstruction {
    /// In upper case.
    pub name: String,
    /// Names with their dashes, and values. A flag without `=` has an empty value.
    pub flags: Vec<(String, String)>,
    /// The words after the flags. The form `["a", "b"]` gives the same as `a b`.
    pub arguments: Vec<String>,
    pub has_here_document: bool,
}

impl DockerfileInstruction {
    pub fn flag(&self, name: &str) -> Option<&str> {
        self.flags.iter().find(|(flag, _)| flag == name).map(|(_, value)| value.as_str())
    }
}

/// Returns the text of a build's Dockerfile. `None` if it cannot be read, which the builder reports.
pub fn read(context: &Path, name: Option<&str>) -> Option<String> {
    let names = name.map_or(DEFAULT_NAMES.to_vec(), |name| vec![name]);
    names.iter().find_map(|name| {
        let mut bytes = Vec::new();
        File::open(context.join(name)).ok()?.take(MAX_FILE_BYTES).read_to_end(&mut bytes).ok()?;
        Some(saved_text::decode_lossy(&bytes))
    })
}

/// Treats comments and the lines of here-documents as instructions too. Callers select by name.
pub fn parse(text: &str) -> Vec<DockerfileInstruction> {
    let text = text.replace("\r\n", "\n").replace('\r', "\n").replace("\\\n", " ");
    let lines: BTreeSet<&str> = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    text.lines().filter_map(|line| parse_line(line, &lines)).collect()
}

fn parse_line(line: &str, all_lines: &BTreeSet<&str>) -> Option<DockerfileInstruction> {
    let mut words = line.split_whitespace().peekable();
    let name = words.next()?.to_uppercase();
    let flags = std::iter::from_fn(|| words.next_if(|word| word.starts_with("--")));
    let flags = flags.map(|flag| flag.split_once('=').unwrap_or((flag, "")));
    let flags = flags.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();

    // `<<` is also a shift in shell arithmetic. Only a here-document has a line that ends it.
    let mut ends = words.clone().filter_map(|word| word.strip_prefix("<<"));
    let has_here_document = ends.any(|end| all_lines.contains(end.trim_matches(['-', '"', '\''])));

    let arguments = words.flat_map(|word| word.split(['[', ']', ',', '"'])).filter(|word| !word.is_empty());
    Some(DockerfileInstruction { name, flags, arguments: arguments.map(str::to_owned).collect(), has_here_document })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_from_a_windows_editor_is_read() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let saved = b"\xEF\xBB\xBFcopy --from=a \\\r\n [\"b\", \"c\"]\r\n# caf\xE9\r\n";
        std::fs::write(folder.path().join("Containerfile"), saved).expect("written");
        let copy = &parse(&read(folder.path(), None).expect("it has a default name"))[0];
        assert_eq!((copy.name.as_str(), copy.flag("--from")), ("COPY", Some("a")));
        assert_eq!(copy.arguments, ["b", "c"]);
    }
}
