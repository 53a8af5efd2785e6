//! Compares lists of the apps that may call from other tenants. A caller is written `TENANT/APP` or `TENANT/*`.

/// Keeps the calls that `most` allows too, and returns the entries that it removed or narrowed.
pub fn limit(allow: &mut Vec<String>, most: &[String]) -> Vec<String> {
    let removed: Vec<String> = allow.extract_if(.., |caller| !allows(most, caller)).collect();
    for caller in most.iter().filter(|caller| allows(&removed, caller)) {
        if !allow.contains(caller) {
            allow.push(caller.clone());
        }
    }
    removed
}

fn allows(list: &[String], caller: &str) -> bool {
    list.iter().any(|entry| entry == caller || entry.strip_suffix('*').is_some_and(|tenant| caller.starts_with(tenant)))
}
