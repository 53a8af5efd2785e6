//! What a Dockerfile needs: the images of other builds, and features of BuildKit.

use std::path::Path;

use bellows_appfile::ImageBuild;

use super::inputs::DEFAULT_DOCKERFILES;

pub struct DockerfileNeeds {
    /// The images in `FROM` and `COPY --from`.
    pub images: Vec<String>,
    /// One feature that Docker has only with BuildKit. One that buildah and podman often lack too comes first.
    pub feature: Option<BuildkitFeature>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BuildkitFeature {
    /// The buildah and podman of current distributions have it.
    pub is_common: bool,
    pub name: &'static str,
}

/// Debian and Ubuntu remove here-documents from buildah, so its version does not tell what it can do.
const RARE_FLAGS: [&str; 5] = ["--link", "--parents", "--exclude", "--keep-git-dir", "--security"];
const COMMON_FLAGS: [&str; 4] = ["--mount", "--chmod", "--network", "--checksum"];

impl DockerfileNeeds {
    /// A Dockerfile that cannot be read needs nothing; its build reports that.
    pub fn of(build: &ImageBuild) -> Self {
        let names = build.dockerfile.as_deref().map_or(DEFAULT_DOCKERFILES.to_vec(), |name| vec![name]);
        let from_file = || names.iter().find_map(|name| std::fs::read(Path::new(&build.context).join(name)).ok());
        let text = build.dockerfile_inline.clone().map(String::into_bytes).or_else(from_file).unwrap_or_default();
        let mut needs = Self::parse(&String::from_utf8_lossy(&text));
        let of_flags =
            [(!build.contexts.is_empty(), "further build contexts"), (!build.secrets.is_empty(), "build secrets")];
        let of_flags = of_flags
            .into_iter()
            .filter(|(is_used, _)| *is_used)
            .map(|(_, name)| BuildkitFeature { is_common: true, name });
        needs.feature = needs.feature.into_iter().chain(of_flags).min();
        needs
    }

    fn parse(text: &str) -> Self {
        let text = text.replace('\r', "").replace("\\\n", " ");
        let lines: std::collections::BTreeSet<&str> = text.lines().map(str::trim).collect();
        let mut images = Vec::new();
        let mut features = Vec::new();
        for line in text.lines() {
            let mut words = line.split_whitespace().peekable();
            let instruction = words.next().unwrap_or_default().to_uppercase();
            if !matches!(&*instruction, "FROM" | "RUN" | "COPY" | "ADD") {
                continue;
            }
            while let Some(flag) = words.next_if(|word| word.starts_with("--")) {
                let (flag, value) = flag.split_once('=').unwrap_or((flag, ""));
                images.extend((flag == "--from").then(|| value.to_owned()));
                let known = RARE_FLAGS.into_iter().chain(COMMON_FLAGS).find(|known| *known == flag);
                features.extend(known.map(|name| BuildkitFeature { is_common: COMMON_FLAGS.contains(&name), name }));
            }
            if instruction == "FROM" {
                images.extend(words.next().map(str::to_owned));
            }
            let mut ends =
                words.filter_map(|word| word.strip_prefix("<<")).map(|end| end.trim_matches(['-', '"', '\'']));
            if ends.any(|end| !end.is_empty() && lines.contains(end)) {
                features.push(BuildkitFeature { is_common: false, name: "a here-document" });
            }
        }
        Self { images, feature: features.into_iter().min() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_and_features_are_found() {
        let needs = DockerfileNeeds::parse(
            "from --platform=x base AS a\r\nCOPY \\\r\n --from=tools --chmod=7 a b\nRUN ln --link\n",
        );
        assert_eq!(needs.images, ["base", "tools"]);
        assert_eq!(needs.feature, Some(BuildkitFeature { is_common: true, name: "--chmod" }));
        let feature = |text| DockerfileNeeds::parse(text).feature.map(|feature| feature.name);
        assert_eq!(feature("RUN --mount=type=cache cat <<-'END' >a\nb\nEND"), Some("a here-document"));
        assert_eq!(feature("RUN echo $((1 <<BITS ))\n# COPY --link a b"), None);
    }
}
