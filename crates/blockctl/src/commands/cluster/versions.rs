//! `blockctl host list --versions`.

use crate::prelude::*;

pub async fn run(context: &Context) -> Result<Output> {
    let versions = context.control()?.call(v1::ListVersionsRequest {}, Rpc::list_versions).await?;
    let json = json::of(&versions);
    let table = columns!(for daemon in versions.daemons.iter() => {
        "DAEMON" => label(daemon),
        "STATE" => if daemon.up { "up" } else { "down" },
        "VERSION" => daemon.version,
        "LEVELS" => text_if(daemon.level_max > 0, format!("{}-{}", daemon.level_min, daemon.level_max)),
    });
    Ok(Output::new("cluster.versions/1", json, format!("{}\n\n{table}", summary(&versions))))
}

fn label(daemon: &v1::DaemonVersion) -> String {
    format!("{} {}", daemon.kind(), daemon.name)
}

/// Describes the level, and what keeps it from rising.
fn summary(versions: &v1::Versions) -> String {
    let v1::Versions { level, hold, daemons, .. } = versions;
    let behind = daemons.iter().filter(|daemon| !daemon.up || daemon.level_max <= *level);
    let behind: Vec<String> = behind.map(label).collect();
    let note = if *hold {
        "held; to release it: blockctl config set hold_level=off".into()
    } else if daemons.iter().all(|daemon| daemon.level_max <= *level) {
        "the highest that the daemons support".into()
    } else if behind.is_empty() {
        "about to rise".into()
    } else {
        format!("waiting for {}", list(&behind))
    };
    format!("Feature level {level} ({note})")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_summary_names_the_daemons_that_are_old_or_down() {
        let node = |name: &str, up, level_max| v1::DaemonVersion {
            kind: v1::DaemonKind::Blockd.into(),
            name: name.into(),
            up,
            level_max,
            ..Default::default()
        };
        let daemons = vec![node("a", true, 2), node("b", true, 1), node("c", false, 2)];
        let versions = v1::Versions { level: 1, hold: false, supported: 1, daemons };
        assert_eq!(summary(&versions), "Feature level 1 (waiting for blockd b, blockd c)");
    }
}
