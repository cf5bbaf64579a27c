//! The latencies and speeds that blockd promises for 10 Gbit/s and data-centre drives, in simulated time.

use proto::Span;
use simulator::site::{Case, Figures, Frontend, Hardware};

fn measure(case: Case) -> Figures {
    case.try_measure(Hardware::SITE).unwrap()
}

/// Asserts that commits stay below 3 ms beside bulk I/O, which reaches at least `rate` MB/s.
#[track_caller]
fn assert_quick_beside(case: Case, rate: u64) {
    let figures = measure(case);
    assert!(figures.commit.unwrap().1 < Span::millis(3) && figures.rate >= rate, "{case:?}: {figures:?}");
}

#[test]
fn commit_on_a_quiet_cluster_takes_under_half_a_millisecond() {
    let (_, tail) = measure(Case::Quiet).commit.unwrap();
    assert!(tail < Span::micros(500), "{tail:?}");
}

#[test]
fn commits_are_quick_beside_a_stream() {
    for case in [Case::SameVolume, Case::OtherVolume, Case::OtherShards] {
        assert_quick_beside(case, 850);
    }
}

#[test]
fn commits_overtake_the_writeback_of_their_guest() {
    let frontends = [Frontend::LimitedNbd, Frontend::VhostUser].map(Case::Writeback);
    for case in frontends.into_iter().chain([Case::Checkpoint, Case::LargeCommits]) {
        // The link carries 8 MiB in 7 ms.
        let figures = measure(case);
        assert!(figures.commit.unwrap().1 < Span::millis(7) && figures.rate >= 850, "{case:?}: {figures:?}");
    }
}

#[test]
fn commits_are_quick_beside_a_scan() {
    assert_quick_beside(Case::PlainScan, 2000);
    assert_quick_beside(Case::CompressedScan, 500);
    assert_quick_beside(Case::FragmentedScan, 1000);
}

#[test]
fn one_volume_writes_at_the_speed_of_its_link() {
    let figures = measure(Case::StreamAlone);
    assert!(figures.rate >= 1000 && figures.sent_percent < 110, "{figures:?}");
}

#[test]
fn a_stream_goes_on_if_the_link_between_its_replicas_fails() {
    let figures = measure(Case::StreamWithCut);
    assert!(figures.rate >= 350 && figures.stall < Span::millis(110), "{figures:?}");
}

#[test]
fn commits_are_quick_beside_a_backup() {
    assert_quick_beside(Case::LocalBackup, 2000);
    assert_quick_beside(Case::RemoteBackup, 1000);
}

#[test]
fn commits_are_quick_beside_a_rebuild() {
    assert_quick_beside(Case::Rebuild, 1000);
}

#[test]
fn lightly_used_volumes_do_not_throttle_a_stream() {
    let alone = measure(Case::StreamAlone).rate;
    let among = measure(Case::StreamAmongLight).rate;
    assert!(among >= 900 && among * 100 >= alone * 75, "{among} MB/s, and {alone} alone");
}

#[test]
fn seven_hosts_write_3_gb_per_second() {
    let rate = measure(Case::AllWrite).rate;
    assert!(rate >= 3000, "{rate} MB/s");
}

#[test]
fn seven_hosts_read_7_gb_per_second() {
    let rate = measure(Case::AllRead).rate;
    assert!(rate >= 7000, "{rate} MB/s");
}
