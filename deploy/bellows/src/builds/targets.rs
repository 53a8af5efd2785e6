//! Decides which architectures an image is built for.

use std::collections::{BTreeMap, BTreeSet};

use bellows_types::Architecture;

use crate::failure::Failure;

/// One run of a builder makes the image for one architecture.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BuildTarget {
    pub architecture: Architecture,
    /// The value of the builder's `--platform`. `None` if the builder's default is right: with the flag, buildah and podman ask the
    /// registry for each base image again.
    pub platform: Option<String>,
}

impl BuildTarget {
    pub fn parse(platform: &str) -> Result<Self, &'static str> {
        let architecture = Architecture::of_platform(platform).ok_or("expected linux/amd64 or linux/arm64")?;
        let platform = if platform.starts_with("linux/") { platform.to_owned() } else { format!("linux/{platform}") };
        Ok(Self { architecture, platform: Some(platform) })
    }

    /// Returns one target for each architecture: those that the user has `chosen`, or else the cluster's within the app file's `limit`.
    pub fn select(
        chosen: &[Self],
        limit: &[Architecture],
        cluster: &BTreeSet<Architecture>,
    ) -> Result<Vec<Self>, Failure> {
        if !chosen.is_empty() {
            let distinct: BTreeMap<_, _> =
                chosen.iter().rev().map(|target| (target.architecture, target.clone())).collect();
            return Ok(distinct.into_values().collect());
        }
        let is_default = cluster.iter().eq(&[Architecture::CURRENT]);
        let allowed = cluster.iter().copied().filter(|architecture| limit.is_empty() || limit.contains(architecture));
        let targets: Vec<Self> = allowed
            .map(|architecture| Self { architecture, platform: (!is_default).then(|| format!("linux/{architecture}")) })
            .collect();
        if targets.is_empty() {
            let nodes = Architecture::list(cluster.iter().copied());
            return Err(Failure::usage(format!("`build.platforms` lacks {nodes}, which the cluster's nodes have"))
                .hint(format!("add linux/{nodes} to it, or remove it")));
        }
        Ok(targets)
    }

    /// Adds a hint to a failed build for another architecture than this machine's.
    pub fn with_hint(&self, failure: Failure) -> Failure {
        let (target, own) = (self.architecture, Architecture::CURRENT);
        if target == own {
            return failure;
        }
        failure
            .hint(format!(
                "this build is for linux/{target}, and this machine is {own}. Each base image must exist for {target}, and RUN needs \
                 emulation: `apt install qemu-user-static`; Docker Desktop has it"
            ))
            .hint(format!("to leave out {target}, use `platforms` in the app's `build`, or `bellows image build --platform`"))
    }

    /// Fails if the builder has made an image for another architecture, as it does with a base image that lacks the wanted one.
    pub fn check_result(&self, built: &str) -> Result<(), Failure> {
        let wanted = self.architecture;
        if built == wanted.name() {
            return Ok(());
        }
        Err(Failure::failed(format!("the builder made an image for linux/{built} instead of linux/{wanted}"))
            .hint(format!("check that each base image exists for {wanted}, and build with --pull")))
    }
}

#[cfg(test)]
mod tests {
    use bellows_types::Architecture::{Amd64, Arm64};

    use super::*;

    fn platforms(chosen: &[&str], limit: &[Architecture], cluster: &[Architecture]) -> Option<Vec<Option<String>>> {
        let chosen: Vec<_> = chosen.iter().map(|text| BuildTarget::parse(text).expect("a platform")).collect();
        let targets = BuildTarget::select(&chosen, limit, &cluster.iter().copied().collect()).ok()?;
        Some(targets.into_iter().map(|target| target.platform).collect())
    }

    #[test]
    fn the_cluster_decides_unless_the_user_does() {
        let named = |names: &[&str]| Some(names.iter().map(|name| Some(format!("linux/{name}"))).collect());
        assert_eq!(platforms(&[], &[], &[Architecture::CURRENT]), Some(vec![None]));
        assert_eq!(platforms(&[], &[], &[Amd64, Arm64]), named(&["amd64", "arm64"]));
        assert_eq!(platforms(&[], &[Arm64], &[Amd64, Arm64]), named(&["arm64"]));
        assert_eq!(platforms(&[], &[Arm64], &[Amd64]), None);
        assert_eq!(platforms(&["linux/arm64/v8", "amd64", "arm64"], &[], &[Amd64]), named(&["amd64", "arm64/v8"]));
        assert!(["linux/arm/v7", "windows/amd64", ""].iter().all(|text| BuildTarget::parse(text).is_err()));
    }
}
