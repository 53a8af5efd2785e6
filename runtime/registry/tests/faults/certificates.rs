//! Registries with self-signed certificates and with private authorities.

use rcgen::{
    BasicConstraints, Certificate, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, date_time_ymd,
};
use rustls::pki_types::PrivateKeyDer;
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use super::*;

/// Returns what `openssl req -x509` would sign.
fn authority(name: &str) -> CertificateParams {
    let mut params = CertificateParams::new([name.to_owned()]).expect("a valid name");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

/// Makes one request to a server with this certificate and key.
async fn connect(presented: &Certificate, key: &KeyPair, trusted: &Certificate) -> Result<(), RegistryError> {
    let key = rustls::crypto::ring::sign::any_supported_type(&PrivateKeyDer::Pkcs8(key.serialize_der().into()));
    let identity = SingleCertAndKey::from(CertifiedKey::new(vec![presented.der().clone()], key.expect("a key")));
    let config = rustls::ServerConfig::builder_with_provider(bellows_client::crypto_provider().into());
    let config = config.with_safe_default_protocol_versions().expect("TLS 1.2 and 1.3");
    let config = config.with_no_client_auth().with_cert_resolver(Arc::new(identity));
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let host = listener.local_addr().expect("bound").to_string();
    tokio::spawn(async move {
        let (stream, _) = listener.accept().await?;
        let mut stream = BufReader::new(tokio_rustls::TlsAcceptor::from(Arc::new(config)).accept(stream).await?);
        while stream.read_line(&mut String::new()).await? > 2 {}
        stream.write_all(&response("200 OK", b"{}")).await?;
        stream.shutdown().await
    });
    RegistryClient::default().check_login(RegistryEndpoint { host, ca_pem: trusted.pem(), ..Default::default() }).await
}

#[tokio::test]
async fn a_self_signed_certificate_is_checked_for_name_dates_and_purpose() {
    let key = KeyPair::generate().expect("a key");
    let changed = |change: fn(&mut CertificateParams)| {
        let mut params = authority("127.0.0.1");
        change(&mut params);
        params
    };
    for (params, message) in [
        (authority("other.example"), "subjectAltName"),
        (changed(|params| params.not_after = date_time_ymd(2001, 1, 1)), "renew"),
        (changed(|params| params.not_before = date_time_ymd(3001, 1, 1)), "clock"),
        (changed(|params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth]), "serverAuth"),
    ] {
        let own = params.self_signed(&key).expect("signed");
        let error = connect(&own, &key, &own).await.expect_err(message).to_string();
        assert!(error.contains(message) && !error.contains("--ca"), "{message}: {error}");
    }
}

#[tokio::test]
async fn only_the_given_certificate_and_what_it_has_signed_are_trusted() {
    let [key, other_key] = [(); 2].map(|()| KeyPair::generate().expect("a key"));
    let [own, other] = [&key, &other_key].map(|key| authority("127.0.0.1").self_signed(key).expect("signed"));
    connect(&own, &key, &own).await.expect("trusted");
    connect(&own, &other_key, &own).await.expect_err("the server lacks the key");
    assert!(connect(&other, &other_key, &own).await.expect_err("unknown").to_string().contains("--ca FILE"));
    let params = CertificateParams::new(["127.0.0.1".to_owned()]).expect("a valid name");
    let issued = params.signed_by(&other_key, &Issuer::new(authority("127.0.0.1"), &key)).expect("signed");
    connect(&issued, &other_key, &own).await.expect("issued");
    connect(&issued, &other_key, &other).await.expect_err("another authority");
}
