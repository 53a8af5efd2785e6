//! The provider for AWS EC2, with the real `aws` and moto.

use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use serde_json::json;

use super::host::NewServer;
use super::*;
use crate::support::machine;

const ENDPOINT: &str = "--endpoint-url=http://127.0.0.1:5001";

struct MockedEc2 {
    api: CloudMock,
    /// The pool of the guide, for this account.
    pool: String,
    _moto: BackgroundProcess,
}

impl MockedEc2 {
    fn start() -> Self {
        machine(&[&PROGRAMS[..], &["/usr/bin/aws", "moto_server"]].concat());
        let mut moto = Command::new("moto_server");
        moto.args(["--host", "127.0.0.1", "--port", "5000"]).envs(ENVIRONMENT.into_iter().skip(1));
        let moto = BackgroundProcess::start(moto.stdout(Stdio::null()).stderr(Stdio::null()));
        let address = SocketAddr::from(([127, 0, 0, 1], 5000));
        eventually(|| TcpStream::connect_timeout(&address, Duration::from_secs(1)).map_err(|error| error.to_string()));
        let api = CloudMock::start(Command::new("python3"), "ec2", &[]);

        let pool = pool_of_guide("Describe a pool for EC2")
            .replace("subnet-0123456789abcdef0", &first_id("describe-subnets", "Subnets[0].SubnetId"))
            .replace("sg-0123456789abcdef0", &first_id("describe-security-groups", "SecurityGroups[0].GroupId"));
        Self { api, pool: format!("{pool}  - {ENDPOINT}\n"), _moto: moto }
    }
}

fn first_id(action: &str, query: &str) -> String {
    let mut aws = Command::new("/usr/bin/aws");
    aws.args(["ec2", action, ENDPOINT, "--region=eu-central-1", "--output=text", "--query", query]);
    let output = aws.env_clear().envs(ENVIRONMENT).output().expect("it is installed");
    assert!(output.status.success(), "{output:?}");
    text(&output.stdout).trim().to_owned()
}

#[test]
fn a_spot_instance_joins_and_passes_on_its_notice() {
    let ec2 = MockedEc2::start();
    let pool = format!("{}  - --spot-notice-url=http://127.0.0.1:5001\nspot: true\n", ec2.pool);
    let controller = CloudController::start(7400, &pool.replace("m7i.", native_family()), &[]);
    let (key, script) = controller.first_server(&ec2.api);
    let request = eventually(|| ec2.api.requests("RunInstances").pop().ok_or_else(String::new));
    assert_eq!(request["InstanceMarketOptions.MarketType"], "spot");
    assert_eq!(request["InstanceMarketOptions.SpotOptions.SpotInstanceType"], "one-time");
    assert_eq!(request["MetadataOptions.HttpTokens"], "required");
    assert!(!script.contains("169.254."), "the script must use only the mock: {script}");

    let server = NewServer::boot(1);
    let metadata = CloudMock::start(server.command("python3"), "metadata", &[]);
    // It fails once, as while the agent restarts.
    server.replace_program("bellows", "echo \"$*\" >>/run/notices; [ $(wc -l </run/notices) -gt 1 ]");
    server.join(&script);
    assert_eq!(field(&controller.only_node(), "node"), key);

    let notices = || fs::read_to_string(server.path("/run/notices")).unwrap_or_default();
    let polls = || metadata.requests("GET /latest/meta-data/spot/instance-action").len();
    eventually(|| (polls() > 1).then_some(()).ok_or_else(|| "the notice is not polled".to_owned()));
    assert_eq!(notices(), "");
    let end = jiff::Timestamp::now() + Duration::from_secs(100);
    metadata.write("notice", &json!({ "action": "terminate", "time": format!("{end:.0}") }));
    let log = || fs::read_to_string(server.path("/run/bellows-spot-notice.log")).expect("the service was started");
    eventually(|| log().contains("exited").then_some(()).ok_or_else(log));
    let seconds = |line: &str| line.strip_prefix("shutdown-notice --in ")?.strip_suffix('s')?.parse::<u32>().ok();
    let left: Vec<_> = notices().lines().map(seconds).collect();
    assert!(matches!(left[..], [Some(40..=100), Some(40..=100)]), "{}", notices());
}

fn native_family() -> &'static str {
    if cfg!(target_arch = "aarch64") { "m7g." } else { "m7i." }
}

#[test]
fn instances_are_created_listed_and_deleted_despite_errors_of_ec2() {
    let ec2 = MockedEc2::start();
    let (api, provider) = (&ec2.api, ProviderCaller::new(&ec2.pool));
    let fault = |on: &str, status: u16, code: &str| json!({ "on": on, "status": status, "code": code });

    // A rate limit is waited out, and the repeated request is the same one.
    api.write("faults", &json!([fault("RunInstances", 503, "RequestLimitExceeded")]));
    provider.succeeds(&["--tag", "team=a \"b\", c", "--key-name=ops", "create", "burst-1"], &[]);
    let requests = api.requests("RunInstances");
    assert!(requests.len() == 2 && requests[0] == requests[1], "{requests:?}");
    let sent =
        ["ClientToken", "KeyName", "TagSpecification.1.Tag.5.Value", "ImageId"].map(|name| field(&requests[0], name));
    assert_eq!(sent, ["burst-1", "ops", "a \"b\", c", "resolve:ssm:/aws/service/debian/release/13/latest/amd64"]);
    assert_eq!(requests[0]["InstanceMarketOptions.MarketType"], Value::Null);

    api.write("faults", &json!([fault("RunInstances", 500, "InsufficientInstanceCapacity")]));
    provider.fails(&["create", "burst-2"], &[], "out of stock: EC2 has no m7i.xlarge");
    provider.fails(&["--type=c7gn.large", "create", "burst-2"], &[], "set `architecture: arm64`");
    provider.fails(
        &["--type=c7gn.large", "create", "burst-2"],
        &[ARM_POOL],
        "executables/bellows-arm64 on each controller",
    );
    provider.fails(&["create", "burst-2"], &[("BELLOWS_STARTUP_SCRIPT", &"#".repeat(16_384))], "the cloud accepts");
    provider.fails(&["--user-data", "x", "create", "burst-2"], &[], "sets --user-data itself");
    assert_eq!(api.requests("RunInstances").len(), 3, "none of these is repeated");

    provider
        .succeeds(&["--type=c7gn.large", "create", "burst-3"], &[ARM_POOL, ("BELLOWS_ARCHITECTURES", "amd64 arm64")]);
    assert!(field(&api.requests("RunInstances")[3], "ImageId").ends_with("/arm64"));
    assert_eq!(provider.succeeds(&["list"], &[]), ["burst-1", "burst-3"]);
    assert_eq!(api.requests("DescribeInstances").len(), 2, "each page has one instance");
    assert!(provider.succeeds(&["list"], &[("BELLOWS_CLUSTER", "sho*")]).is_empty());
    api.write("faults", &json!([fault("DescribeInstances", 403, "UnauthorizedOperation")]));
    provider.fails(&["list"], &[], "UnauthorizedOperation");

    // EC2 may not know an instance yet that it has just listed.
    api.write("faults", &json!([fault("TerminateInstances", 400, "InvalidInstanceID.NotFound")]));
    for _ in 0..3 {
        provider.succeeds(&["delete", "burst-1"], &[]);
    }
    assert_eq!(api.requests("TerminateInstances").len(), 2, "the third call finds it terminated");
    assert_eq!(provider.succeeds(&["list"], &[]), ["burst-3"]);
}
