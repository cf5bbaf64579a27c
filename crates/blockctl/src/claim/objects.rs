//! Hands an existing volume to a Kubernetes cluster, and writes its PersistentVolume and its claim.

use crate::error::Result;
use client::control::{Control, Rpc, request_id};
use errors::{ErrorCode, Failure, exit};
use grpc::v1;
use proto::names::project_of;
use schema::claim::{ACCESS, ANY_FILE_SYSTEM, BLOCK, CONTENTS, NAME, NAMESPACE};
use schema::roles::{Rights, Role};
use serde_json::{Value, json};
use std::collections::BTreeMap;

const DRIVER: &str = "csi.blockd.io";

/// The options that describe the claim. A command that includes them must have an option `kubernetes`.
#[derive(clap::Args, Debug, Default)]
pub struct ClaimOptions {
    /// Claim that gets the volume [default: the claim that it had]
    #[arg(long, value_name = "NAMESPACE/NAME", requires = "kubernetes", value_parser = parse_claim)]
    claim: Option<(String, String)>,
    /// The volume's file system, or `block` for a raw device [default: as in the claim that it had]
    #[arg(long, requires = "kubernetes", value_parser = ["ext4", "xfs", BLOCK])]
    contents: Option<String>,
    /// Storage class of the claim [default: blockd]
    #[arg(long, value_name = "NAME", requires = "kubernetes")]
    storage_class: Option<String>,
}

fn parse_claim(text: &str) -> Result<(String, String), &'static str> {
    let is_name = |name: &str| {
        (1..=253).contains(&name.len())
            && name.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '-' | '.'))
    };
    match text.split_once('/') {
        Some((namespace, name)) if is_name(namespace) && is_name(name) => Ok((namespace.into(), name.into())),
        _ => Err("expected NAMESPACE/NAME in lower case, such as shop/orders"),
    }
}

/// Checks that `user` is that of a CSI driver which can reach a volume with the name `volume`, if that is known.
///
/// # Errors
///
/// Also fails if the caller is not an administrator of the cluster, and so could not grant the volume.
pub async fn check_driver(control: &Control, user: &str, volume: Option<&str>) -> Result<()> {
    let users = control.call(v1::ListUsersRequest::default(), Rpc::list_users).await?.users;
    let rights =
        users.iter().find(|known| known.name == user).and_then(|known| known.role.parse::<Rights>().ok());
    let Some(Rights { role: Role::Provisioner, project }) = rights else {
        return Err(Failure::usage(
            format!("there is no user {user} with the role provisioner"),
            "name the user of the Kubernetes driver; see blockctl user list",
        ));
    };
    match (project.as_deref(), volume) {
        (Some(project), Some(volume)) if project_of(volume) != Some(project) => Err(Failure::usage(
            format!("user {user} is confined to project {project}, so it cannot use volume {volume}"),
            format!("give the volume a name that begins with {project}/"),
        )),
        _ => Ok(()),
    }
}

impl ClaimOptions {
    /// Labels the volume `name` with its claim, grants it to the driver's `user`, and returns the objects for
    /// `kubectl create`. It can be repeated. With the ID of a `dry_run`, it changes nothing.
    ///
    /// # Errors
    ///
    /// Fails if Kubernetes uses the volume already, or if neither the options nor the labels describe a claim.
    pub async fn hand_over(
        &self,
        control: &Control,
        name: &str,
        user: &str,
        dry_run: Option<u128>,
    ) -> Result<Value> {
        check_driver(control, user, Some(name)).await?;
        let request = v1::ShowVolumeRequest { name: name.into(), ..Default::default() };
        let mut volume = control.call(request, Rpc::show_volume).await?.volume.unwrap_or_default();
        let mut labels =
            BTreeMap::from_iter(self.contents.clone().map(|contents| (CONTENTS.to_owned(), contents)));
        if let Some((namespace, claim)) = self.claim.clone() {
            labels.extend([(NAMESPACE.to_owned(), namespace), (NAME.to_owned(), claim)]);
        }
        volume.labels.extend(labels.clone());
        let objects = self.objects(&volume)?;
        if !labels.is_empty() {
            let config = Some(v1::VolumeConfig { labels, ..Default::default() });
            let request = v1::SetVolumeRequest {
                name: name.into(),
                config,
                request_id: request_id(),
                ..Default::default()
            };
            control.send(dry_run, request, Rpc::set_volume).await?;
        }
        let request = v1::GrantVolumeRequest {
            name: name.into(),
            user: user.into(),
            read_only: false,
            request_id: request_id(),
        };
        control.send(dry_run, request, Rpc::grant_volume).await?;
        Ok(objects)
    }

    fn objects(&self, volume: &v1::Volume) -> Result<Value> {
        let name = &volume.name;
        // A share is published to its server, and never to its clients.
        let is_used =
            volume.share.as_ref().map_or(volume.publication.is_some(), |share| !share.attached.is_empty());
        if is_used || !volume.retired_name.is_empty() {
            let message = format!("Kubernetes still uses volume {name} or its snapshots");
            return Err(Failure::new(ErrorCode::USAGE, message)
                .with_exit(exit::STATE)
                .fix(format!("hand over a copy instead: blockctl volume clone {name} NAME")));
        }
        let label = |key: &str| volume.labels.get(key).map(String::as_str);
        let (Some(namespace), Some(claim), Some(contents)) = (label(NAMESPACE), label(NAME), label(CONTENTS))
        else {
            let message = format!("the labels of volume {name} do not describe a Kubernetes claim");
            return Err(Failure::usage(message, "add --claim and --contents"));
        };
        let mut source = json!({"driver": DRIVER, "volumeHandle": name});
        if ![BLOCK, ANY_FILE_SYSTEM].contains(&contents) {
            source["fsType"] = json!(contents);
        }
        let class = self.storage_class.as_deref().unwrap_or("blockd");
        let usual_access = if volume.share.is_some() { "ReadWriteMany" } else { "ReadWriteOnce" };
        let access = [label(ACCESS).unwrap_or(usual_access)];
        let mode = if contents == BLOCK { "Block" } else { "Filesystem" };
        let size = json!({"storage": volume.size.to_string()});
        let object = object_name(name);
        let persistent_volume = json!({
            "apiVersion": "v1", "kind": "PersistentVolume",
            // Without the annotation, the provisioner would ignore a later change of the policy to `Delete`.
            "metadata": {"name": object, "annotations": {"pv.kubernetes.io/provisioned-by": DRIVER}},
            "spec": {
                "storageClassName": class, "accessModes": access, "volumeMode": mode, "capacity": size,
                // The tool that has deleted the claim may well do so again.
                "persistentVolumeReclaimPolicy": "Retain",
                "claimRef": {"namespace": namespace, "name": claim}, "csi": source,
            },
        });
        let claim = json!({
            "apiVersion": "v1", "kind": "PersistentVolumeClaim",
            "metadata": {"namespace": namespace, "name": claim},
            "spec": {
                "storageClassName": class, "accessModes": access, "volumeMode": mode,
                "volumeName": object, "resources": {"requests": size},
            },
        });
        Ok(json!({"apiVersion": "v1", "kind": "List", "items": [persistent_volume, claim]}))
    }
}

/// Returns the name of a volume's PersistentVolume. For a volume that the driver has created, that is the original
/// name, so Kubernetes refuses a second object for the same volume.
fn object_name(volume: &str) -> String {
    let own = volume.split_once('/').map(|(_, own)| own).filter(|own| schema::claim::is_volume_name(own));
    let name = own.unwrap_or(volume).replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    name.trim_matches('-').to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_volume_and_the_claim_are_bound_to_each_other() {
        let labels = [(NAMESPACE, "shop"), (NAME, "orders"), (CONTENTS, "xfs")];
        let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        let volume = v1::Volume { name: "lab/Old_db".into(), labels, ..Default::default() };
        let list = ClaimOptions::default().objects(&volume).unwrap();
        let [persistent, claim] = [&list["items"][0], &list["items"][1]];
        assert_eq!(persistent["metadata"]["name"], "lab-old-db");
        assert_eq!(claim["spec"]["volumeName"], "lab-old-db");
        assert_eq!(persistent["spec"]["claimRef"], claim["metadata"]);
        assert_eq!(persistent["spec"]["csi"]["fsType"], "xfs");
        assert_eq!(object_name("lab/pvc-1"), "pvc-1");

        let published = v1::Volume { publication: Some(Default::default()), ..volume };
        let share = v1::Volume { share: Some(v1::Share::default()), ..published.clone() };
        let list = ClaimOptions::default().objects(&share).unwrap();
        assert_eq!(list["items"][1]["spec"]["accessModes"][0], "ReadWriteMany");
        for refused in [published, v1::Volume::default()] {
            assert!(ClaimOptions::default().objects(&refused).is_err());
        }
    }
}
