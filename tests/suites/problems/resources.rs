//! Faults of what a node needs: its disk, certificates, descriptors, backups, audit log, providers and store.

use std::time::{Duration, SystemTime};

use regent_harness::tls::Cluster;
use regent_harness::{Dev, eventually, free_address};
use serde_json::json;

use super::{healthy, named, restart, single, start};
use crate::homes::run;
use crate::saves::{apply, on_host};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: tests/suites/run.sh problems"]
async fn almost_full_disk() {
    let mut dev = single().await;
    let data = dev.file.nodes[0].data.display().to_string();
    dev.kill_node(0);
    on_host(
        &dev,
        &format!("cp -a {data} copy; mount -t tmpfs -o size=200m disk {data}; cp -a copy/. {data}"),
    );
    dev.restart_node(0);
    healthy(&dev.client()).await;
    on_host(
        &dev,
        &format!("fallocate -l $(( $(df -k --output=avail {data} | tail -n 1) - 15000 ))k {data}/filler"),
    );
    named(&dev.client(), "disk_low", "enlarge the disk").await;
    on_host(&dev, &format!("mount -o remount,size=400m {data}"));
    healthy(&dev.client()).await;
    on_host(&dev, &format!("umount --lazy {data}"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: tests/suites/run.sh problems"]
async fn few_descriptors_left() {
    let dev = start(&[]).await;
    let pid = dev.file.nodes[2].pid;
    on_host(
        &dev,
        &format!("prlimit --pid {pid} --nofile=$(( $(ls /proc/{pid}/fd | wc -l) + 4 )):"),
    );
    named(&dev.client_of(0), "open_files_low", "raise the limit").await;
    on_host(&dev, &format!("prlimit --pid {pid} --nofile=1024:"));
    healthy(&dev.client()).await;
}

/// The client keeps its connection beyond the expiry.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: tests/suites/run.sh problems"]
async fn certificate_with_a_minute_left() {
    let cluster = with_tls().await;
    write_short_lived_certificate(&cluster);
    let usual = cluster.replace_node_files(0, &cluster.file("short"));
    let client = cluster.client();
    named(&client, "certificate_expiring", "node.pem").await;
    assert!(
        client
            .get_text("/health")
            .await
            .unwrap()
            .1
            .contains("certificate_expiring")
    );
    eventually("the expiry", async || {
        client
            .get_text("/readyz")
            .await
            .unwrap()
            .1
            .contains("has expired")
            .then_some(())
    })
    .await;
    cluster.replace_node_files(0, usual.path());
    healthy(&client).await;
    cluster.ready(0).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: tests/suites/run.sh problems"]
async fn truncated_certificate() {
    let cluster = with_tls().await;
    let whole = cluster.read("node-1/node.pem");
    std::fs::write(cluster.file("node-1/node.pem"), &whole[..100]).unwrap();
    named(&cluster.client(), "certificate_unusable", "node.pem").await;
    std::fs::write(cluster.file("node-1/node.pem"), whole).unwrap();
    healthy(&cluster.client()).await;
}

/// Writes files for node 1 into the folder `short`. The certificate expires in 40 seconds.
fn write_short_lived_certificate(cluster: &Cluster) {
    let ca_key = rcgen::KeyPair::from_pem(&cluster.read("ca/ca.key")).unwrap();
    let ca = rcgen::Issuer::from_ca_cert_pem(&cluster.read("ca/ca.pem"), ca_key).unwrap();
    let names = [regent_tls::PEER_HOST, "node-1.regent.internal", "127.0.0.1"];
    let mut params = rcgen::CertificateParams::new(names.map(str::to_owned)).unwrap();
    params.not_after = (SystemTime::now() + Duration::from_secs(40)).into();
    let key = rcgen::KeyPair::generate().unwrap();
    std::fs::create_dir(cluster.file("short")).unwrap();
    cluster.write_secret("short/node.pem", &params.signed_by(&key, &ca).unwrap().pem());
    cluster.write_secret("short/node.key", &key.serialize_pem());
    cluster.write_secret("short/ca.pem", &cluster.read("ca/ca.pem"));
}

async fn with_tls() -> Cluster {
    let mut cluster = Cluster::new(1);
    cluster.start_all();
    healthy(&cluster.client()).await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: tests/suites/run.sh problems"]
async fn read_only_backup_folder() {
    read_only_folder("--backup-interval 5s --backup-dir", "backup_failing").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: tests/suites/run.sh problems"]
async fn read_only_audit_log() {
    read_only_folder("--audit-log", "audit_log_failing").await;
}

/// Asks another node than the one with the fault.
async fn read_only_folder(flags: &str, code: &str) {
    let mut dev = start(&[]).await;
    on_host(&dev, "mkdir disk");
    let flags = format!("{flags} {}/disk/target", dev.path().display());
    restart(&mut dev, 2, "", &flags);
    healthy(&dev.client_of(2)).await;
    on_host(&dev, "mount --bind -o ro disk disk");
    run(&dev, "agent cordon dev");
    named(&dev.client_of(0), code, "Read-only").await;
    on_host(&dev, "umount --lazy disk");
    healthy(&dev.client_of(0)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: tests/suites/run.sh problems"]
async fn identity_provider_is_down() {
    let dev = single().await;
    let address = free_address();
    let provider = json!({
        "issuer": format!("http://{address}"), "jwksUrl": format!("http://{address}/keys"), "audiences": ["regent"], "userClaim": "sub",
        "rules": [{ "claims": { "sub": "job" }, "role": "user" }],
    });
    dev.api(0).put("identity-providers/ci", provider).await.ok(200);
    named(&dev.client(), "provider_unreachable", "provider ci").await;
    let key = json!({ "kty": "RSA", "n": "z".repeat(344), "e": "AQAB" });
    dev.write_secret("keys", &json!({ "keys": [key] }).to_string());
    let server = format!(
        "python3 -m http.server -d {} -b {}",
        dev.path().display(),
        address.replace(':', " ")
    );
    dev.spawn("provider", &super::words(&server));
    healthy(&dev.client()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: tests/suites/run.sh problems"]
async fn store_is_not_mounted() {
    let mut dev = with_save().await;
    dev.kill_node(0);
    on_host(&dev, "mv home-store disk");
    dev.restart_node(0);
    named(&dev.client(), "store_offline", "may not be mounted").await;
    // This fails unless the folder has stayed empty.
    on_host(&dev, "mv -T disk home-store");
    healthy(&dev.client()).await;
    run(&dev, "home ls s@first");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: tests/suites/run.sh problems"]
async fn store_has_a_new_disk_which_fills() {
    let dev = single().await;
    on_host(&dev, "mount -t tmpfs -o size=40m disk home-store");
    named(&dev.client(), "store_offline", "the empty file new-disk").await;
    on_host(&dev, "touch home-store/new-disk");
    healthy(&dev.client()).await;
    on_host(&dev, "fallocate -l 30m home-store/filler");
    named(&dev.client(), "store_full", "free space").await;
    on_host(&dev, "rm home-store/filler");
    healthy(&dev.client()).await;
    on_host(&dev, "umount --lazy home-store");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: tests/suites/run.sh problems"]
async fn read_only_store() {
    let dev = with_save().await;
    on_host(&dev, "mount --bind -o ro home-store home-store");
    crate::homes::shell(&dev, "s", "echo later > file");
    run(&dev, "session delete s --wait");
    named(&dev.client(), "store_offline", "Read-only").await;
    named(&dev.client(), "home_unprotected", "home s of admin").await;
    on_host(&dev, "umount --lazy home-store");
    healthy(&dev.client()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: tests/suites/run.sh problems"]
async fn copied_store() {
    let mut dev = Dev::start_with(&["--nodes", "3"]);
    on_host(&dev, "mkdir copy && cp home-store/regent-store-id copy");
    let shared = dev.file.nodes[1].command.clone();
    for word in &mut dev.file.nodes[1].command {
        *word = word.replace("/home-store", "/copy");
    }
    restart(&mut dev, 1, "", "");
    named(&dev.client(), "store_copied", "/copy").await;
    dev.file.nodes[1].command = shared;
    restart(&mut dev, 1, "", "");
    healthy(&dev.client()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: tests/suites/run.sh problems"]
async fn foreign_repository() {
    let mut dev = single().await;
    on_host(&dev, "mkdir home-store/15-20-31-29873d11259a8d9d");
    restart(&mut dev, 0, "", "");
    named(&dev.client(), "unknown_repositories", "15-20-31").await;
    on_host(&dev, "rmdir home-store/15-*");
    healthy(&dev.client()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: tests/suites/run.sh problems"]
async fn repository_vanishes() {
    let dev = with_save().await;
    on_host(&dev, "rm -r home-store/[0-9]*");
    named(&dev.client(), "saves_damaged", "home s of admin").await;
    let history = dev.json(&["home", "history", "s"]);
    for save in history
        .as_array()
        .unwrap()
        .iter()
        .filter(|save| save["atRisk"] == true)
    {
        run(&dev, &format!("home delete s@{}", save["name"].as_str().unwrap()));
    }
    healthy(&dev.client()).await;
}

async fn with_save() -> Dev {
    let dev = single().await;
    apply(&dev, json!({})).await;
    run(&dev, "session create idle --name s --home s --wait");
    run(&dev, "home snapshot s first");
    dev
}
