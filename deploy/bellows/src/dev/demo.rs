//! The demo app of `dev --demo`.

use std::net::IpAddr;

use bellows_proto::types::AppSpec;

use crate::failure::Failure;

const FILE: &str = include_str!("demo.yaml");

/// Returns the app, with a route for requests to this address of a node.
pub fn app(tenant: &str, node: IpAddr) -> Result<AppSpec, Failure> {
    let apps = bellows_appfile::parse("demo.yaml", &FILE.replace("NODE_ADDRESS", &node.to_string()), tenant);
    let one = apps.map(|mut apps| apps.pop());
    let invalid = |problems| Failure::failed("the built-in app file of the demo is invalid").problems(problems);
    one.map_err(invalid)?.ok_or_else(|| invalid(Vec::new()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use bellows_bench::demo_image::{NAME, PORT};
    use bellows_proto::types::app_spec::Scale;

    #[test]
    fn it_runs_the_demo_image_from_zero() {
        let spec = app("default", [127, 0, 0, 1].into()).expect("the file is valid");
        let Some(Scale::Elastic(elastic)) = spec.scale else { panic!("it has a policy: {spec:?}") };
        assert_eq!(elastic.min, 0);
        assert_eq!((spec.name.as_str(), spec.image.as_str(), spec.ports[0].port), (NAME, NAME, u32::from(PORT)));
    }
}
