//! `blockctl user`: people and programs, with their roles and credentials.

use crate::prelude::*;
use client::discovery::{CONFIG_FILE, CREDENTIAL_FILES, Config};
use schema::roles::{Rights, Role};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    Create(Create),
    /// Print a link with which a new or existing user chooses a password for the dashboard.
    #[command(after_help = examples!("user invite ann --role admin", "user invite ann --reset"))]
    Invite {
        /// Name of the user.
        name: String,
        /// The role of a new user.
        #[arg(long, value_parser = ["admin", "operator", "viewer"])]
        role: Option<String>,
        /// Confine the role to the volumes of this project.
        #[arg(long, requires = "role")]
        project: Option<String>,
        /// Remove the user's password and second factor, and end its sessions.
        #[arg(long)]
        reset: bool,
    },
    /// Change a user's role. Those of its tokens that exceed the new role are revoked.
    #[command(after_help = examples!("user set ann --role viewer"))]
    Set {
        /// Name of the user.
        name: String,
        /// The new role.
        #[arg(long, value_parser = ["admin", "operator", "viewer", "nbd", "provisioner"])]
        role: String,
        /// Confine the role to the volumes of this project.
        #[arg(long)]
        project: Option<String>,
    },
    /// List the users and their credentials.
    #[command(visible_alias = "ls", after_help = examples!("user list"))]
    List,
    /// Delete a user. Its certificate, password, tokens and sessions stop working at once.
    ///
    /// Deleting an administrator also cancels all unused join tokens.
    #[command(visible_alias = "rm", after_help = examples!("user delete ann"))]
    Delete {
        /// Name of the user.
        name: String,
    },
}

impl Command {
    pub async fn run(self, context: &Context) -> Result<Output> {
        match self {
            Command::Create(args) => args.run(context).await,
            Command::List => {
                let users = context.control()?.call(v1::ListUsersRequest {}, Rpc::list_users).await?.users;
                let json = json::of(&v1::Users { users: users.clone() });
                let rows = users
                    .iter()
                    .map(|user| [user.name.clone(), describe_role(&user.role), user.credentials_text()]);
                Ok(Output::new("user.list/2", json, table(&["NAME", "ROLE", "CREDENTIALS"], rows)))
            }
            Command::Invite { name, role, project, reset } => {
                let role = role.map(|role| join_role(&role, project.as_deref())).transpose()?;
                let change = context.change(&format!("invite user {name}"))?;
                let request = v1::InviteUserRequest { name, role: role.unwrap_or_default(), reset };
                let Some(link) = change.send(request, Rpc::invite_user).await? else {
                    return Ok(change.preview());
                };
                warn_if_not_in_force(&link.not_in_force);
                let text = format!("To choose a password, open this link within 24 hours:\n\n    {link}");
                Ok(Output::new("user.invite/1", json::of(&link), text))
            }
            Command::Set { name, role, project } => {
                let role = join_role(&role, project.as_deref())?;
                let effect = format!("user {name} the role {}", describe_role(&role));
                let change = context.change(&format!("give {effect}"))?;
                let users = change.control().call(v1::ListUsersRequest {}, Rpc::list_users).await?.users;
                if let Some(old) = users.iter().find(|user| user.name == name) {
                    confirm_leaving_project(context, &format!("user {name}"), &old.role, &role)?;
                }
                change
                    .send(v1::SetUserRequest { name, role, request_id: request_id() }, Rpc::set_user)
                    .await?;
                Ok(change.done("user.set/1", format!("Gave {effect}")))
            }
            Command::Delete { name } => {
                let change = context.destructive_change(&format!("delete user {name}"), &name)?;
                let request = v1::DeleteUserRequest { name: name.clone(), request_id: request_id() };
                change.send(request, Rpc::delete_user).await?;
                Ok(change.done("user.delete/1", format!("Deleted user {name}")))
            }
        }
    }
}

/// Create a user, and write its key and certificate to a directory.
///
/// The key is generated here and is not sent to the cluster. QEMU and libnbd can use the directory as it is. Unless
/// the role is `nbd`, it also contains a configuration file for `blockctl --config`.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "user create ann --output ann",
    "user create bob --role operator --project lab --output bob",
    "user create k8s --role provisioner --helm",
    "user create backup --role nbd --output /etc/pki/blockd --ttl 365d",
))]
pub struct Create {
    /// Name of the user.
    name: String,
    /// The user's role: `viewer` reads, `operator` also manages volumes and snapshots, and `admin` does everything.
    /// `nbd` only opens volumes that are granted to it. `provisioner`, for the Kubernetes driver, manages and opens the
    /// volumes that it has created or was granted [default: admin, or with --replace the user's present role and
    /// project]
    #[arg(long, value_parser = ["admin", "operator", "viewer", "nbd", "provisioner"])]
    role: Option<String>,
    /// Confine the role to the volumes of this project.
    #[arg(long, value_name = "PROJECT", requires = "role")]
    project: Option<String>,
    /// Directory for the files. It is created if necessary.
    #[arg(long, value_name = "DIR", required_unless_present = "helm")]
    output: Option<PathBuf>,
    /// Print a provisioner's files as values for the Helm chart instead. For a new user, this also turns on the setting
    /// `remote_nbd`, which opens port 10809 of the hosts.
    #[arg(long, conflicts_with = "output")]
    helm: bool,
    /// Time after which the certificate expires.
    #[arg(long, value_name = "DURATION", default_value = "1825d", value_parser = values::duration)]
    ttl: Duration,
    /// Replace the certificate of an existing user, and overwrite existing files. The old certificate stops working.
    #[arg(long)]
    replace: bool,
}

impl Create {
    async fn run(self, context: &Context) -> Result<Output> {
        let Create { name, role, project, output, helm, ttl, replace } = self;
        let role = role.map(|role| join_role(&role, project.as_deref())).transpose()?;
        let mut paths = output.iter().flat_map(|dir| file_names().map(move |file| dir.join(file)));
        if let Some(path) = paths.find(|path| !replace && path.exists()) {
            return Err(Failure::new(ErrorCode::FILE_EXISTS, format!("{} already exists", path.display()))
                .fix("choose another directory, or add --replace"));
        }
        let change = context.change(&format!("create user {name}"))?;
        let users = change.control().call(v1::ListUsersRequest {}, Rpc::list_users).await?.users;
        let present = users.into_iter().find(|user| user.name == name).map(|user| user.role);
        if let Some((role, present)) = role.as_ref().zip(present.as_ref()).filter(|_| replace) {
            confirm_leaving_project(context, &format!("user {name}"), present, role)?;
        }
        let is_new = present.is_none();
        let role = role.or(present).unwrap_or_else(|| "admin".into());
        if helm && split_role(&role).0 != Role::Provisioner.as_str() {
            return Err(Failure::usage(
                "every Kubernetes host gets this credential, so --helm is only for provisioners",
                "give --role provisioner",
            ));
        }
        // Ask first, because this command may be about to replace the certificate that it uses.
        let metads = change.control().call(v1::ListMetadsRequest {}, Rpc::list_metads).await?.metads;
        if let Some(output) = output.as_ref().filter(|_| !context.dry_run) {
            let io_error = |error| Failure::io(output.display(), &error);
            std::fs::DirBuilder::new().recursive(true).mode(0o700).create(output).map_err(io_error)?;
            tempfile::tempfile_in(output).map_err(io_error)?;
        }
        // This comes first, because a failure after the user's creation would lose its key.
        if helm && is_new {
            enable_remote_nbd(&change).await?;
        }
        let invalid = |error| Failure::io("the credential", &std::io::Error::other(error));
        let key = grpc::pki::Key::generate().map_err(invalid)?;
        let public_key = key.public_key();
        let ttl_ms = values::millis(ttl);
        let request_id = request_id();
        let request = v1::CreateUserRequest {
            name: name.clone(),
            role: role.clone(),
            public_key,
            ttl_ms,
            replace,
            request_id,
        };
        let Some(certificates) = change.send(request, Rpc::create_user).await? else {
            return Ok(change.preview());
        };
        warn_if_not_in_force(&certificates.not_in_force);
        let credential = grpc::enroll::credential(&certificates, key).map_err(invalid)?;

        let authorities = credential.authorities().iter().map(grpc::pki::Certificate::pem).collect();
        let mut texts = vec![credential.key().pem(), credential.certificate().pem(), authorities];
        if split_role(&role).0 != "nbd" {
            let endpoints =
                metads.into_iter().filter(|metad| metad.voter).map(|metad| metad.address).collect();
            texts.push(Config { endpoints, certificates: ".".into() }.to_toml());
        }
        let mut result = if let Some(output) = &output {
            write_files(&name, &role, output, &texts)?
        } else {
            let (values, text) = crate::helm::values(&name, &file_names().zip(texts).collect());
            Output::new("user.helm/1", json!({"name": name, "values": values}), text)
        };
        result.json.insert("not_in_force".into(), json!(certificates.not_in_force));
        Ok(result)
    }
}

/// Names the daemons that may still accept a replaced credential. The command succeeds nevertheless, because a script
/// must not discard its new secret.
pub fn warn_if_not_in_force(daemons: &[String]) {
    if !daemons.is_empty() {
        eprintln!(
            "The change is saved, but not yet in force on {}.\n\
             A daemon that is cut off keeps its connections, and lets old tokens read for up to two hours.\n\
             Make sure that these daemons are stopped, or reconnect them. Do not repeat the command.",
            daemons.join(", ")
        );
    }
}

fn file_names() -> impl Iterator<Item = &'static str> {
    CREDENTIAL_FILES.into_iter().chain([CONFIG_FILE])
}

async fn enable_remote_nbd(change: &Change) -> Result<()> {
    let request =
        v1::SetConfigRequest { key: "remote_nbd".into(), value: "on".into(), request_id: request_id() };
    let verb = if change.send(request, Rpc::set_config).await?.is_some() { "Set" } else { "Would set" };
    eprintln!("{verb} remote_nbd=on, so that Kubernetes hosts can connect to the storage hosts");
    Ok(())
}

fn write_files(name: &str, role: &str, output: &Path, texts: &[String]) -> Result<Output> {
    let mut text = format!("Created user {name} with role {} in {}", describe_role(role), output.display());
    let (role, project) = split_role(role);
    if ![Role::Nbd, Role::Provisioner].map(Role::as_str).contains(&role) {
        text += &format!("\nTo use it, run: blockctl --config {} status", output.join(CONFIG_FILE).display());
    }
    for (file, contents) in file_names().zip(texts) {
        let mode = if file == CREDENTIAL_FILES[0] { 0o600 } else { 0o644 };
        replace_file(output, file, contents, mode).map_err(|error| Failure::io(output.display(), &error))?;
    }
    let files: Vec<_> = file_names().take(texts.len()).collect();
    let json = json!({"name": name, "role": role, "project": project, "output": output.display().to_string(), "files": files});
    Ok(Output::new("user.create/1", json, text))
}

/// Asks for confirmation before `holder` gets a role in the whole cluster instead of one in a project, which is what a
/// forgotten `--project` would cause.
pub fn confirm_leaving_project(context: &Context, holder: &str, old: &str, new: &str) -> Result<()> {
    if let ((_, Some(project)), (role, None)) = (split_role(old), split_role(new))
        && role != Role::Nbd.as_str()
    {
        let action = format!(
            "give {holder} the role {role} in the whole cluster (to keep it in its project, add --project {project})"
        );
        context.confirm(&action, "whole cluster")?;
    }
    Ok(())
}

/// Returns a role and its project as the API writes them.
pub fn join_role(role: &str, project: Option<&str>) -> Result<String> {
    let text = project.map_or_else(|| role.into(), |project| format!("{role}:{project}"));
    let rights =
        text.parse::<Rights>().map_err(|cause| Failure::usage(cause, "correct or omit --project"))?;
    Ok(rights.to_string())
}

/// Reverses [`join_role`], also for the roles of a later release.
pub fn split_role(text: &str) -> (&str, Option<&str>) {
    text.split_once(':').map_or((text, None), |(role, project)| (role, Some(project)))
}

/// Formats a role from the API as `viewer` or `viewer in project lab`.
pub fn describe_role(text: &str) -> String {
    text.parse::<Rights>().map_or_else(|_| text.into(), |rights| rights.describe())
}

fn replace_file(dir: &Path, name: &str, text: &str, mode: u32) -> std::io::Result<()> {
    let mut file = tempfile::NamedTempFile::new_in(dir)?;
    file.write_all(text.as_bytes())?;
    file.as_file().set_permissions(PermissionsExt::from_mode(mode))?;
    file.persist(dir.join(name))?.sync_all()
}
