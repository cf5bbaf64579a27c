//! Stopping metads one at a time, as an upgrade does.

use super::*;

/// Without a handover, the stopped metad would have exited long before the others' election timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_leader_has_a_successor_before_it_exits() {
    let dir = tempfile::tempdir().unwrap();
    let mut all = Vec::new();
    for id in 1..=5 {
        all.push(start(dir.path(), id).await);
    }
    all[0].init_alone().await;
    for m in &all[1..] {
        m.join_as_voter(&all[0]).await;
    }
    // The second handover happens with a voter down.
    for name in ["a", "b"] {
        add_node(&all.iter().collect::<Vec<_>>(), name).await;
        let index = all.iter().filter_map(|m| m.raft().metrics().borrow().last_log_index).max().unwrap();
        for m in &all {
            applied(m, index).await;
        }
        let stopped = all.remove(all.iter().position(TestMetad::is_leader).unwrap());
        let id = stopped.id;
        let metrics = stopped.raft().metrics();
        stopped.stop().await;
        let successor = metrics.borrow().current_leader;
        assert!(successor.is_some_and(|successor| successor != id), "{:?}", metrics.borrow());
    }
    add_node(&all.iter().collect::<Vec<_>>(), "c").await;
    for m in all {
        m.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_may_not_stop_once_another_voter_has_exited() {
    let dir = tempfile::tempdir().unwrap();
    let (m1, m2, m3) = start_three(dir.path()).await;
    // The node shares only its name with metad 2.
    add_node(&[&m1, &m2, &m3], "m2").await;
    let needed = async || {
        let request = v1::CheckStopRequest { node: "m2".into() };
        m1.local().check_stop(request).await.map(|check| check.into_inner().metads).ok()
    };
    wait_until("the quorum not to need metadata server 2", async || needed().await == Some(vec![])).await;
    m3.stop().await;
    assert_eq!(needed().await, Some(vec![2]));
    m2.stop().await;
    m1.stop().await;
}
