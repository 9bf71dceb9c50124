//! A certificate for browsers beside the cluster's own CA.

use std::net::SocketAddr;

use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, KeyUsagePurpose};
use regent_client::{ClientConfig, Trust};
use regent_harness::tls::Cluster;
use regent_harness::{eventually, new_session, session_state};
use regent_types::session::{OpenSession, Session, SessionState};
use reqwest::header::{AUTHORIZATION, COOKIE, HOST, LOCATION, SET_COOKIE};
use reqwest::{Client, StatusCode};

use crate::membership::wait_for_voters;
use crate::tls::online;

const CONSOLE: &str = "regent.example.org";
const DOMAIN: &str = "apps.example.org";

#[tokio::test]
async fn browsers_and_agents_trust_different_cas() {
    let mut cluster = Cluster::new(3);
    cluster.start_all();
    let client = cluster.client();
    wait_for_voters(&client, &[1, 2, 3]).await;
    set_public_certificate(&cluster);
    let agent = cluster.start_agent(&client).await;
    online(&client, &agent).await;
    let session = client.create_session(&new_session("demo")).await.unwrap();
    session_state(&client, &session.name, SessionState::Running).await;

    let browser = browser(&cluster, &session);
    let link = client
        .open_session(&session.name, &OpenSession::default())
        .await
        .unwrap();
    let entered = browser.get(link.url).send().await.unwrap();
    assert_eq!(entered.status(), StatusCode::SEE_OTHER);
    assert_eq!(entered.headers()[LOCATION], "/");
    let cookie = entered.headers()[SET_COOKIE].to_str().unwrap();
    let (cookie, attributes) = cookie.split_once("; ").unwrap();
    assert!(cookie.starts_with("__Host-regent="), "{cookie}");
    // With this prefix, browsers accept only a secure cookie for the path `/` and without a domain.
    assert_eq!(attributes, "Path=/; HttpOnly; SameSite=Lax; Secure");
    for node in 0..3 {
        let url = page(&cluster, &session, node);
        let without_cookie = browser.get(&url).send().await.unwrap();
        assert_eq!(without_cookie.status(), StatusCode::UNAUTHORIZED);
        let opened = browser.get(&url).header(COOKIE, cookie).send().await.unwrap();
        assert_eq!(opened.status(), StatusCode::OK, "node {node}");
    }

    set_public_certificate(&cluster);
    let browser = self::browser(&cluster, &session);
    eventually("the renewed certificate", || async {
        browser.get(page(&cluster, &session, 0)).send().await.ok()
    })
    .await;

    // Browsers have no client certificate. They can open sessions nevertheless, but not use the API.
    cluster.stop(2);
    let mut flags = cluster.tls_flags(2);
    flags.push("--tls-require-client-cert".to_owned());
    cluster.start_with(2, &flags);
    let url = page(&cluster, &session, 2);
    eventually("the page through a node that requires certificates", || async {
        let opened = browser.get(&url).header(COOKIE, cookie).send().await.ok()?;
        (opened.status() == StatusCode::OK).then_some(())
    })
    .await;
    let token = format!("Bearer {}", cluster.token());
    let with_token = browser.get(&url).header(AUTHORIZATION, &token);
    let other_host = browser
        .get(format!("{url}api/v1/sessions"))
        .header(AUTHORIZATION, &token)
        .header(HOST, "127.0.0.1");
    for request in [with_token, other_host] {
        let refused = request.send().await.unwrap();
        assert_eq!(refused.status(), StatusCode::FORBIDDEN);
        let problem = refused.text().await.unwrap();
        assert!(problem.contains("clients with a certificate"), "{problem}");
    }
}

/// Sets a certificate of a new CA that has nothing to do with the cluster.
fn set_public_certificate(cluster: &Cluster) {
    let mut ca = CertificateParams::default();
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    ca.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let ca_key = KeyPair::generate().unwrap();
    let ca_pem = ca.self_signed(&ca_key).unwrap().pem();
    std::fs::write(cluster.file("public-ca.pem"), ca_pem).unwrap();
    let key = KeyPair::generate().unwrap();
    let certificate = CertificateParams::new(vec![CONSOLE.to_owned(), format!("*.{DOMAIN}")]).unwrap();
    let certificate = certificate.signed_by(&key, &Issuer::new(ca, ca_key)).unwrap();
    std::fs::write(cluster.file("http.pem"), certificate.pem()).unwrap();
    cluster.write_secret("http.key", &key.serialize_pem());

    let file = |name| cluster.file(name).display().to_string();
    let console = format!("https://{CONSOLE}:{}", cluster.nodes[0].http);
    let names = ["--console-url", &console, "--session-domain", DOMAIN];
    let files = ["--cert", &file("http.pem"), "--key", &file("http.key")];
    let command = [&["cluster", "browser-access", "set"][..], &names, &files].concat();
    let set = cluster.cli(&command, &[("REGENT_CA_FILE", &file("ca/ca.pem"))]);
    assert!(set.status.success(), "{set:?}");
}

/// Returns a client that trusts only the public CA and finds the session on this machine.
fn browser(cluster: &Cluster, session: &Session) -> Client {
    let trust = Trust {
        ca: Some(cluster.file("public-ca.pem")),
        identity: None,
    };
    regent_harness::http_builder()
        .tls_backend_preconfigured(ClientConfig::clone(&trust.client_config().unwrap()))
        .resolve(
            &format!("{}.{DOMAIN}", session.name),
            SocketAddr::from(([127, 0, 0, 1], 0)),
        )
        .redirect(reqwest::redirect::Policy::none())
        .build()
        .unwrap()
}

/// Returns the address of the session at one node.
fn page(cluster: &Cluster, session: &Session, node: usize) -> String {
    format!("https://{}.{DOMAIN}:{}/", session.name, cluster.nodes[node].http)
}
