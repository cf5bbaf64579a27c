//! The options of `share create` and `share set` that say who may mount a share.

use crate::prelude::*;

#[derive(clap::Args, Debug, Default)]
pub struct Access {
    /// Storage hosts that may mount the share: `all`, which includes future ones, `none`, or names separated by commas.
    #[arg(long, value_name = "HOSTS", value_delimiter = ',')]
    hosts: Vec<String>,
    /// Unused IPv4 address in a network of the storage hosts, for clients without blockd, or `none`. It moves with the
    /// share's server. Its traffic is not encrypted.
    #[arg(long, value_name = "IP")]
    address: Option<String>,
    /// Networks or addresses that may connect to `--address`, separated by commas.
    #[arg(long, value_name = "NETWORKS", value_delimiter = ',')]
    allow: Vec<String>,
    /// Networks or addresses among those whose user root is root in the share, or `none`. Anyone who can use such an
    /// address can read and change every file.
    #[arg(long, value_name = "NETWORKS", value_delimiter = ',')]
    allow_root: Vec<String>,
}

impl Access {
    /// Returns the new hosts, or `None` if they stay as they are.
    pub fn hosts(&self) -> Option<v1::ShareHosts> {
        (!self.hosts.is_empty()).then(|| declarative::shares::parse_hosts(&self.hosts))
    }

    /// Returns the new floating address, or `None` if `current` stays as it is. An empty one removes it.
    pub fn floating(&self, current: Option<v1::FloatingAddress>) -> Result<Option<v1::FloatingAddress>> {
        let admits_none = self.allow == ["none"];
        match self.address.as_deref() {
            None if self.allow.is_empty() && self.allow_root.is_empty() => return Ok(None),
            None if admits_none => return Ok(Some(v1::FloatingAddress::default())),
            Some("none") if !self.allow_root.is_empty() && self.allow_root != ["none"] => {
                return Err(Failure::usage(
                    "--allow-root needs a floating address",
                    "leave out --address none",
                ));
            }
            Some("none") if admits_none || self.allow.is_empty() => {
                return Ok(Some(v1::FloatingAddress::default()));
            }
            _ => {}
        }
        let current = current.unwrap_or_default();
        let address = self.address.clone().unwrap_or(current.address);
        let networks = if self.allow.is_empty() { current.networks } else { self.allow.clone() };
        if address.is_empty() || address == "none" || networks.is_empty() || admits_none {
            return Err(Failure::usage(
                "a floating address needs both an address and the networks that may connect to it",
                "give both, as in --address 10.0.0.50 --allow 10.0.0.0/24",
            ));
        }
        let mut root_networks =
            if self.allow_root.is_empty() { current.root_networks } else { self.allow_root.clone() };
        root_networks.retain(|network| network != "none");
        Ok(Some(v1::FloatingAddress { address, networks, root_networks }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn floating(address: &str, networks: &str) -> v1::FloatingAddress {
        v1::FloatingAddress {
            address: address.into(),
            networks: networks.split_terminator(',').map(Into::into).collect(),
            root_networks: Vec::new(),
        }
    }

    fn access(address: Option<&str>, allow: &str) -> Access {
        Access { address: address.map(Into::into), allow: floating("", allow).networks, ..Access::default() }
    }

    #[test]
    fn an_omitted_half_of_the_floating_address_is_kept_and_none_removes_both() {
        for (address, allow, expected) in [
            (None, "", None),
            (Some("new"), "", Some(floating("new", "a"))),
            (None, "b,c", Some(floating("old", "b,c"))),
            (Some("none"), "", Some(floating("", ""))),
            (None, "none", Some(floating("", ""))),
        ] {
            assert_eq!(access(address, allow).floating(Some(floating("old", "a"))).unwrap(), expected);
        }
    }

    #[test]
    fn half_a_floating_address_is_refused() {
        for (address, allow) in [(Some("new"), ""), (None, "a"), (Some("none"), "a"), (Some("new"), "none")] {
            assert!(access(address, allow).floating(None).is_err(), "{address:?} {allow}");
        }
    }
}
