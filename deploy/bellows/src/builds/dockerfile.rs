//! What a Dockerfile needs: the images of other builds, features of BuildKit, and volumes.

use std::path::Path;

use bellows_appfile::{ImageBuild, dockerfile};

pub struct DockerfileNeeds {
    /// The images in `FROM` and `COPY --from`.
    pub images: Vec<String>,
    /// One feature that Docker has only with BuildKit. One that buildah and podman often lack too comes first.
    pub feature: Option<BuildkitFeature>,
    /// The `VOLUME`s that the image has for certain: those of the last stage, unless the build has a target.
    pub folders: Vec<String>,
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
        let from_file = || dockerfile::read(Path::new(&build.context), build.dockerfile.as_deref());
        let mut needs = Self::parse(&build.dockerfile_inline.clone().or_else(from_file).unwrap_or_default());
        let of_flags =
            [(!build.contexts.is_empty(), "further build contexts"), (!build.secrets.is_empty(), "build secrets")];
        let of_flags = of_flags
            .into_iter()
            .filter(|(is_used, _)| *is_used)
            .map(|(_, name)| BuildkitFeature { is_common: true, name });
        needs.feature = needs.feature.into_iter().chain(of_flags).min();
        needs.folders.retain(|path| build.target.is_none() && !path.contains('$'));
        needs
    }

    fn parse(text: &str) -> Self {
        let mut images = Vec::new();
        let mut features = Vec::new();
        let mut folders = Vec::new();
        for instruction in dockerfile::parse(text) {
            match instruction.name.as_str() {
                "FROM" => {
                    images.extend(instruction.arguments.first().cloned());
                    folders.clear();
                }
                "VOLUME" => {
                    folders.extend(instruction.arguments.iter().map(|path| path.trim_end_matches('/').to_owned()))
                }
                "RUN" | "COPY" | "ADD" => images.extend(instruction.flag("--from").map(str::to_owned)),
                _ => continue,
            }
            let used = RARE_FLAGS.into_iter().chain(COMMON_FLAGS).filter(|name| instruction.flag(name).is_some());
            features.extend(used.map(|name| BuildkitFeature { is_common: COMMON_FLAGS.contains(&name), name }));
            if instruction.has_here_document {
                features.push(BuildkitFeature { is_common: false, name: "a here-document" });
            }
        }
        Self { images, feature: features.into_iter().min(), folders }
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
        let staged = DockerfileNeeds::parse("FROM a\nVOLUME /cache\nFROM b\nVOLUME [\"/data/\", \"/logs\"]");
        assert_eq!(staged.folders, ["/data", "/logs"]);
    }
}
