//! The field `share` of a volume's entry.

use super::changes::{Request, Step, transition};
use super::file::Text;
use crate::shares::{host_words, parse_hosts};
use grpc::v1::{self, ConfigKind as Kind};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The clients of a share. An omitted key admits none.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ShareEntry {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    hosts: Vec<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    address: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    allow: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    allow_root: Vec<String>,
}

impl ShareEntry {
    pub fn of(share: &v1::Share) -> ShareEntry {
        let v1::FloatingAddress { address, networks, root_networks } =
            share.floating.clone().unwrap_or_default();
        ShareEntry { hosts: host_words(share), address, allow: networks, allow_root: root_networks }
    }

    /// Returns each key with its value. Lists that mean the same have the same text.
    fn values(&self) -> [(&'static str, String); 4] {
        let join = |words: BTreeSet<&str>| Vec::from_iter(words).join(",");
        let hosts = self.hosts.iter().map(String::as_str).filter(|host| *host != "none");
        let networks = |all: &[String]| {
            join(all.iter().map(|network| network.strip_suffix("/32").unwrap_or(network)).collect())
        };
        [
            ("hosts", join(hosts.collect())),
            ("address", self.address.clone()),
            ("allow", networks(&self.allow)),
            ("allow_root", networks(&self.allow_root)),
        ]
    }

    /// Returns the step that makes the volume `name` a share with these clients, unless `old` is such a share.
    pub fn step(&self, name: &Text, old: Option<&v1::Share>) -> Option<Step> {
        let before = old.map(ShareEntry::of).unwrap_or_default().values();
        let mut details = Vec::from_iter(old.is_none().then(|| "share it".to_owned()));
        let mut hosts = None;
        let mut floating = None;
        for ((key, from), (_, to)) in before.iter().zip(&self.values()).filter(|(from, to)| from != to) {
            let [from, to] = [from, to].map(|text| Some(text.as_str()).filter(|text| !text.is_empty()));
            details.push(transition(key, from, to));
            // Only the differences are sent, because a project's administrator may not even repeat the address.
            if *key == "hosts" {
                hosts = Some(parse_hosts(&self.hosts));
            } else {
                floating = Some(v1::FloatingAddress {
                    address: self.address.clone(),
                    networks: self.allow.clone(),
                    root_networks: self.allow_root.clone(),
                });
            }
        }
        let request = if old.is_some() {
            Request::SetShare(v1::SetShareRequest {
                name: name.to_string(),
                hosts,
                floating,
                ..Default::default()
            })
        } else {
            Request::Share(v1::CreateShareRequest {
                name: name.to_string(),
                hosts,
                floating,
                ..Default::default()
            })
        };
        (!details.is_empty()).then(|| Step::new(Kind::Volume, name, details, request))
    }
}
