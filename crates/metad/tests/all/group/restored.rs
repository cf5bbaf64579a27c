//! Metads whose hosts were restored from backups.

use super::*;

/// Returns the path of a stopped metad's database, once its last task has closed it.
async fn closed_database(dir: &Path, id: u64) -> PathBuf {
    let path = dir.join(format!("m{id}/metad.redb")).canonicalize().unwrap();
    let is_closed = async || {
        let mut open = std::fs::read_dir("/proc/self/fd").unwrap().flatten();
        !open.any(|fd| fd.path().read_link().is_ok_and(|target| target == path))
    };
    wait_until("the database to be closed", is_closed).await;
    path
}

async fn back_up(dir: &Path, id: u64) {
    std::fs::copy(closed_database(dir, id).await, dir.join(format!("backup{id}"))).unwrap();
}

/// Keeps the file's creation time, as an image of the file system does.
async fn restore_image(dir: &Path, id: u64) {
    std::fs::copy(dir.join(format!("backup{id}")), closed_database(dir, id).await).unwrap();
}

async fn restore_file(dir: &Path, id: u64) {
    std::fs::rename(dir.join(format!("backup{id}")), closed_database(dir, id).await).unwrap();
}

/// Adds a node, and waits until every metad has applied that.
async fn add_everywhere(all: &[&TestMetad], name: &str) {
    add_node(all, name).await;
    let index = all.iter().filter_map(|m| m.raft().metrics().borrow().last_log_index).max().unwrap();
    for m in all {
        applied(m, index).await;
    }
}

/// The leader stops last, so it would resume its term with the other restored metad as its quorum.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_majority_follows_the_intact_voter() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    let (m1, m2, m3) = start_three(dir).await;
    for m in [m3, m2, m1] {
        m.stop().await;
    }
    back_up(dir, 1).await;
    back_up(dir, 2).await;
    let m3 = start(dir, 3).await;
    let m2 = start(dir, 2).await;
    let m1 = start(dir, 1).await;
    add_everywhere(&[&m1, &m2, &m3], "a").await;
    add_everywhere(&[&m1, &m2, &m3], "b").await;
    for m in [m3, m2, m1] {
        m.stop().await;
    }
    restore_image(dir, 1).await;
    restore_image(dir, 2).await;
    // A voter that does not respond within this time counts as absent, which a busy machine must not cause.
    let start = |id| start_configured(dir, id, "127.0.0.1", "election_ms = 3000");
    let m3 = start(3).await;
    let m2 = start(2).await;
    let m1 = start(1).await;
    wait_until("the intact metadata server to lead", async || m3.is_leader()).await;
    add_everywhere(&[&m3, &m2, &m1], "c").await;
    assert_eq!(names(&m3).await, ["a", "b", "c"]);
    for m in [m1, m2, m3] {
        m.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_follower_catches_up_with_the_same_leader() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    let (m1, m2, m3) = start_three(dir).await;
    m3.stop().await;
    back_up(dir, 3).await;
    let m3 = start(dir, 3).await;
    add_everywhere(&[&m1, &m2, &m3], "a").await;
    m3.stop().await;
    restore_file(dir, 3).await;
    let recorded = || std::fs::read(dir.join("m3/metad.created")).unwrap();
    let before = recorded();
    let m3 = start(dir, 3).await;
    add_everywhere(&[&m1, &m2, &m3], "b").await;
    wait_until("the copy to be accepted", async || recorded() != before).await;
    for m in [m3, m2, m1] {
        m.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_of_the_only_voter_offers_a_backup_but_does_not_lead() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    let m1 = start(dir, 1).await;
    m1.init_alone().await;
    m1.stop().await;
    back_up(dir, 1).await;
    restore_file(dir, 1).await;
    let m1 = start(dir, 1).await;
    wait_until("Raft to resume its term", async || m1.is_leader()).await;
    let listed = m1.client().list_nodes(v1::ListNodesRequest {}).await;
    assert_eq!(code(listed), errors::ErrorCode::NOT_LEADER.number());
    let mut parts = m1.local().backup(v1::BackupRequest { allow_stale: true }).await.unwrap().into_inner();
    while parts.message().await.unwrap().is_some() {}
    m1.stop().await;

    // The administrator declares that the directory was only moved.
    std::fs::remove_file(dir.join("m1/metad.created")).unwrap();
    let m1 = start(dir, 1).await;
    add_node(&[&m1], "a").await;
    m1.stop().await;
}
