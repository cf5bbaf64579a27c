//! Applies and exports configuration files. `docs/reference/formats.md` describes the file and the rules.
//!
//! `apply` parses the `file`, fetches the `state`, and computes a [`Plan`]. It then sends the
//! plan twice: as a dry run, so that a mistake in the last entry changes nothing, and for real. No step deletes or
//! shrinks an object, and nothing is stored between runs, so a run that fails midway can simply be repeated.

mod changes;
mod export;
mod file;
mod protection;
mod sections;
mod shares;
mod state;
mod volumes;

pub use file::SCHEMA;

use crate::Result;
use changes::{Consent, Request, Step};
use client::control::{Control, Rpc, dry_run_id, request_id};
use errors::{ErrorCode, Failure, exit};
use file::File;
use grpc::v1;
use proto::text::count;
use state::State;

/// The size limit of a file that metad applies, in bytes.
pub const FILE_MAX: usize = 1 << 20;
/// The number of earlier changes that metad remembers when it evaluates a request of a dry run.
const DRY_RUN_MEMORY: usize = 256;

/// Describes the objects that the caller may see as a file.
///
/// # Errors
///
/// Fails like [`Control::call`].
pub async fn export(control: &Control) -> Result<v1::ExportedConfig> {
    let file = export::export(&State::fetch(control, None).await?, os::wall_ms());
    Ok(v1::ExportedConfig { file: file.to_yaml(), config: serde_json::json!(file).to_string() })
}

/// Serves the call `ApplyConfig`, whose file may be hostile and whose consents are given in advance.
///
/// # Errors
///
/// Fails if the file is invalid or too complex, if a consent is missing, or if a step is refused.
pub async fn serve(control: &Control, request: v1::ApplyConfigRequest) -> Result<v1::ConfigChanges> {
    let source = "file";
    let file = File::parse_untrusted(&request.file).map_err(|problem| problem.in_file(source))?;
    let plan = Plan::check(control, &Input { source, file }, request.allow_moves).await?;
    if request.dry_run {
        return Ok(plan.preview());
    }
    if let Some(action) = plan.to_confirm().filter(|_| !request.confirm) {
        return Err(Failure::new(ErrorCode::NOT_CONFIRMED, format!("confirmation is required to {action}"))
            .fix("repeat the request with confirm, or preview it with dry_run"));
    }
    plan.execute().await
}

/// A parsed configuration file.
pub struct Input<'a> {
    /// The name of the file in error messages.
    source: &'a str,
    file: File,
}

impl<'a> Input<'a> {
    /// Parses the YAML or JSON `text` of the file named `source`.
    ///
    /// # Errors
    ///
    /// Fails with a message that begins with `SOURCE:LINE: `, as all errors about the file do.
    pub fn parse(source: &'a str, text: &str) -> Result<Input<'a>> {
        Ok(Input { source, file: File::parse(text).map_err(|problem| problem.in_file(source))? })
    }
}

/// The steps that make the cluster agree with a file. They have passed a dry run.
pub struct Plan<'a> {
    control: &'a Control,
    source: &'a str,
    steps: Vec<Step>,
    /// Has one change for each step.
    report: v1::ConfigChanges,
}

impl<'a> Plan<'a> {
    /// Compares the file with the cluster, and sends the steps as a dry run.
    ///
    /// # Errors
    ///
    /// Fails if a step would be refused, or would move data without `allow_moves`.
    pub async fn check(control: &'a Control, input: &Input<'a>, allow_moves: bool) -> Result<Plan<'a>> {
        let Input { source, file } = input;
        let state = State::fetch(control, Some(file)).await?;
        let mut steps = changes::plan(file, &state).map_err(|problem| problem.in_file(source))?;
        if let Some(step) = steps.iter().find(|step| step.consent == Consent::Move && !allow_moves) {
            let message = format!("{} {} needs a move", step.kind, step.name);
            let error = Failure::new(ErrorCode::APPLY_MOVES_DATA, message)
                .cause(format!("these changes copy data between drives:{}", quote(&steps, Consent::Move)))
                .fix("run the command again with --move, or set allow_moves in the request");
            return Err(step.locate(error).in_file(source));
        }
        let mut report = v1::ConfigChanges::default();
        let run = dry_run_id();
        for (index, step) in steps.iter_mut().enumerate() {
            // The calls for shares see the volume that the dry run would create, so their refusals are final.
            let is_final = matches!(step.request, Request::Share(_) | Request::SetShare(_))
                && index < DRY_RUN_MEMORY
                && report.changes.iter().all(|change| change.checked || change.name != *step.name);
            let checked = match check_step(control, run, step).await {
                Ok(()) => true,
                Err(error) if step.is_dependent && !is_final && may_pass_later(&error, index) => false,
                Err(error) => return Err(step.locate(error).in_file(source)),
            };
            report.changes.push(v1::ConfigChange { checked, ..step.to_api() });
        }
        Ok(Plan { control, source, steps, report })
    }

    /// Returns the result of the dry run.
    #[must_use]
    pub fn preview(self) -> v1::ConfigChanges {
        v1::ConfigChanges { dry_run: true, ..self.report }
    }

    /// Returns the action that the user must confirm before [`Plan::execute`], if any. It completes "This will ...".
    #[must_use]
    pub fn to_confirm(&self) -> Option<String> {
        let steps = quote(&self.steps, Consent::Confirmation);
        (!steps.is_empty()).then(|| format!("reduce the protection of data:{steps}"))
    }

    /// Makes the changes, and waits until new and grown volumes and new shares are ready.
    ///
    /// # Errors
    ///
    /// Stops at the first step that fails. The earlier changes remain, and the error gives their number.
    pub async fn execute(mut self) -> Result<v1::ConfigChanges> {
        for (index, step) in self.steps.iter().enumerate() {
            let progress = format!("{index} of {} made before it", count(self.steps.len(), "change"));
            let result = send(self.control, None, &step.request).await;
            let job = result.map_err(|error| step.locate(error.cause(progress)).in_file(self.source))?;
            self.report.changes[index] = v1::ConfigChange { job, ..step.to_api() };
        }
        Ok(self.report)
    }
}

/// Lists the steps that need `consent`, each on a new line.
fn quote(steps: &[Step], consent: Consent) -> String {
    steps.iter().filter(|step| step.consent == consent).map(|step| format!("\n  {step}")).collect()
}

/// Returns whether the dry run's refusal of step number `index` may be wrong because the step depends on earlier ones.
///
/// metad applies the commands of a dry run on top of each other, which is where it checks sizes against quotas. But it
/// looks names up and places replicas in the real state.
fn may_pass_later(error: &Failure, index: usize) -> bool {
    match error.code {
        ErrorCode::VOLUME_TOO_LARGE | ErrorCode::PROJECT_QUOTA | ErrorCode::ENCRYPTION_REQUIRED => {
            index >= DRY_RUN_MEMORY
        }
        _ => matches!(
            error.exit,
            exit::NOT_FOUND | exit::CONFLICT | exit::STATE | exit::FULL | exit::PRECONDITION
        ),
    }
}

/// Sends one step as a part of the dry run `run`, and adds the points that it would delete to its details.
async fn check_step(control: &Control, run: u128, step: &mut Step) -> Result<()> {
    if let Request::Plan { spec, .. } = &step.request {
        let losses = preview_plan(control, Some(run), spec).await?.losses;
        protection::announce(step, losses);
    }
    send(control, Some(run), &step.request).await.map(drop)
}

/// Within a dry run, the preview includes the effects of the earlier steps.
async fn preview_plan(control: &Control, run: Option<u128>, spec: &v1::PlanSpec) -> Result<v1::PlanPreview> {
    let request = v1::PreviewPlanRequest { spec: Some(spec.clone()) };
    Ok(control.send(run, request, Rpc::preview_plan).await?.unwrap_or_default())
}

/// Sends one step, as a part of the dry run `run` if that is given. Returns the ID of the job that it has started.
async fn send(control: &Control, run: Option<u128>, request: &Request) -> Result<Option<u64>> {
    macro_rules! send {
        ($request:ident, $method:ident) => {{
            let mut request = $request.clone();
            request.request_id = request_id();
            control.send(run, request, Rpc::$method).await?
        }};
    }
    let job = |response: Option<v1::DrainResponse>| Some(response?.job?.id);
    let placed = match request {
        Request::Assign(request) => return Ok(job(send!(request, assign_drives))),
        Request::Move(request) => return Ok(job(send!(request, move_volume))),
        Request::Create(request) => send!(request, create_volume).and(Some(&request.name)),
        Request::Grow(request) => send!(request, resize_volume).and(Some(&request.name)),
        Request::Plan { spec, losses } => {
            let mut request = v1::SetPlanRequest { spec: Some(spec.clone()), ..Default::default() };
            // The losses may have changed since the user saw them. Without a confirmation, the cluster refuses.
            if !losses.is_empty() {
                let preview = preview_plan(control, run, spec).await?;
                if preview.losses.iter().all(|loss| protection::is_announced(loss, losses)) {
                    request.confirmation = preview.confirmation;
                }
            }
            send!(request, set_plan).and(None)
        }
        Request::Share(request) => {
            if send!(request, create_share).is_some() {
                crate::shares::check_mounts(&crate::shares::settle(control, &request.name, |_| ()).await?)?;
            }
            None
        }
        Request::SetShare(request) => send!(request, set_share).and(None),
        Request::Class(request) => send!(request, set_class).and(None),
        Request::Project(request) => send!(request, set_project).and(None),
        Request::Set(request) => send!(request, set_volume).and(None),
        Request::Tier(request) => send!(request, set_tier).and(None),
        Request::Rule(request) => send!(request, set_lifecycle_rule).and(None),
        Request::Cache(request) => send!(request, set_cache).and(None),
    };
    if let Some(volume) = placed {
        control.wait_for(volume, v1::WaitFor::Ready, client::READY_TIMEOUT).await?;
    }
    Ok(None)
}

/// Returns whether metad can parse the text as a file. The fuzz tests call this.
pub fn is_well_formed(text: &str) -> bool {
    File::parse_untrusted(text).is_ok()
}
#[cfg(test)]
mod tests;
