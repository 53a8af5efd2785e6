//! The demo app of `dev --demo`. Its image is built from the running executable.

use std::path::{Path, PathBuf};

use bellows_image::build::{BuildConfig, executable_with_libraries};
use bellows_image::{Digest, Store};
use bellows_proto::types::AppSpec;

use crate::failure::Failure;

/// Name of the app and its image.
pub const NAME: &str = "demo";

pub const PORT: u16 = 8080;

const FILE: &str = include_str!("demo.yaml");

pub fn build_image(store: &Store, program: &Path) -> bellows_image::Result<Digest> {
    let mut files = executable_with_libraries(program)?;
    if let Some(own) = files.first_mut() {
        own.path = PathBuf::from("/bellows");
    }
    let config = BuildConfig {
        entrypoint: vec!["/bellows".to_owned(), "demo-app".to_owned()],
        env: vec![format!("PORT={PORT}")],
        user: "1000:1000".to_owned(),
        exposed_ports: vec![format!("{PORT}/tcp")],
        ..BuildConfig::default()
    };
    store.build(NAME, &files, &config)
}

pub fn app(tenant: &str) -> Result<AppSpec, Failure> {
    let apps = bellows_appfile::parse("demo.yaml", FILE, tenant);
    let one = apps.map(|mut apps| apps.pop());
    let invalid = |problems| Failure::failed("the built-in app file of the demo is invalid").problems(problems);
    one.map_err(invalid)?.ok_or_else(|| invalid(Vec::new()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use bellows_proto::types::app_spec::Scale;
    use bellows_proto::types::policy::Reading;

    #[test]
    fn one_busy_replica_scales_to_the_maximum() {
        let spec = app("default").expect("the file is valid");
        let Some(Scale::Elastic(elastic)) = spec.scale else { panic!("it has a policy: {spec:?}") };
        let Some(Reading::Cpu(cpu)) = elastic.policies[0].reading else { panic!("the policy is for CPU: {elastic:?}") };
        assert_eq!((elastic.min, 1000 / cpu.target_permille), (1, elastic.max));
        assert_eq!((spec.name.as_str(), spec.image.as_str(), spec.ports[0].port), (NAME, NAME, u32::from(PORT)));
    }

    #[test]
    fn the_image_runs_this_program() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let store = Store::open(folder.path()).expect("an empty folder");
        let program = std::env::current_exe().expect("this test runs");
        let digest = build_image(&store, &program).expect("an executable with libraries is an image");
        assert_eq!(store.resolve(NAME).expect("the image has its name"), digest);
    }
}
