//! Finds tests that can report "ok" without running, and tests that the harness of `bellows-testkit` would drop.

use syn::spanned::Spanned;
use syn::visit::{self, Visit};

use crate::source::Source;

pub fn uses_testkit(root_file: &Source) -> bool {
    let is_testkit = |item: &syn::Item| matches!(item, syn::Item::ExternCrate(it) if it.ident == "bellows_testkit");
    root_file.file.items.iter().any(is_testkit)
}

pub fn violations(name: &str, source: &Source, uses_testkit: bool) -> Vec<String> {
    let mut tests = Tests { name, uses_testkit, found: Vec::new() };
    tests.visit_file(&source.file);
    tests.found
}

struct Tests<'a> {
    name: &'a str,
    uses_testkit: bool,
    found: Vec<String>,
}

impl<'ast> Visit<'ast> for Tests<'_> {
    fn visit_item_fn(&mut self, item: &'ast syn::ItemFn) {
        visit::visit_item_fn(self, item);
        let mut paths = item.attrs.iter().map(syn::Attribute::path);
        let Some(attribute) = paths.find(|path| path.segments.last().is_some_and(|last| last.ident == "test")) else {
            return;
        };
        let test = format!("{}:{} {}", self.name, item.sig.span().start().line, item.sig.ident);
        if self.uses_testkit && !attribute.is_ident("test") {
            self.found.push(format!("{test} never runs: this harness has only #[test]"));
        }
        if item.block.stmts.iter().any(returns_early) {
            self.found.push(format!("{test} can pass without running: end it with a function of `needs`"));
        }
    }
}

/// Matches `let ... else { return }` and `if ... { return }` directly in a test, with `Ok(())` or a printed message too.
fn returns_early(statement: &syn::Stmt) -> bool {
    let block = match statement {
        syn::Stmt::Local(syn::Local { init: Some(syn::LocalInit { diverge: Some((_, otherwise)), .. }), .. }) => {
            let syn::Expr::Block(otherwise) = &**otherwise else { return false };
            &otherwise.block
        }
        syn::Stmt::Expr(syn::Expr::If(branch), _) => &branch.then_branch,
        _ => return false,
    };
    let Some(syn::Stmt::Expr(syn::Expr::Return(last), _)) = block.stmts.last() else { return false };
    last.expr.as_deref().is_none_or(|value| matches!(value, syn::Expr::Macro(_)) || *value == syn::parse_quote!(Ok(())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    fn count(text: &str, uses_testkit: bool) -> usize {
        violations("x.rs", &Source::new(Path::new("x.rs"), text.to_owned()), uses_testkit).len()
    }

    #[test]
    fn early_returns_of_tests_are_found() {
        for body in [
            "let Some(node) = node() else { return };",
            "if !is_root() { println!(\"no root\"); return Ok(()); } run()",
            "if !is_root() { return eprintln!(\"no root\"); } run();",
        ] {
            assert_eq!(count(&format!("mod tests {{ #[test] fn a() {{ {body} }} }}"), false), 1, "{body}");
            assert_eq!(count(&format!("fn helper() {{ {body} }}"), false), 0, "{body}");
        }
        assert_eq!(count("#[test] fn a() { if is_child() { return run_child(); } run() }", false), 0);
    }

    #[test]
    fn attributes_that_the_testkit_drops_are_found() {
        let text = "#[tokio::test] async fn a() {} #[test(alone)] fn b() {}";
        assert_eq!((count(text, true), count(text, false)), (1, 0));
    }
}
