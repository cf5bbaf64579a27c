//! `blockctl project` and `blockctl class`. Both manage named sets of properties, so they share their handlers.

use crate::prelude::*;
use grpc::v1::WriteMode;

#[derive(clap::Subcommand, Debug)]
pub enum ProjectCommand {
    /// Create a project, which owns the volumes named `PROJECT/VOLUME`.
    ///
    /// Its quotas are `quota` (the sum of its volumes' sizes), `max_volume_size`, `max_snapshots` (per volume) and
    /// `overcommit`. Its other properties, such as `class`, `pool` and `iops`, are defaults for its volumes.
    /// docs/reference/properties.md lists them all.
    #[command(after_help = examples!("project create genomics quota=2TiB max_volume_size=100GiB class=standard"))]
    Create(NewDefinition),
    /// Change the quotas or defaults of a project.
    ///
    /// Limits apply to its existing volumes at once. The pool, the copies and the other properties that determine
    /// where data is stored apply only to new volumes.
    #[command(after_help = examples!("project set genomics quota=4TiB", "project set genomics iops=inherit"))]
    Set(Changes),
    /// List the projects, with their usage and quotas.
    #[command(visible_alias = "ls", after_help = examples!("project list"))]
    List,
    /// Show the usage and the properties of a project.
    #[command(after_help = examples!("project show genomics"))]
    Show {
        /// Name of the project.
        name: String,
    },
    /// Delete a project that has no volumes, not even in the trash.
    #[command(visible_alias = "rm", after_help = examples!("project delete genomics"))]
    Delete {
        /// Name of the project.
        name: String,
    },
}

#[derive(clap::Subcommand, Debug)]
pub enum ClassCommand {
    /// Create a class, which is a named set of properties for volumes.
    ///
    /// docs/reference/properties.md lists the properties.
    #[command(after_help = examples!("class create database pool=nvme iops=20000"))]
    Create(NewDefinition),
    /// Change a class, which may be a preset.
    ///
    /// Limits apply to its existing volumes at once. The pool, the copies and the other properties that determine
    /// where data is stored apply only to new volumes.
    #[command(after_help = examples!("class set standard throughput=250MB/s"))]
    Set(Changes),
    /// List the classes, including the presets.
    #[command(visible_alias = "ls", after_help = examples!("class list"))]
    List,
    /// Show the usage and the properties of a class.
    #[command(after_help = examples!("class show standard"))]
    Show {
        /// Name of the class.
        name: String,
    },
    /// Delete a class that is not in use, or undo the changes to a preset.
    #[command(visible_alias = "rm", after_help = examples!("class delete database"))]
    Delete {
        /// Name of the class.
        name: String,
    },
}

#[derive(clap::Args, Debug)]
pub struct NewDefinition {
    /// Its name.
    name: String,
    /// Its properties.
    #[arg(value_name = "KEY=VALUE", value_parser = values::key_value)]
    properties: Vec<(String, String)>,
}

#[derive(clap::Args, Debug)]
pub struct Changes {
    /// Its name.
    name: String,
    /// The properties to change. The value `inherit` removes one.
    #[arg(required = true, value_name = "KEY=VALUE", value_parser = values::key_value)]
    properties: Vec<(String, String)>,
}

impl ProjectCommand {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let kind = Kind::Project;
        match self {
            Self::Create(args) => kind.write(context, WriteMode::Create, args.name, &args.properties).await,
            Self::Set(args) => kind.write(context, WriteMode::Update, args.name, &args.properties).await,
            Self::List => kind.list(context).await,
            Self::Show { name } => kind.show(context, &name).await,
            Self::Delete { name } => kind.delete(context, name).await,
        }
    }
}

impl ClassCommand {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let kind = Kind::Class;
        match self {
            Self::Create(args) => kind.write(context, WriteMode::Create, args.name, &args.properties).await,
            Self::Set(args) => kind.write(context, WriteMode::Update, args.name, &args.properties).await,
            Self::List => kind.list(context).await,
            Self::Show { name } => kind.show(context, &name).await,
            Self::Delete { name } => kind.delete(context, name).await,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Project,
    Class,
}

impl Kind {
    fn noun(self) -> &'static str {
        if self == Kind::Project { "project" } else { "class" }
    }

    /// Returns all projects or all classes.
    pub async fn fetch(self, context: &Context) -> Result<Vec<v1::Definition>> {
        let control = context.control()?;
        let request = v1::ListDefinitionsRequest {};
        Ok(match self {
            Kind::Project => control.call(request, Rpc::list_projects).await?.definitions,
            Kind::Class => control.call(request, Rpc::list_classes).await?.definitions,
        })
    }

    async fn write(
        self,
        context: &Context,
        mode: WriteMode,
        name: String,
        pairs: &[(String, String)],
    ) -> Result<Output> {
        let (verb, done) = if mode == WriteMode::Create { ("create", "Created") } else { ("set", "Set") };
        let object = format!("{} {name}", self.noun());
        let object = match mode {
            WriteMode::Update => format!("{} on {object}", values::describe_pairs(pairs)),
            _ => object,
        };
        let properties = values::unique_keys(pairs)?;
        let change = context.change(&format!("{verb} {object}"))?;
        let request =
            v1::SetDefinitionRequest { name, mode: mode.into(), properties, request_id: request_id() };
        match self {
            Kind::Project => change.send(request, Rpc::set_project).await?,
            Kind::Class => change.send(request, Rpc::set_class).await?,
        };
        Ok(change.done(&format!("{}.{verb}/1", self.noun()), format!("{done} {object}")))
    }

    async fn delete(self, context: &Context, name: String) -> Result<Output> {
        let object = format!("{} {name}", self.noun());
        let change = context.destructive_change(&format!("delete {object}"), &name)?;
        let request = v1::DeleteDefinitionRequest { name: name.clone(), request_id: request_id() };
        match self {
            Kind::Project => change.send(request, Rpc::delete_project).await?,
            Kind::Class => change.send(request, Rpc::delete_class).await?,
        };
        let is_preset = self.fetch(context).await?.iter().any(|row| row.name == name && row.preset);
        let message =
            if is_preset { format!("Reset {object} to its preset") } else { format!("Deleted {object}") };
        Ok(change.done(&format!("{}.delete/1", self.noun()), message))
    }

    async fn list(self, context: &Context) -> Result<Output> {
        let all = self.fetch(context).await?;
        let rows = all.iter().map(|row| {
            let properties = Vec::from_iter(row.properties.iter().map(|p| format!("{}={}", p.key, p.value)));
            [row.name.clone(), row.volumes.to_string(), format_size(row.provisioned), properties.join(" ")]
        });
        let key = if self == Kind::Project { "projects" } else { "classes" };
        let json = json!({key: Value::from_iter(all.iter().map(json::of))});
        let text = table(&["NAME", "VOLUMES", "PROVISIONED", "PROPERTIES"], rows);
        Ok(Output::new(&format!("{}.list/1", self.noun()), json, text))
    }

    /// Returns the project or class `name`, or the error that metad gives for a missing one.
    pub async fn find(self, context: &Context, name: &str) -> Result<v1::Definition> {
        let noun = self.noun();
        let title = if self == Kind::Project { "Project" } else { "Class" };
        let missing = || Failure::new(ErrorCode::NOT_FOUND, format!("{title} {name} not found"));
        let found = self.fetch(context).await?.into_iter().find(|row| row.name == name);
        found.ok_or_else(|| missing().fix(format!("blockctl {noun} list")))
    }

    async fn show(self, context: &Context, name: &str) -> Result<Output> {
        let row = self.find(context, name).await?;
        let properties = Vec::from_iter(row.properties.iter().map(|p| format!("{}={}", p.key, p.value)));
        let text = details(&[
            ("Name", format!("{name}{}", text_if(row.preset, " (preset)"))),
            (
                "Usage",
                format!("{} with {} in total", count(row.volumes, "volume"), format_size(row.provisioned)),
            ),
            ("Properties", properties.join("\n")),
        ]);
        Ok(Output::new(&format!("{}.show/1", self.noun()), json::of(&row), text))
    }
}
