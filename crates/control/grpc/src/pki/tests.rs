use crate::pki::*;
use proto::{ClusterId, NodeId};
use rustls::{ClientConfig, ClientConnection, Connection, ServerConfig, ServerConnection};
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

const CLUSTER: ClusterId = ClusterId(7);
const DAY: Duration = Duration::from_secs(86_400);
const NODE: Subject = Subject::Node(NodeId(2));

fn credential(authority: &Authority, subject: Subject, expires: SystemTime) -> Credential {
    let key = Key::generate().unwrap();
    let identity = Identity { cluster: CLUSTER, subject };
    let hosts = ["pve1".into(), "fd00::1".into()];
    let certificate = authority.issue(&identity, &key.public_key(), &hosts, expires).unwrap();
    Credential::new(key, certificate, vec![authority.certificate.clone()]).unwrap()
}

fn tls(authority: &Authority, subject: Subject) -> Tls {
    Tls::new(credential(authority, subject, SystemTime::now() + DAY)).unwrap()
}

/// Runs a handshake in memory and returns the client as the server has authenticated it.
fn handshake(client: Arc<ClientConfig>, server: Arc<ServerConfig>) -> Result<Option<Subject>, rustls::Error> {
    let mut client = Connection::from(ClientConnection::new(client, server_name())?);
    let mut server = Connection::from(ServerConnection::new(server)?);
    let transfer = |from: &mut Connection, to: &mut Connection| {
        let mut bytes = Vec::new();
        while from.wants_write() {
            from.write_tls(&mut bytes).unwrap();
        }
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            to.read_tls(&mut rest).unwrap();
            to.process_new_packets()?;
        }
        Ok::<_, rustls::Error>(())
    };
    while client.is_handshaking() || server.is_handshaking() {
        transfer(&mut client, &mut server)?;
        transfer(&mut server, &mut client)?;
    }
    Ok(peer(&server).map(|certificate| certificate.identity().unwrap().subject.clone()))
}

#[test]
fn only_unexpired_certificates_of_the_cluster_are_accepted() {
    let ours = Authority::create(CLUSTER).unwrap();
    let theirs = Authority::create(CLUSTER).unwrap();
    let metad = tls(&ours, Subject::Metad(1));
    let node = tls(&ours, NODE);
    assert_eq!(handshake(node.client(), metad.server()), Ok(Some(NODE)));

    let forged = credential(&theirs, NODE, SystemTime::now() + DAY);
    let both = vec![theirs.certificate.clone(), ours.certificate.clone()];
    let forged = Credential::new(forged.key().clone(), forged.certificate().clone(), both).unwrap();
    for bad in [forged, credential(&ours, NODE, SystemTime::now() - DAY)] {
        node.replace(bad).unwrap();
        assert!(handshake(node.client(), metad.open_server()).is_err());
        assert!(handshake(metad.client(), node.server()).is_err());
    }
    assert!(handshake(metad.client(), tls(&ours, Subject::User("ann".into())).server()).is_err());
}

#[test]
fn a_joining_host_accepts_only_a_metad_of_the_pinned_authority() {
    let ours = Authority::create(CLUSTER).unwrap();
    let theirs = Authority::create(CLUSTER).unwrap();
    let joining = || pinned_client(ours.certificate.fingerprint());
    let metad = tls(&ours, Subject::Metad(1));
    assert_eq!(handshake(joining(), metad.open_server()), Ok(None));
    assert!(handshake(joining(), metad.server()).is_err());
    assert!(handshake(joining(), tls(&ours, NODE).open_server()).is_err());
    assert!(handshake(joining(), tls(&theirs, Subject::Metad(1)).open_server()).is_err());
}

#[test]
fn a_credential_file_is_private_and_reads_back() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("credential.pem");
    assert!(Credential::load(&path).unwrap().is_none());
    let saved = credential(&Authority::create(CLUSTER).unwrap(), NODE, SystemTime::now() + DAY);
    saved.save(&path).unwrap();
    assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(Credential::load(&path).unwrap().unwrap().pem(), saved.pem());
    let other = Key::generate().unwrap();
    assert!(Credential::new(other, saved.certificate().clone(), saved.authorities().to_vec()).is_err());
}

#[test]
fn a_truncated_token_is_refused() {
    let metads = vec!["10.0.0.1:7400".into(), "[fd00::2]:7400".into()];
    let token =
        Token { metads, authority: Fingerprint::of(b"ca"), secret: Secret::generate(), node_only: true };
    let text = token.to_string();
    assert_eq!(format!(" {text}\n").parse::<Token>().unwrap(), token);
    assert!((0..text.len()).all(|len| text[..len].parse::<Token>().is_err()));
}
