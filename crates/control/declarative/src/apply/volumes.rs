//! The steps for the volumes of the file.

use super::changes::{Consent, Planner, Request, Step, transition, unchangeable};
use super::file::{Problem, Text, Volume, is_same_value, size_text};
use super::state::{VolumeState, inherited};
use grpc::v1::{self, ConfigKind as Kind};
use proto::names::project_of;
use proto::text::parse_size;
use schema::properties::Property;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The properties that only a move changes.
const PLACEMENT: [&str; 3] = ["pool", "failure_domain", "zones"];
/// The properties that are fields of their own in a request.
const REPLICATION: [&str; 2] = ["copies", "min_in_sync"];

impl Planner<'_> {
    /// Checks the `media` of an existing volume, which no request carries to metad.
    fn check_media(&self, name: &Text, pool: &str, media: &Text) -> Result<(), Problem> {
        if Property::Media.parse(media).is_none() {
            Err(media.invalid(format!("media must be {}", Property::Media.spec().values)))
        } else if matches!(&**media, "nvme" | "ssd") && self.state.slow_pools.contains(pool) {
            let message = format!("volume {name} asks for media={media}, but pool {pool} has hard disks");
            Err(unchangeable(media.line, message, "name a fast pool with the property pool".into()))
        } else {
            Ok(())
        }
    }

    pub fn volume(&mut self, name: &Text, new: &Volume) -> Result<(), Problem> {
        let old = self.state.volumes.get(&**name);
        let mut is_dependent = new.properties.as_ref().map_or(Ok(false), |all| self.refer_all(all))?;
        if let Some(class) = new.class.as_ref().filter(|class| ***class != *"none") {
            is_dependent |= self.refer(Kind::Class, class, class.line)?;
        }
        // An existing volume's project can be missing after a recovery.
        if let Some(project) = project_of(name) {
            is_dependent |= match old {
                Some(_) => self.has_changed(Kind::Project, project),
                None => self.refer(Kind::Project, project, name.line)?,
            };
            let default_class = self.state.projects.get(project).and_then(|values| values.get("class"));
            is_dependent |= default_class.is_some_and(|class| self.has_changed(Kind::Class, class));
        }
        if let Some((old, media)) = old.zip(new.property("media")) {
            self.check_media(name, new.property("pool").map_or(old.value("pool"), |pool| &**pool), media)?;
        }
        let mut steps = match old {
            Some(old) => Difference { name, old, new }.steps()?,
            None => vec![creation(name, new)?],
        };
        let old_share = old.and_then(|old| old.info.share.as_ref());
        steps.extend(new.share.as_ref().and_then(|share| share.step(name, old_share)));
        let keys = Arc::<[Text]>::from_iter(new.properties.iter().flat_map(|all| all.0.keys().cloned()));
        steps.into_iter().for_each(|step| self.push(Step { keys: keys.clone(), is_dependent, ..step }));
        Ok(())
    }
}

/// Returns whether this value of the property `encryption` encrypts a volume, or `None` if the value is invalid.
pub fn is_encrypting(value: &str) -> Option<bool> {
    matches!(value, "on" | "required" | "off").then_some(value != "off")
}

fn creation(name: &Text, new: &Volume) -> Result<Step, Problem> {
    let size = new.size.size()?;
    let labels = new.labels.clone().unwrap_or_default();
    let mut properties = new.properties.clone().unwrap_or_default().to_strings();
    properties.extend(new.class.as_ref().map(|class| ("class".into(), class.to_string())));
    let details = std::iter::once(size_text(size))
        .chain(properties.iter().map(|(key, value)| format!("{key}={value}")))
        .chain(labels.iter().map(|(key, value)| format!("label {key}={value}")))
        .collect();
    properties.retain(|key, _| !REPLICATION.contains(&key.as_str()));

    let request = v1::CreateVolumeRequest {
        name: name.to_string(),
        size,
        copies: new.count("copies")?.unwrap_or(0),
        min_in_sync: new.count("min_in_sync")?.unwrap_or(0),
        chunk_bytes: new.chunk_size.as_ref().map_or(Ok(0), Text::size)?,
        write_through: new.write_through,
        fail_when_degraded: new.fail_when_degraded,
        config: Some(v1::VolumeConfig { properties, labels, ..Default::default() }),
        ..Default::default()
    };
    Ok(Step { is_new: true, ..Step::new(Kind::Volume, name, details, Request::Create(request)) })
}

/// An existing volume and its entry.
struct Difference<'a> {
    name: &'a Text,
    old: &'a VolumeState,
    new: &'a Volume,
}

impl Difference<'_> {
    fn steps(&self) -> Result<Vec<Step>, Problem> {
        self.check_fixed()?;
        let mut steps = [self.settings()?, self.relocation()?];
        // More copies may fit only into the new pool, and the new pool may hold only fewer.
        if self.new.count("copies")?.is_some_and(|copies| copies > self.old.info.copies) {
            steps.reverse();
        }
        Ok(steps.into_iter().flatten().chain(self.growth()?).collect())
    }

    /// Refuses a change of the settings that a volume keeps for life.
    fn check_fixed(&self) -> Result<(), Problem> {
        let name = self.name;
        let old = &self.old.info;
        let new = self.new;
        let chunk_size = new.chunk_size.as_ref().map(Text::size).transpose()?;
        let flag = |new: Option<bool>, old: bool| new.filter(|new| *new != old).map(|_| old.to_string());
        let encrypts = new.property("encryption").and_then(|value| is_encrypting(value));
        let encryption = if old.key.is_empty() { "off" } else { "on" };
        let differing = [
            ("encryption", encrypts.filter(|new| *new == old.key.is_empty()).map(|_| encryption.into())),
            (
                "chunk_size",
                chunk_size.filter(|size| *size != old.chunk_bytes).map(|_| size_text(old.chunk_bytes)),
            ),
            ("write_through", flag(new.write_through, old.write_through)),
            ("fail_when_degraded", flag(new.fail_when_degraded, !old.wait_when_degraded)),
        ];
        let Some((key, value)) = differing.into_iter().find_map(|(key, value)| Some((key, value?))) else {
            return Ok(());
        };
        let message = format!("volume {name} has {key}={value}, which cannot be changed");
        Err(unchangeable(
            name.line,
            message,
            "restore the value in the file, or create another volume".into(),
        ))
    }

    fn growth(&self) -> Result<Option<Step>, Problem> {
        let name = self.name;
        let old = self.old.info.size;
        let size = self.new.size.size()?;
        let from = size_text(old);
        let to = size_text(size);
        if size > old {
            let request = v1::ResizeVolumeRequest { name: name.to_string(), size, ..Default::default() };
            let details = vec![transition("size", Some(&from), Some(&to))];
            return Ok(Some(Step::new(Kind::Volume, name, details, Request::Grow(request))));
        }
        // The size of a volume that grows by itself is only a minimum.
        if size == old || parse_size(self.old.value("grow_up_to")).is_ok_and(|ceiling| old <= ceiling) {
            return Ok(None);
        }
        let message = format!("volume {name} has {from}, and apply never shrinks a volume");
        let fix = format!(
            "correct the size in the file, or run: blockctl volume resize {name} --size {to} --shrink"
        );
        Err(unchangeable(self.new.size.line, message, fix))
    }

    fn relocation(&self) -> Result<Option<Step>, Problem> {
        let changed =
            |key| self.new.property(key).filter(|new| !is_same_value(key, self.old.value(key), new));
        let describe = |key| Some(transition(key, Some(self.old.value(key)), Some(changed(key)?)));
        let details = Vec::from_iter(PLACEMENT.into_iter().filter_map(describe));
        let [pool, zones] =
            ["pool", "zones"].map(|key| changed(key).map(Text::to_string).unwrap_or_default());
        let parse = |text: &Text| {
            text.parse::<v1::FailureDomain>()
                .map_err(|problem| text.invalid(format!("failure_domain: {problem}")))
        };
        let failure_domain = changed("failure_domain").map(parse).transpose()?.unwrap_or_default().into();
        let all_zones = zones == "none";
        let zones =
            zones.split_terminator(',').filter(|_| !all_zones).map(|zone| zone.trim().into()).collect();
        let name = self.name.to_string();
        let request = v1::MoveVolumeRequest {
            name,
            pool,
            failure_domain,
            zones,
            all_zones,
            request_id: Vec::new(),
            ..Default::default()
        };
        let step = Step::new(Kind::Volume, self.name, details, Request::Move(request));
        Ok((!step.details.is_empty()).then_some(Step { consent: Consent::Move, ..step }))
    }

    /// Returns the properties to send, each with its old and its new value.
    fn properties(&self) -> BTreeMap<&str, (Option<&str>, Option<&str>)> {
        let old = self.old;
        let mut changes = BTreeMap::new();
        if let Some(class) = self.new.class.as_deref().filter(|class| *class != old.value("class")) {
            changes.insert("class", (Some(old.value("class")), Some(class)));
        }
        let Some(properties) = &self.new.properties else { return changes };
        for key in inherited().filter(|key| properties.get(key).is_none()) {
            changes.extend(old.own(key).map(|value| (key, (Some(value), None))));
        }
        for (key, value) in properties.0.iter().map(|(key, value)| (&**key, &**value)) {
            match key {
                // `media` only chooses the pool of a new volume.
                _ if key == "media" || PLACEMENT.contains(&key) || REPLICATION.contains(&key) => {}
                // `check_fixed` has compared a valid value, and metad explains an invalid one.
                "encryption" if is_encrypting(value).is_some() => {}
                // Setting a lifetime again would restart it on every run.
                "expires_after" if (value == "none") == (old.value("expires") == "none") => {}
                "expires_after" => drop(changes.insert(key, (None, Some(value)))),
                // metad would refuse even the present value of a property that cannot be set later.
                _ if Property::named(key).is_some_and(Property::is_initial)
                    && is_same_value(key, old.value(key), value) => {}
                _ if old.own(key).is_some_and(|old| is_same_value(key, old, value)) => {}
                _ => drop(changes.insert(key, (old.own(key), Some(value)))),
            }
        }
        changes
    }

    /// Returns the step that changes the class, the limits, the copies and the labels.
    fn settings(&self) -> Result<Option<Step>, Problem> {
        let old = &self.old.info;
        let mut config = v1::VolumeConfig::default();
        let mut details = Vec::new();
        for (key, (old, new)) in self.properties() {
            config.properties.insert(key.into(), new.unwrap_or("inherit").into());
            details.push(transition(key, old, new));
        }
        let mut needs_confirmation =
            config.properties.get("expires_after").is_some_and(|value| value != "none");
        let copies = self.new.count("copies")?;
        let min_in_sync = self.new.count("min_in_sync")?;
        let mut changes_replication = false;
        for (key, old, new) in [("copies", old.copies, copies), ("min_in_sync", old.min_in_sync, min_in_sync)]
        {
            if let Some(new) = new.filter(|new| *new != old) {
                details.push(format!("{key} {old} -> {new}"));
                changes_replication = true;
                needs_confirmation = needs_confirmation || new < old;
            }
        }
        if let Some(labels) = &self.new.labels {
            for (key, value) in labels.iter().filter(|(key, value)| old.labels.get(*key) != Some(value)) {
                config.labels.insert(key.clone(), value.clone());
                details.push(transition(
                    &format!("label {key}"),
                    old.labels.get(key).map(String::as_str),
                    Some(value),
                ));
            }
            config.remove_labels =
                old.labels.keys().filter(|key| !labels.contains_key(*key)).cloned().collect();
            details.extend(config.remove_labels.iter().map(|key| format!("remove label {key}")));
        }
        // Both numbers are sent together, because the minimum would otherwise follow the copies.
        let (copies, min_in_sync) = if changes_replication { (copies, min_in_sync) } else { (None, None) };
        let name = self.name.to_string();
        let config = Some(config);
        let request = v1::SetVolumeRequest {
            name,
            copies,
            min_in_sync,
            config,
            request_id: Vec::new(),
            ..Default::default()
        };
        let consent = if needs_confirmation { Consent::Confirmation } else { Consent::None };
        let step = Step { consent, ..Step::new(Kind::Volume, self.name, details, Request::Set(request)) };
        Ok((!step.details.is_empty()).then_some(step))
    }
}
