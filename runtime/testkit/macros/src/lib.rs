//! The `#[test]` attribute of `bellows-testkit`. Rust requires a crate of its own for it.

use proc_macro::{TokenStream, TokenTree};

/// Registers a function with the harness. See `bellows_testkit` for the options.
#[proc_macro_attribute]
pub fn test(option: TokenStream, mut function: TokenStream) -> TokenStream {
    let added = registration(&option.to_string(), function.clone())
        .unwrap_or_else(|message| format!("::core::compile_error!({message:?});"));
    function.extend(added.parse::<TokenStream>().expect("the text is valid Rust"));
    function
}

fn registration(option: &str, function: TokenStream) -> Result<String, &'static str> {
    let kind = match option {
        "" => "Parallel",
        "alone" => "Alone",
        "slow" => "Slow",
        _ => return Err("expected #[test], #[test(alone)] or #[test(slow)]"),
    };
    let mut tokens = function.into_iter();
    let before_name: Vec<TokenTree> = tokens.by_ref().take_while(|token| token.to_string() != "fn").collect();
    if before_name.iter().any(is_builtin_option) {
        return Err("this harness has no #[ignore] and no #[should_panic]: use `needs::ignore` or `catch_unwind`");
    }
    let name = tokens.next().ok_or("#[test] belongs on a function")?;
    Ok(format!(
        "::bellows_testkit::inventory::submit! {{ ::bellows_testkit::RegisteredTest {{
            path: ::core::concat!(::core::module_path!(), \"::{name}\"),
            kind: ::bellows_testkit::TestKind::{kind},
            run: || ::std::process::Termination::report({name}()),
        }} }}"
    ))
}

/// Returns whether this is an attribute that only Rust's own harness reads. It would have no effect here.
fn is_builtin_option(token: &TokenTree) -> bool {
    let TokenTree::Group(attribute) = token else { return false };
    let name = attribute.stream().into_iter().next().map(|name| name.to_string());
    matches!(name.as_deref(), Some("ignore" | "should_panic"))
}
