//! Finds what pure crates may not use, and their `clippy.toml` cannot name: asynchronous code, `std::os` and floats.
//!
//! Clippy misses floats whose type is inferred, and would report those in the code that serde derives.

use proc_macro2::{TokenStream, TokenTree};

use crate::source::Source;

pub fn violations(name: &str, source: &Source) -> Vec<String> {
    let mut found = Vec::new();
    search(source.text.parse().expect("the file was parsed before"), &mut found);
    found.retain(|(line, _)| !source.in_tests(*line));
    found.into_iter().map(|(line, token)| format!("{name}:{line} has `{token}`")).collect()
}

/// Compares tokens, so that it also searches the arguments of macros.
fn search(tokens: TokenStream, found: &mut Vec<(usize, String)>) {
    let trees: Vec<TokenTree> = tokens.into_iter().collect();
    for (index, tree) in trees.iter().enumerate() {
        let is_forbidden = match tree {
            TokenTree::Ident(word) => is_forbidden_word(&word.to_string()),
            TokenTree::Literal(literal) => is_float(literal) && !is_field(&trees[..index]),
            TokenTree::Group(group) => {
                search(group.stream(), found);
                false
            }
            TokenTree::Punct(_) => false,
        };
        found.extend(is_forbidden.then(|| (tree.span().start().line, tree.to_string())));
    }
}

fn is_forbidden_word(word: &str) -> bool {
    ["async", "await", "os"].contains(&word) || word.ends_with("f32") || word.ends_with("f64")
}

/// In `pair.1.0`, `1.0` is two field numbers and not a float.
fn is_field(before: &[TokenTree]) -> bool {
    let dot = |tree: Option<&TokenTree>| matches!(tree, Some(TokenTree::Punct(mark)) if mark.as_char() == '.');
    dot(before.last()) && !dot(before.iter().rev().nth(1))
}

fn is_float(literal: &proc_macro2::Literal) -> bool {
    matches!(syn::parse_str::<syn::Lit>(&literal.to_string()), Ok(syn::Lit::Float(_)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    fn count(body: &str) -> usize {
        violations("x.rs", &Source::new(Path::new("x.rs"), format!("fn f() {{ {body} }}"))).len()
    }

    #[test]
    fn forbidden_tokens_are_found() {
        for body in
            ["g(async { 1 })", "g(vec![1e3])", "g(x..1.0)", "d.as_secs_f64()", "x as f32", "use std::{os::unix};"]
        {
            assert_eq!(count(body), 1, "{body}");
        }
        for body in ["t.1.0", "1..2", "g(\"async 0.5\")"] {
            assert_eq!(count(body), 0, "{body}");
        }
    }
}
