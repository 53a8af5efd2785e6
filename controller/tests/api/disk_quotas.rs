//! A disk quota refuses images and uploads before they are stored.

use bellows_proto::access::SetQuotaRequest;
use bellows_proto::operator::operator_client::OperatorClient;
use bellows_proto::operator::{MissingBlobsRequest, RegisterImageRequest};
use bellows_proto::types::Quota;
use tonic::Status;
use tonic::transport::Channel;

use crate::support::accounts::account;
use crate::support::{TestController, digest_of, put_blob, try_put_blob};

/// Returns a deployer of the tenant `shop`, which may store 1,000 bytes.
async fn limited_tenant(test: &TestController) -> OperatorClient<Channel> {
    let set = Some(Quota { disk_bytes: Some(1_000), ..Quota::default() });
    let request = SetQuotaRequest { tenant: "shop".to_owned(), set, remove: None };
    test.access().await.set_quota(request).await.expect("set");
    OperatorClient::new(test.connect_as(account("deployer", "shop")).await)
}

fn named(name: &str, digest: String) -> RegisterImageRequest {
    RegisterImageRequest { name: name.to_owned(), digest, ..Default::default() }
}

/// Loads an image of about 700 bytes, without announcing it.
async fn load(client: &mut OperatorClient<Channel>, name: &str, content: u8) -> Result<(), Status> {
    let layer = put_blob(client, &[content; 500]).await;
    let config = put_blob(client, b"{}").await;
    let manifest =
        format!(r#"{{"schemaVersion":2,"config":{{"digest":"{config}"}},"layers":[{{"digest":"{layer}"}}]}}"#);
    let digest = put_blob(client, manifest.as_bytes()).await;
    client.register_image(named(name, digest)).await.map(drop)
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, Status>, text: &str) {
    let status = result.expect_err("it exceeds the quota");
    assert!(status.message().contains("quota exceeded") && status.message().contains(text), "{status}");
}

#[tokio::test]
async fn an_image_can_be_replaced_but_a_second_one_is_refused() {
    let test = TestController::new().await;
    let mut shop = limited_tenant(&test).await;
    for content in 1..=3 {
        load(&mut shop, "web", content).await.expect("only the newest image counts");
    }

    let announce = |name| MissingBlobsRequest {
        digests: Vec::new(),
        image: Some(named(name, digest_of(b"next"))),
        image_bytes: 700,
    };
    shop.missing_blobs(announce("web")).await.expect("it replaces the image");
    assert_refused(shop.missing_blobs(announce("api")).await, "`bellows image rm`");
    assert_refused(load(&mut shop, "api", 4).await, "`bellows image rm`");
}

#[tokio::test]
async fn uploads_without_an_image_stop_at_the_quota() {
    let test = TestController::new().await;
    let mut shop = limited_tenant(&test).await;
    put_blob(&mut shop, &[1; 600]).await;
    let blob = [2; 600];
    assert_refused(try_put_blob(&mut shop, &digest_of(&blob), &blob).await, "uploaded layers");
    assert_eq!(test.stored_blobs(), 1);

    // The refused bytes no longer count, and other tenants are not limited.
    put_blob(&mut shop, &[3; 400]).await;
    put_blob(&mut OperatorClient::new(test.connect_as(account("deployer", "bank")).await), &[4; 1_200]).await;
}
