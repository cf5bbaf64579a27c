//! One call removes or revokes a host's node together with its metad.

use super::*;
use errors::ErrorCode;

fn removal(host: &str) -> v1::RemoveNodeRequest {
    v1::RemoveNodeRequest { node: host.into(), request_id: vec![1; 16] }
}

fn revocation(host: &str) -> v1::RevokeNodeRequest {
    v1::RevokeNodeRequest { name: host.into(), request_id: Vec::new() }
}

/// Returns the enrolled metads, or none while there is no leader.
async fn enrolled(metad: &TestMetad) -> Vec<v1::EnrolledMetad> {
    let listed = metad.local().list_metads(v1::ListMetadsRequest {}).await;
    listed.map(|listed| listed.into_inner().metads).unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_leader_completes_a_removal_that_its_caller_has_abandoned() {
    let dir = tempfile::tempdir().unwrap();
    let (m1, m2, m3) = start_three(dir.path()).await;
    add_node(&[&m1, &m2, &m3], "m1").await;

    // The leader removes itself and redirects the caller, who never follows. Only an election that precedes the
    // decision makes the caller try again.
    let is_decided = async || {
        let Some(leader) = [&m3, &m2, &m1].into_iter().find(|metad| metad.is_leader()) else { return false };
        let Ok(listed) = leader.client().list_nodes(v1::ListNodesRequest {}).await else { return false };
        if listed.get_ref().nodes.is_empty() {
            return true;
        }
        leader.client().remove_node(removal("m1")).await.is_ok()
    };
    wait_until("the removal of the host", is_decided).await;
    wait_until("the removal of the metadata server", async || enrolled(&m2).await.len() == 2).await;

    let expected = v1::RemovedHost { name: "m1".into(), node: Some(1), metad: Some(1), clients: Vec::new() };
    let is_remembered = async || {
        m2.local().remove_node(removal("m1")).await.is_ok_and(|removed| *removed.get_ref() == expected)
    };
    wait_until("the response to a late retry", is_remembered).await;
    for metad in [m1, m2, m3] {
        metad.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_is_locked_out_with_its_metad_unless_that_is_the_last_voter() {
    let dir = tempfile::tempdir().unwrap();
    let m1 = start(dir.path(), 1).await;
    let m2 = start(dir.path(), 2).await;
    m1.init_alone().await;
    m2.join(&m1).await;

    enroll_node(&m1, "m2").await;
    let revoked = m1.local().revoke_node(revocation("m2")).await.unwrap().into_inner();
    assert_eq!(revoked.metad, Some(2));
    assert_eq!(code(m2.local().status(v1::StatusRequest {}).await), ErrorCode::CERTIFICATE_REVOKED.number());

    enroll_node(&m1, "m1").await;
    assert_eq!(code(m1.local().remove_node(removal("m1")).await), ErrorCode::LAST_METAD.number());
    assert_eq!(code(m1.local().revoke_node(revocation("m1")).await), ErrorCode::LAST_METAD.number());
    assert_eq!(names(&m1).await, ["m2", "m1"]);
    assert!(!enrolled(&m1).await[0].leaving);
    m1.stop().await;
    m2.stop().await;
}
