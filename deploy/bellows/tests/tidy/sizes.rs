//! Limits files to 500 production lines, as `source` counts them. Clippy limits functions.

use crate::source::Source;

const FILE_LINES: usize = 500;

pub fn violations(name: &str, source: &Source) -> Vec<String> {
    let lines = source.production_lines();
    Vec::from_iter(
        (lines > FILE_LINES).then(|| format!("{name} has {lines} production lines, {FILE_LINES} are allowed")),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    #[test]
    fn long_files_are_found() {
        let check = |lines| violations("x.rs", &Source::new(Path::new("x.rs"), "const A: u8 = 0;\n".repeat(lines)));
        assert_eq!(check(FILE_LINES), Vec::<String>::new());
        assert_eq!(check(501), ["x.rs has 501 production lines, 500 are allowed"]);
    }
}
