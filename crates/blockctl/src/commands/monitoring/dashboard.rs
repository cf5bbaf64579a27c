//! `blockctl dashboard`.

use crate::prelude::*;

/// How long to wait for the leader's list of dashboards. The command works without it.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for one metad's own description, which it gives without any I/O.
const METAD_TIMEOUT: Duration = Duration::from_secs(2);

const LOGIN: &str = "\
To log in, create a token:      blockctl token create NAME --role admin
To trust the certificate, add the cluster's authority to your browser:
                                blockctl dashboard --ca > blockd-ca.pem";

/// Show the addresses of the web dashboard, and how to log in.
///
/// Every metad serves the dashboard. Without a quorum, only the metad that responds to this command is listed.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("dashboard", "dashboard --ca > blockd-ca.pem"))]
pub struct Dashboard {
    /// Print only the certificate of the cluster's authority, in PEM encoding. Browsers and Prometheus can verify
    /// the dashboard and the metrics pages with it.
    #[arg(long)]
    ca: bool,
}

impl Dashboard {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let control = context.control()?.with_attempt_timeout(METAD_TIMEOUT);
        let own = control.call(v1::MetadRequest::default(), Rpc::metad).await?;
        if self.ca {
            if own.authorities_pem.is_empty() {
                return Err(unavailable(&own, "cannot get the cluster's certificate authority"));
            }
            return Ok(Output::new(
                "dashboard.ca/1",
                json!({"ca_pem": own.authorities_pem}),
                own.authorities_pem,
            ));
        }
        let sample = control.with_timeout(LEADER_TIMEOUT).call(v1::SampleRequest {}, Rpc::sample).await.ok();
        let has_leader = sample.is_some();
        let sites = sites(&own, sample.unwrap_or_default().metads);
        if sites.is_empty() {
            return Err(unavailable(&own, "no reachable metad serves the dashboard"));
        }
        let urls = Vec::from_iter(sites.iter().map(|site| &site.dashboard));
        let json = json!({"urls": urls, "ca_pem": own.authorities_pem});
        let rows = sites.into_iter().map(|site| {
            [site.dashboard, site.metad.unwrap_or_default().name, if site.up { "up" } else { "down" }.into()]
        });
        let note = text_if(
            !has_leader,
            "\nNo leader responds, so other addresses may be missing, and tokens cannot be created.",
        );
        let text = format!("{}\n{note}\n{LOGIN}", table(&["URL", "HOST", "STATE"], rows));
        Ok(Output::new("dashboard/1", json, text))
    }
}

/// Returns the metads that serve a dashboard, those that are up first. `own` is the metad that has responded, whose
/// address the leader may not have learned yet.
fn sites(own: &v1::MetadInfo, mut metads: Vec<v1::MetadSample>) -> Vec<v1::MetadSample> {
    let listed = metads.iter().position(|site| site.metad.as_ref().is_some_and(|metad| metad.id == own.id));
    let index = listed.unwrap_or_else(|| {
        metads.push(v1::MetadSample::default());
        metads.len() - 1
    });
    metads[index].dashboard.clone_from(&own.dashboard);
    metads[index].up = true;
    metads.retain(|site| !site.dashboard.is_empty());
    metads.sort_by_key(|site| !site.up);
    metads
}

fn unavailable(own: &v1::MetadInfo, message: &str) -> Failure {
    let (cause, fix) = if own.cluster.is_empty() {
        ("the metad belongs to no cluster".into(), "run `blockctl cluster init` or `cluster join` first")
    } else if own.authorities_pem.is_empty() {
        (
            format!("metad {} runs release {}, which has no dashboard", own.id, own.version),
            "upgrade the metads",
        )
    } else {
        (
            format!("metad {} has `web_address = \"off\"`, or could not bind the port", own.id),
            "check `web_address` in metad.toml and the metad's log, then restart the metad",
        )
    };
    Failure::new(ErrorCode::NO_DASHBOARD, message).cause(cause).fix(fix)
}
