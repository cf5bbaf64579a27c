//! The refusals that concern publications.

errors::refusals! {
    /// A refusal that concerns a published volume.
    pub enum ProvisioningRefusal {
        /// The volume's publication to `host`, and possibly others, is in the way.
        Published { name: String, host: String, read_only: bool } => PUBLISHED {
            message: format!(
                "Volume {name} is published to host {host} for {}",
                if *read_only { "reading" } else { "writing" }
            ),
            cause: "a volume can be used by one host that writes, or by several that read",
            fix: format!(
                "stop its pods on that host; if Kubernetes no longer knows it, run blockctl volume detach --kubernetes \
                 {name}"
            ),
        }
        /// The volume is not published to `host` for writing.
        NotPublished { name: String, host: String } => NOT_PUBLISHED {
            message: format!("Volume {name} is not published to host {host} for writing"),
            cause: "it was never attached to that host, or has been detached from it",
            fix: "delete the pod, so that Kubernetes attaches the volume again",
        }
        /// The device that wants to resume has lost its claim.
        Fenced { name: String } => CLAIM_LOST {
            message: format!("The device for volume {name} is fenced"),
            cause: "the volume may have changed since the device last used it",
            fix: "delete the pod, so that the volume is mounted again",
        }
        /// A host's name is empty, too long or not printable.
        BadHost => INVALID_NAME {
            message: "Invalid host name",
            cause: "a host name has 1 to 256 printable ASCII characters",
            fix: "use the name of the Kubernetes node",
        }
        /// A third host asks for a migratable volume.
        TwoHosts { name: String, hosts: Vec<String> } => PUBLISHED {
            message: format!("Volume {name} is already published to the hosts {}", hosts.join(" and ")),
            cause: "ReadWriteMany admits only the source and the target of one live migration",
            fix: "wait until that migration has ended, or give each pod its own volume",
        }
        /// The host that is to be fenced may be running.
        HostAlive { name: String, host: String } => HOST_ALIVE {
            message: format!("Host {host} keeps volume {name}, because it may still be running"),
            cause: "it has a volume open, or the leader has not yet seen it silent for 30 seconds",
            fix: "wait, or give its Kubernetes node the taint node.kubernetes.io/out-of-service",
        }
        /// The request names an earlier revision of the publication.
        Outdated { name: String } => RECORD_CHANGED {
            message: format!("The publication of volume {name} has changed since the request was made"),
            cause: "a host or a device was added, which the request might fence",
            fix: "read the publication again, and repeat the request if it still applies",
        }
    }
}
