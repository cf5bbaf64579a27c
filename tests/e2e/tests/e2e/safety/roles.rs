//! A role cannot reach by a detour what it may not do directly.

use anyhow::{Context, Result};
use e2e::{Host, Run};

#[test]
#[ignore = "starts a cluster"]
fn an_operator_cannot_clone_into_a_project_or_erase_by_a_rollback() -> Result<()> {
    let cluster = Host::shared()?.cluster(1).start()?;
    cluster.create_volume("payroll", "1MiB")?;
    cluster.ctl("project create lab")?;
    cluster.ctl("user create op --role operator --output op")?;
    let config = cluster.path("op/blockctl.toml");
    let operator = |args: &str| {
        cluster.host().command("blockctl").arg("--config").arg(&config).arg("--yes").words(args).outcome()
    };
    operator("volume rename payroll lab/payroll")?.error_code("E2101")?;
    operator("volume clone payroll lab/copy")?.error_code("E2101")?;
    operator("volume set payroll expires_after=1s")?.error_code("E2101")?;

    operator("snapshot create payroll@empty")?.success()?;
    operator("volume rollback payroll@empty")?.success()?;
    let safety = cluster.snapshots("payroll")?.into_iter().find(|name| name.contains("@before-rollback-"));
    operator(&format!("snapshot delete {}", safety.context("no safety snapshot")?))?.error_code("E2101")?;
    cluster.destroy()
}
