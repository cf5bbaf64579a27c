//! Projects, classes, labels and quotas through the command line.

use anyhow::Result;
use e2e::{Host, Json, Run, wait_until};

#[test]
fn projects_limit_their_volumes_and_labels_select_them() -> Result<()> {
    let cluster = Host::shared()?.cluster(3).start()?;
    cluster.refused("volume create lab/v --size 1MiB", "E1007")?;
    cluster.ctl("project create lab quota=20MiB class=standard")?;

    // Exactly as many concurrent creations succeed as fit.
    let create =
        |index| cluster.command(&format!("volume create lab/v{index} --size 1MiB --label run=1")).outcome();
    let outcomes: Vec<_> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..50).map(|index| scope.spawn(move || create(index))).collect();
        threads.into_iter().map(|thread| thread.join().expect("the thread does not panic")).collect()
    });
    let outcomes = outcomes.into_iter().collect::<Result<Vec<_>>>()?;
    assert_eq!(outcomes.iter().filter(|outcome| outcome.stderr.contains("E2705")).count(), 30);
    assert_eq!(cluster.json("project show lab")?.uint("provisioned_bytes")?, 20 << 20);

    let first = cluster.volumes()?.remove(0);
    let iops = |volume: &str| {
        Ok::<_, anyhow::Error>(
            cluster.json(&format!("volume show --properties {volume}"))?["properties"]["iops"].clone(),
        )
    };
    assert_eq!(
        iops(&first)?,
        serde_json::json!({"value": "5000", "source": "class standard", "ignored_because": null})
    );
    cluster.ctl(&format!("volume label {first} keep=yes"))?;
    cluster.ctl("volume set --selector keep iops=3000")?;
    assert_eq!(
        iops(&first)?,
        serde_json::json!({"value": "3000", "source": "local", "ignored_because": null})
    );
    cluster.ctl("snapshot create --selector keep=yes --name a")?;
    assert_eq!(cluster.snapshots(&first)?.len(), 1);
    cluster.ctl("volume delete --project lab --selector run=1,!keep --now --yes")?;
    assert_eq!(cluster.json("volume list --class standard")?.strings("volumes", "name")?, [first]);
    cluster.refused("volume delete --selector run=2 --yes", "E1007")?;
    cluster.refused("project delete lab --yes", "E2703")?;

    // A volume of a project works over NBD, and grows by itself up to its ceiling.
    cluster.ctl("project set lab quota=none")?;
    cluster.ctl("volume create lab/data --size 16MiB --class none --set grow_up_to=19MiB")?;
    wait_until("the volume to grow", 120, || {
        cluster.write("n1", "lab/data", "data.log", 1, &format!("--span {}", 16 << 20))?;
        Ok(cluster.show("lab/data")?.uint("size_bytes")? == 19 << 20)
    })?;
    cluster.wait("lab/data", "detached")?;
    cluster.check("n2", "lab/data", "data.log")?;
    cluster.destroy()
}
