//! Names of images.

/// Replaces the digest of an image that the client has still to build. Only a dry run accepts it.
pub const NOT_BUILT: &str = "(not built yet)";

/// Begins the names that `bellows apply` chooses. No registry accepts such a name.
pub const BUILT_PREFIX: &str = "_built/";
/// No app can have this name.
const PACKED_FOLDER: &str = "/_files/";

/// Returns the name of the image with the large files of a mount. `checksum` covers their names, modes and contents.
pub fn packed_files_name(tenant: &str, checksum: &str) -> String {
    format!("{BUILT_PREFIX}{tenant}{PACKED_FOLDER}{checksum}")
}

pub fn is_packed_files_name(name: &str) -> bool {
    name.starts_with(BUILT_PREFIX) && name.contains(PACKED_FOLDER)
}

/// Returns whether two names mean the same image, as in Docker and Podman: `docker.io/library/nginx:latest` and `nginx` do.
pub fn is_same_image(one: &str, other: &str) -> bool {
    short_name(one) == short_name(other)
}

/// Returns the name without what these tools add to short names: a registry, its folder of official images, and the tag `latest`.
pub fn short_name(name: &str) -> &str {
    let name = name.strip_suffix(":latest").unwrap_or(name);
    // Podman gives the first one to images that it has built itself.
    let added = ["localhost/", "docker.io/", "index.docker.io/"];
    let path = added.into_iter().find_map(|registry| name.strip_prefix(registry)).unwrap_or(name);
    path.strip_prefix("library/").filter(|official| !official.contains('/')).unwrap_or(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_and_short_names_mean_the_same_image() {
        for (one, other) in [
            ("docker.io/library/nginx:1", "nginx:1"),
            ("nginx", "docker.io/library/nginx:latest"),
            ("docker.io/shop/web:2", "shop/web:2"),
            ("localhost/web:2", "web:2"),
        ] {
            assert!(is_same_image(one, other) && is_same_image(other, one), "{one} {other}");
        }
        for (one, other) in
            [("nginx:1", "nginx:2"), ("quay.io/library/nginx:1", "nginx:1"), ("library/shop/web", "shop/web")]
        {
            assert!(!is_same_image(one, other), "{one} {other}");
        }
    }
}
