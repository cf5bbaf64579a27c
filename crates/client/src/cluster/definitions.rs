//! The methods for projects and classes.

use super::{Class, Cluster, Project, Result};
use crate::control::{Rpc, request_id};
use crate::v1::{self, WriteMode};
use std::collections::BTreeMap;

fn write(name: String, properties: BTreeMap<String, String>, mode: WriteMode) -> v1::SetDefinitionRequest {
    v1::SetDefinitionRequest { name, mode: mode.into(), properties, request_id: request_id() }
}

fn deletion(name: &str) -> v1::DeleteDefinitionRequest {
    v1::DeleteDefinitionRequest { name: name.into(), request_id: request_id() }
}

impl Cluster {
    /// Creates a project.
    ///
    /// # Errors
    ///
    /// Fails if the project exists, or if a property is invalid or names a missing object.
    pub async fn create_project(&self, project: Project) -> Result<()> {
        self.control
            .call(write(project.name, project.properties, WriteMode::Create), Rpc::set_project)
            .await?;
        Ok(())
    }

    /// Changes the properties that `project` sets, and keeps the others.
    ///
    /// # Errors
    ///
    /// Fails if the project does not exist, or if a property is invalid or names a missing object.
    pub async fn update_project(&self, project: Project) -> Result<()> {
        self.control
            .call(write(project.name, project.properties, WriteMode::Update), Rpc::set_project)
            .await?;
        Ok(())
    }

    /// Deletes a project.
    ///
    /// # Errors
    ///
    /// Fails if the project does not exist or has volumes, even in the trash.
    pub async fn delete_project(&self, name: &str) -> Result<()> {
        self.control.call(deletion(name), Rpc::delete_project).await?;
        Ok(())
    }

    /// Lists the projects by name.
    ///
    /// # Errors
    ///
    /// Fails only for the reasons that [all methods](Cluster#errors) share.
    pub async fn list_projects(&self) -> Result<Vec<v1::Definition>> {
        Ok(self.control.call(v1::ListDefinitionsRequest {}, Rpc::list_projects).await?.definitions)
    }

    /// Creates a class.
    ///
    /// # Errors
    ///
    /// Fails if the class exists, or if a property is invalid or names a missing object.
    pub async fn create_class(&self, class: Class) -> Result<()> {
        self.control.call(write(class.name, class.properties, WriteMode::Create), Rpc::set_class).await?;
        Ok(())
    }

    /// Changes the properties that `class` sets, and keeps the others. New limits reach its volumes at once.
    ///
    /// # Errors
    ///
    /// Fails if the class does not exist, or if a property is invalid or names a missing object.
    pub async fn update_class(&self, class: Class) -> Result<()> {
        self.control.call(write(class.name, class.properties, WriteMode::Update), Rpc::set_class).await?;
        Ok(())
    }

    /// Deletes a class, or undoes the changes to a preset.
    ///
    /// # Errors
    ///
    /// Fails if the class does not exist, is an unchanged preset, or is used by a volume or a project.
    pub async fn delete_class(&self, name: &str) -> Result<()> {
        self.control.call(deletion(name), Rpc::delete_class).await?;
        Ok(())
    }

    /// Lists the classes by name, including the presets.
    ///
    /// # Errors
    ///
    /// Fails only for the reasons that [all methods](Cluster#errors) share.
    pub async fn list_classes(&self) -> Result<Vec<v1::Definition>> {
        Ok(self.control.call(v1::ListDefinitionsRequest {}, Rpc::list_classes).await?.definitions)
    }
}
