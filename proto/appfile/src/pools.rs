//! The file of `bellows controller --pools`: one YAML document for each node pool.

use bellows_types::Architecture;
use bellows_types::app::bounds::{self, Bounds, is_label_key};
use bellows_types::pool::{MAX_POOL_NAME_BYTES, PoolHeadroom, PoolSpec, check_agent_flags};
use bellows_types::{Permille, Resources};
use serde_json::json;

use super::block::{Field, Problem, Problems};
use super::block_format::BlockFormat;
use super::collections::{TextMap, words};
use super::scalars::{boolean, cpu, duration, hourly_price, integer, keyword, name, percent, size};
use super::value_format::ValueFormat;
use super::yaml::{self, YamlValue};

/// The largest cluster that is supported.
const SERVERS: Bounds = Bounds { min: 0, max: 10_000 };
const WAIT_MS: Bounds = Bounds { min: 1_000, max: 86_400_000 };
const HEADROOM_PERMILLE: Bounds = Bounds { min: 0, max: 10_000 };

const LABELS: TextMap = TextMap {
    expected: "names and values, for example `zone: a`",
    check_name: |name| {
        (!is_label_key(name)).then(|| format!("\"{name}\" is not a valid label; use letters, digits and -._/"))
    },
    limits_length: false,
};

/// Returns the pools in the order of the file, which is the order in which they are tried.
pub fn parse_pools(file: &str, text: &str) -> Result<Vec<PoolSpec>, Vec<Problem>> {
    let (mut problems, mut pools, format) = (Problems::new(file), Vec::<PoolSpec>::new(), pool());
    let documents = yaml::documents(text).unwrap_or_else(|error| {
        problems.add(error.position, "", error.message);
        Vec::new()
    });
    for node in &documents {
        let Some(pool) = format.read(&Field { node, path: String::new() }, &mut problems) else { continue };
        if pools.iter().any(|other| other.name == pool.name) {
            problems.add(node.position, "name", format!("pool \"{}\" is defined twice in this file", pool.name));
        }
        if let Some(first) = pools.first().filter(|first| first.price.is_some() != pool.price.is_some()) {
            let message = format!(
                "only one of the pools \"{}\" and \"{}\" has a price, so they cannot be compared; give every pool a price",
                first.name, pool.name
            );
            problems.add(node.position, "price", message);
        }
        pools.push(pool);
    }
    problems.finish().map(|()| pools)
}

fn pool() -> ValueFormat<PoolSpec> {
    let mut block = BlockFormat::<PoolSpec>::new("the fields of a pool, for example `name: burst`");
    let name = name().only(|name| name.len() <= MAX_POOL_NAME_BYTES, "is too long; use at most 40 characters");
    block.field("name", name, |pool| &mut pool.name).required("burst").describe("Begins the name of each node");
    block
        .field("size", server_size(), |pool| &mut pool.size)
        .required("{cpu: 4, memory: 15Gi}")
        .describe("Of one node");
    block.field("labels", LABELS.sorted(), |pool| &mut pool.labels).describe("Of each node");
    block
        .field("architecture", keyword(&Architecture::ALL.map(|one| (one.name(), one))), |pool| &mut pool.architecture)
        .describe("Of the servers' processors");
    block.field("min", integer(SERVERS, "0"), |pool| &mut pool.min).describe("Fewest servers");
    block.field("max", integer(SERVERS, "20"), |pool| &mut pool.max).required("20").describe("Most servers");
    block.field("headroom", headroom(), |pool| &mut pool.headroom).describe("Capacity that stays free");
    block.field("price", hourly_price().optional(), |pool| &mut pool.price).describe("Of one server for one hour");
    block.field("spot", boolean(), |pool| &mut pool.is_spot).describe("The cloud can take servers back");
    block
        .field("join_timeout", duration(WAIT_MS, "10m"), |pool| &mut pool.join_timeout.0)
        .default(600_000)
        .describe("Time for a server to join");
    block
        .field("unneeded_after", duration(WAIT_MS, "5m"), |pool| &mut pool.unneeded_after.0)
        .default(300_000)
        .describe("Time until an unneeded server is drained");
    let provider =
        words("a list of words, for example [/usr/local/bin/my-provider]").check(|words, field, problems| {
            if words.is_empty() { field.reject(problems, "is empty; name a program") } else { Some(words) }
        });
    block
        .field("provider", provider, |pool| &mut pool.provider)
        .required("[/usr/local/bin/my-provider]")
        .describe("Creates, lists and deletes servers");
    block.field("agent_flags", agent_flags(), |pool| &mut pool.agent_flags).describe("Further flags of each agent");
    block.rule(|pool, block, problems| {
        if pool.min > pool.max && block.has("max") {
            problems.add(
                block.position_of("min"),
                "min",
                format!("`min` is above `max`, which is {}; lower it", pool.max),
            );
        }
        if let Some(key) = pool.labels.iter().find_map(|(key, value)| (!is_label_key(value)).then_some(key)) {
            problems.add(
                block.position_of("labels"),
                "labels",
                format!("the value of \"{key}\" is not valid; use 1 to 63 letters, digits and -._/"),
            );
        }
    });
    block.build()
}

fn agent_flags() -> ValueFormat<Vec<String>> {
    words("a list of words, for example [--ingress-port=80]").check(|flags, field, problems| {
        match check_agent_flags(&flags) {
            Ok(()) => Some(flags),
            Err(problem) => field.reject(problems, problem),
        }
    })
}

fn server_size() -> ValueFormat<Resources> {
    let mut block = BlockFormat::<Resources>::new("fields, for example {cpu: 4, memory: 15Gi}");
    block.field("cpu", cpu(), |size| &mut size.cpu.0).required("4").describe("CPUs for replicas");
    block
        .field("memory", size(bounds::MEMORY_BYTES, "15Gi"), |size| &mut size.memory.0)
        .required("15Gi")
        .describe("Memory for replicas");
    block.build()
}

fn headroom() -> ValueFormat<PoolHeadroom> {
    let (servers, share) = (integer::<u32>(SERVERS, "1"), percent(HEADROOM_PERMILLE, "20%"));
    let schema = json!({ "anyOf": [servers.schema(), share.schema()] });
    let print = |headroom: &PoolHeadroom| match *headroom {
        PoolHeadroom::None => String::new(),
        PoolHeadroom::Servers(servers) => servers.to_string(),
        PoolHeadroom::Share(share) => super::units::show_permille(share.0.into()),
    };
    ValueFormat::new(
        move |field, problems| match &field.node.value {
            YamlValue::Text(_) => share.read(field, problems).map(|share| PoolHeadroom::Share(Permille(share))),
            _ => servers.read(field, problems).map(PoolHeadroom::Servers),
        },
        print,
        schema,
    )
}

#[cfg(test)]
mod tests {
    use bellows_types::Millis;

    use super::*;

    const POOL: &str = "name: burst\nsize: {cpu: 4, memory: 15Gi}\nmax: 3\nprovider: [cloud, --large]\n";

    #[test]
    fn defaults_and_both_kinds_of_headroom_are_read() {
        let text = format!("{POOL}headroom: 20%\n---\n{}headroom: 2\n", POOL.replace("burst", "other"));
        let pools = parse_pools("pools.yaml", &text).expect("it is valid");
        let headrooms: Vec<_> = pools.iter().map(|pool| pool.headroom).collect();
        assert_eq!(headrooms, [PoolHeadroom::Share(Permille(200)), PoolHeadroom::Servers(2)]);
        assert_eq!((pools[0].min, pools[0].join_timeout, pools[0].size.cpu.0), (0, Millis(600_000), 4_000));
    }

    #[test]
    fn a_price_is_read_exactly() {
        let pools = parse_pools("pools.yaml", &format!("{POOL}price: 0.0104\nspot: true\n")).expect("it is valid");
        assert_eq!((pools[0].price.map(|price| price.0), pools[0].is_spot), (Some(10_400), true));
        assert_eq!(pools[0].price.map(|price| price.to_string()).as_deref(), Some("0.0104"));
    }

    #[test]
    fn mistakes_name_their_line_and_field() {
        let cases = [
            ("min: 4", 5, "min"),
            ("labels: {zone: a b}", 5, "labels"),
            ("agent_flags: [--ingress-port 80]", 5, "agent_flags"),
            ("headrom: 1", 5, "headrom"),
            ("architecture: arm", 5, "architecture"),
            (&format!("---\n{POOL}"), 6, "name"),
            ("price: 0", 5, "price"),
            ("price: $0.05", 5, "price"),
            (&format!("price: 0.05\n---\n{}", POOL.replace("burst", "other")), 7, "price"),
        ];
        for (more, line, field) in cases {
            let problems = parse_pools("pools.yaml", &format!("{POOL}{more}\n")).expect_err(more);
            assert_eq!((problems[0].line as u64, problems[0].field.as_str()), (line, field), "{problems:?}");
        }
    }
}
