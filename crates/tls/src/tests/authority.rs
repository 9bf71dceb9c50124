//! Tests which peers nodes and clients accept during and after a rotation of the CA, and the limits of the trial CA.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use regent_types::NodeId;
use regent_types::keys::{ClusterCa, Keyring};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, ServerConfig, ServerConnection};

use crate::{
    Authority, CA_DAYS, Credentials, HttpClientAuth, OwnIssuer, PEER_HOST, Trust, files, follow_rotation,
    provider,
};

fn first_keyring() -> Keyring {
    Keyring::new(Authority::create(CA_DAYS).unwrap())
}

fn node(keyring: &Keyring) -> Credentials {
    let issuer = OwnIssuer {
        keyring: Arc::new(keyring.clone()),
        file: "keyring.json".into(),
        hosts: Vec::new(),
    };
    Credentials::issue(issuer, NodeId(1)).unwrap()
}

fn public_part(keyring: &Keyring) -> ClusterCa {
    ClusterCa {
        certificate: keyring.ca.certificate.clone(),
        former: keyring.former.clone(),
        is_rotating: keyring.is_rotating,
    }
}

/// Returns whether both sides accept a handshake.
fn connects(client: Arc<ClientConfig>, server: Arc<ServerConfig>, host: &str) -> bool {
    let host = ServerName::try_from(host.to_owned()).unwrap();
    let mut client = ClientConnection::new(client, host).unwrap();
    let mut server = ServerConnection::new(server).unwrap();
    for _ in 0..100 {
        // Small enough for one call of `read_tls`.
        let mut buffer = [0_u8; 1024];
        if client.wants_write() {
            let length = client.write_tls(&mut buffer.as_mut_slice()).unwrap();
            server.read_tls(&mut &buffer[..length]).unwrap();
        }
        if server.wants_write() {
            let length = server.write_tls(&mut buffer.as_mut_slice()).unwrap();
            client.read_tls(&mut &buffer[..length]).unwrap();
        }
        if server.process_new_packets().is_err() || client.process_new_packets().is_err() {
            return false;
        }
        if !client.is_handshaking() && !server.is_handshaking() {
            return true;
        }
    }
    panic!("the handshake did not end");
}

fn accepts(client: &Arc<ClientConfig>, node: &Credentials) -> bool {
    connects(client.clone(), node.http(HttpClientAuth::Disabled), "localhost")
}

#[test]
fn first_ca_verifies_nodes_for_five_rotations() {
    let mut keyring = first_keyring();
    let client = Trust::from_pem(&keyring.ca.certificate).unwrap();
    for rotations in 1..=6 {
        keyring = Authority::rotate(&keyring).unwrap();
        assert_eq!(accepts(&client, &node(&keyring)), rotations <= 5, "{rotations}");
    }
}

#[test]
fn peers_reject_the_old_ca_once_the_rotation_ends() {
    let first = first_keyring();
    let mut second = Authority::rotate(&first).unwrap();
    let old = node(&first);
    let new = node(&second);
    let calls =
        |from: &Credentials, to: &Credentials| connects(from.peer_client(), to.peer_server(), PEER_HOST);
    assert!(calls(&old, &new));
    assert!(calls(&new, &old));

    let still_rotating = node(&second);
    second.is_rotating = false;
    new.set_keyring(second).unwrap();
    assert!(!calls(&old, &new));
    assert!(!calls(&new, &old));
    assert!(calls(&still_rotating, &new));
}

#[test]
fn running_client_drops_only_the_former_ca() {
    let first = first_keyring();
    let third = Authority::rotate(&Authority::rotate(&first).unwrap()).unwrap();
    let proxy = first_keyring();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("ca.pem");
    fs::write(&file, format!("{}{}", proxy.ca.certificate, first.ca.certificate)).unwrap();
    let trust = Trust {
        ca: Some(file.clone()),
        identity: None,
    };
    let client = trust.client_config().unwrap();
    let old = node(&first);
    assert!(accepts(&client, &old));

    assert!(follow_rotation(&file, &public_part(&third)).unwrap());
    assert!(!accepts(&client, &old));
    assert!(accepts(&client, &node(&third)));
    assert!(accepts(&client, &node(&proxy)));
    assert!(!follow_rotation(&file, &public_part(&third)).unwrap());
}

#[test]
fn successor_without_a_cross_signature_is_refused() {
    let first = first_keyring();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("ca.pem");
    fs::write(&file, &first.ca.certificate).unwrap();

    let real = public_part(&Authority::rotate(&first).unwrap());
    let mut other_signer = public_part(&Authority::rotate(&first_keyring()).unwrap());
    other_signer.former[0]
        .certificate
        .clone_from(&first.ca.certificate);
    let mut other_key = real.clone();
    other_key.certificate = first_keyring().ca.certificate;
    let mut with_second_ca = real;
    with_second_ca.certificate.push_str(&other_key.certificate);

    for forged in [other_signer, other_key, with_second_ca] {
        let error = follow_rotation(&file, &forged).unwrap_err().to_string();
        assert!(error.contains("has not signed the new CA"), "{error}");
        assert_eq!(fs::read_to_string(&file).unwrap(), first.ca.certificate);
    }
}

#[test]
fn trial_ca_is_valid_only_for_its_domains() {
    let ca = Authority::create_for_domains(&["apps.test".to_owned()]).unwrap();
    let client = Trust::from_pem(&ca.certificate).unwrap();
    for (name, is_valid) in [
        ("apps.test", true),
        ("*.apps.test", true),
        ("bank.test", false),
        ("otherapps.test", false),
        ("10.0.0.1", false),
        ("::1", false),
    ] {
        let issued = Authority::open(&ca)
            .unwrap()
            .issue_for_browsers(&[name.to_owned()])
            .unwrap();
        let chain = files::certificates(Path::new(name), issued.certificate.as_bytes()).unwrap();
        let key = files::key(Path::new(name), issued.key.as_bytes()).unwrap();
        let server = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(chain, key)
            .unwrap();
        let host = name.replace('*', "one");
        assert_eq!(
            connects(client.clone(), Arc::new(server), &host),
            is_valid,
            "{name}"
        );
    }
}
