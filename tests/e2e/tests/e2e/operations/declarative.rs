//! `blockctl apply` and `config export`, and the Rust client with its examples.

#[path = "../../../../../crates/client/examples/projects.rs"]
#[expect(dead_code, reason = "the test calls `run` instead of `main`")]
mod projects;
#[path = "../../../../../crates/client/examples/quick_start.rs"]
#[expect(dead_code, reason = "the test calls `run` instead of `main`")]
mod quick_start;

use anyhow::{Result, anyhow, ensure};
use client::{Destination, GIB, MIB, Project, Volume};
use e2e::{Cluster, Host, Json, Run, eventually};
use std::process::Command;
use std::time::Duration;
use tokio::time::timeout;

const FILE: &str = "\
volumes:
  lab/db:
    size: 32MiB
    class: gold
    labels: {id: '007', tier: db}
  lab/logs:
    size: 8M
    chunk_size: 16MiB
    properties:
      throughput: 125MB
      copies: 3
      min_in_sync: 3
  tmp: {size: 1MiB, class: scratch}
projects:
  lab: {quota: 1G, class: standard}
classes:
  gold: {pool: fast, copies: 1, iops: 20000}
plans:
  nightly: {for: [class:gold], snapshots: {schedule: '30 2 29 2 *', keep: {last: 2}}}
  weekly: {for: [project:lab], snapshots: {schedule: '0 3 29 2 *', keep: {last: 1}}}
pools:
  fast:
    drives: ['n1:DRIVE']
";

/// Is set when the test runs as its own child process. `Cluster::connect` reads the environment, which a process with
/// several threads cannot change safely.
const CHILD: &str = "BLOCKD_TEST_CONNECT";

#[test]
fn a_file_and_the_rust_client_manage_a_cluster() -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    if std::env::var_os(CHILD).is_some() {
        println!("{:?}", runtime.block_on(async { client::Cluster::connect().await?.volume("tmp").await })?);
        return Ok(());
    }
    let cluster = Host::shared()?.cluster(3).start()?;
    let drive = cluster.dir().join("n1-fast").display().to_string();
    std::fs::File::create(&drive)?.set_len(256 << 20)?;
    cluster.ctl(&format!("drive add {drive} --host n1 --yes"))?;
    eventually(30, || {
        ensure!(cluster.json("drive list")?.strings("drives", "state")? == ["up"; 4]);
        Ok(())
    })?;
    let file = FILE.replace("DRIVE", &drive);
    apply_and_change(&cluster, &file)?;
    export_and_reproduce(&cluster, &drive)?;
    // The client waits for jobs and events without a limit.
    runtime.block_on(async { timeout(Duration::from_secs(300), use_the_client(&cluster)).await })??;
    runtime.block_on(use_keys_from_another_host(&cluster))?;
    let mut child = Command::new(std::env::current_exe()?);
    child.words("--nocapture a_file_and_the_rust_client_manage_a_cluster").env(CHILD, "1");
    let output = child.env("BLOCKD_CONFIG", cluster.path("ann/blockctl.toml")).run()?;
    assert!(output.contains("name: \"tmp\""), "{output}");
    cluster.destroy()
}

fn apply_and_change(cluster: &Cluster, file: &str) -> Result<()> {
    let edit = |from: &str, to: &str| std::fs::write(cluster.path("f.yaml"), file.replacen(from, to, 1));
    let changes = |options: &str| {
        Ok::<_, anyhow::Error>(cluster.json(&format!("apply -f f.yaml {options}"))?.list("changes")?.len())
    };
    let empty = cluster.ctl("config export")?;

    // Neither a dry run nor a mistake in a late step changes anything.
    edit("125MB", "125")?;
    cluster.refused("apply -f f.yaml", "E2701")?.mentions(&["f.yaml:10: "])?;
    edit("", "")?;
    assert_eq!(changes("--dry-run")?, 8);
    assert_eq!(cluster.ctl("config export")?, empty);
    assert_eq!((changes("")?, changes("")?), (8, 0));
    assert_eq!(cluster.show("lab/db")?.string("pool/name")?, "fast");
    assert_eq!(
        cluster.json("volume show --properties lab/logs")?.string("properties/iops/source")?,
        "class standard"
    );

    // The dry run checks a size against the quota that an earlier step sets.
    std::fs::write(cluster.path("f.yaml"), file.replace("quota: 1G", "quota: 50M").replacen("8M", "20M", 1))?;
    cluster.refused("apply -f f.yaml --dry-run", "E2705")?.mentions(&["f.yaml:6: "])?;
    edit("8M", "4M")?;
    cluster.refused("apply -f f.yaml --yes", "E2721")?;
    edit("min_in_sync: 3", "min_in_sync: 1")?;
    cluster.refused("apply -f f.yaml", "E1921")?;
    assert_eq!((changes("--yes")?, changes("")?), (1, 0));

    let moved =
        "volumes: {lab/db: {size: 48MiB, properties: {pool: default, copies: 2}, labels: {id: '007'}}}";
    std::fs::write(cluster.path("f.yaml"), moved)?;
    cluster.refused("apply -f f.yaml", "E2722")?;
    let applied = cluster.json("apply -f f.yaml --move")?;
    assert_eq!(changes("")?, 0);
    cluster.ctl(&format!("job wait {} --timeout 120", applied.string("changes/0/job")?))?;
    let shown = cluster.show("lab/db")?;
    assert_eq!((shown.string("pool/name")?, shown.uint("size_bytes")?), ("default", 48 << 20));
    Ok(())
}

fn export_and_reproduce(cluster: &Cluster, drive: &str) -> Result<()> {
    let export = cluster.ctl("config export")?;
    std::fs::write(cluster.path("export.yaml"), &export)?;
    let apply =
        || cluster.command("apply -f -").stdin(std::fs::File::open(cluster.path("export.yaml"))?).run();
    assert!(apply()?.starts_with("Made no changes"), "{export}");
    let describe = || {
        let properties = |volume| {
            let mut all = cluster.json(&format!("volume show --properties {volume}"))?["properties"].clone();
            // An export names a volume's class even if it came from the project.
            all["class"]["source"].take();
            Ok((all, cluster.show(volume)?.uint("min_in_sync")?))
        };
        ["lab/db", "lab/logs"].into_iter().map(properties).collect::<Result<Vec<_>>>()
    };
    let before = describe()?;

    for volume in cluster.volumes()? {
        cluster.ctl(&format!("volume delete {volume} --now --yes"))?;
        cluster.wait(&volume, "deleted")?;
    }
    for command in ["project delete lab", "class delete gold", "plan delete nightly", "plan delete weekly"] {
        eventually(60, || cluster.ctl(&format!("{command} --yes")))?;
    }
    cluster.ctl(&format!("drive set {drive} --pool default"))?;
    eventually(60, || cluster.ctl("pool delete fast"))?;
    assert_eq!(cluster.ctl("config export")?.trim(), "schema: config/1");

    eventually(60, apply)?;
    assert_eq!(cluster.ctl("config export")?, export);
    assert_eq!(describe()?, before);
    Ok(())
}

async fn use_the_client(cluster: &Cluster) -> Result<()> {
    let [metad, nbd] =
        [cluster.dir().join("m1/admin.sock"), cluster.nbd_socket("n1")].map(|p| p.display().to_string());
    quick_start::run(&metad, &nbd).await.map_err(|error| anyhow!("quick_start: {error}"))?;
    projects::run(&metad).await.map_err(|error| anyhow!("projects: {error}"))?;

    let client = client::Cluster::connect_to(&[&metad]).await?;
    let limits = client.volume_properties("restored").await?;
    assert_eq!((&*limits["iops"].value, &*limits["throughput"].value), ("5000", "125MB/s"));
    let smaller = client.restore_volume("example@first", Volume::new("small").with_size(GIB / 2)).await;
    assert_eq!(smaller.expect_err("it is too small").refusal().map(|refusal| refusal.code), Some(1501));
    assert!(client.volume("small").await.expect_err("it does not exist").is_not_found());
    assert!(
        client
            .create_volume(Volume::new("example").with_size(GIB))
            .await
            .expect_err("it exists")
            .is_conflict()
    );
    assert!(client.watch_volume_metrics("small").recv().await.expect_err("it does not exist").is_not_found());

    let mut events = client.watch_events().await?;
    client.update_volume(Volume::new("tmp").with_iops(150).with_label("seen", "yes")).await?;
    while !events.recv().await?.text.contains("iops=150") {}
    let selected = client.list_volumes(Some("seen=yes")).await?;
    assert_eq!(Vec::from_iter(selected.iter().map(|volume| &*volume.name)), ["tmp"]);

    let job = client.move_volume("tmp", Destination::new().with_pool("fast")).await?;
    client.wait_for_job(job.expect("the copy is in another pool")).await?;
    assert_eq!(cluster.show("tmp")?.string("pool/name")?, "fast");

    cluster.wait("restored", "detached")?;
    client.wait_for_job(client.flatten_volume("restored").await?).await?;
    client.delete_snapshot("example@first").await?;
    assert_eq!(client.list_snapshots("example").await?, []);
    Ok(())
}

async fn use_keys_from_another_host(cluster: &Cluster) -> Result<()> {
    cluster.ctl("user create ann --output ann")?;
    cluster.ctl("key generate")?;
    let client = client::Cluster::connect_with_config(cluster.path("ann/blockctl.toml")).await?;
    let volume = |name: &str| Volume::new(name).with_size(MIB);
    assert!(client.create_volume(volume("records").with_encryption(true)).await?.encrypted);

    client.create_project(Project::new("clinic").with_quota(GIB)).await?;
    client.update_project(Project::new("clinic").with_required_encryption()).await?;
    client.create_volume(volume("clinic/scans")).await?;
    let plain = client.create_volume(volume("clinic/plain").with_encryption(false)).await;
    assert_eq!(plain.expect_err("it is required").refusal().map(|refusal| refusal.code), Some(2804));
    let clinic = client.list_projects().await?.remove(0);
    assert_eq!((&*clinic.name, clinic.volumes, clinic.provisioned), ("clinic", 1, MIB));
    let sets = |owner: &client::v1::Definition, key, value| {
        owner.properties.iter().any(|property| property.key == key && property.value == value)
    };
    assert!(sets(&clinic, "quota", "1GiB") && sets(&clinic, "encryption", "required"), "{clinic:?}");
    let classes = client.list_classes().await?;
    assert!(classes.iter().any(|class| class.name == "gold" && sets(class, "iops", "20000")));
    let encrypted = client.list_volumes(None).await?.into_iter().filter(|volume| volume.encrypted);
    let mut names = Vec::from_iter(encrypted.map(|volume| volume.name));
    names.sort();
    assert_eq!(names, ["clinic/scans", "records"]);

    let old = client.list_keys().await?.keys.remove(0);
    let export = client.export_keys().await?;
    assert!(export.contains(&old.id), "{export}");
    cluster.ctl("key generate")?;
    let rotated = client.rotate_keys().await?;
    assert_eq!((rotated.rewrapped, rotated.replaced), (2, vec![old.wrapping_key]));
    let imported = client.import_keys(&export).await?;
    assert_eq!((imported.keys, imported.added), (2, 0));
    assert_eq!(client.list_keys().await?.keys[0].wrapping_key, rotated.wrapping_key);
    Ok(())
}
