//! The demo app of `dev --demo`.

use bellows_proto::types::AppSpec;

use crate::failure::Failure;

const FILE: &str = include_str!("demo.yaml");

pub fn app(tenant: &str) -> Result<AppSpec, Failure> {
    let apps = bellows_appfile::parse("demo.yaml", FILE, tenant);
    let one = apps.map(|mut apps| apps.pop());
    let invalid = |problems| Failure::failed("the built-in app file of the demo is invalid").problems(problems);
    one.map_err(invalid)?.ok_or_else(|| invalid(Vec::new()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use bellows_bench::demo_image::{NAME, PORT};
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
}
