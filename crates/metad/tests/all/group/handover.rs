//! A leader that is stopped hands over first.

use super::*;

/// Without a handover, the stopped metad would have exited long before the others' election timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_leader_has_a_successor_before_it_exits() {
    let dir = tempfile::tempdir().unwrap();
    let mut all = Vec::new();
    for id in 1..=5 {
        all.push(start(dir.path(), id).await);
    }
    let members = all.iter().map(TestMetad::member).collect();
    let init = v1::InitRequest { name: "t".into(), members, request_id: vec![9; 16] };
    all[0].client().await.init(init).await.unwrap();
    // The second handover happens with a voter down.
    for name in ["a", "b"] {
        add_node(&all.iter().collect::<Vec<_>>(), name).await;
        let index = all.iter().filter_map(|m| m.raft.metrics().borrow().last_log_index).max().unwrap();
        for m in &all {
            applied(m, index).await;
        }
        let stopped = all.remove(all.iter().position(TestMetad::is_leader).unwrap());
        let (id, metrics) = (stopped.id, stopped.raft.metrics());
        stopped.stop().await;
        let successor = metrics.borrow().current_leader;
        assert!(successor.is_some_and(|successor| successor != id), "{:?}", metrics.borrow());
    }
    add_node(&all.iter().collect::<Vec<_>>(), "c").await;
    for m in all {
        m.stop().await;
    }
}
