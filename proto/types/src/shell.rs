//! Words for commands that people copy into a shell.

/// Puts a text in quotes unless the shell takes it as one literal word.
pub fn shell_word(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-./:@%+=,".contains(c);
    match !text.is_empty() && text.chars().all(is_plain) {
        true => text.to_owned(),
        false => format!("'{}'", text.replace('\'', r"'\''")),
    }
}

#[cfg(test)]
mod tests {
    use super::shell_word;

    #[test]
    fn a_shell_reads_the_same_text() {
        for (text, word) in [("./a-b.txt", "./a-b.txt"), ("", "''"), ("a b;$(c)", "'a b;$(c)'"), ("it's", r"'it'\''s'")]
        {
            assert_eq!(shell_word(text), word);
        }
    }
}
