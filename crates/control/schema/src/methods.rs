//! Conversions and derived values of the generated messages.

use crate::roles::{Callers, Principal, Rights};
use crate::rows::Problem;
use crate::v1::{self, ErrorDetail, NodeState, SnapshotName};
use errors::{ErrorCode, Failure, exit};
use proto::text::{approximate_duration, count, drive_id, exact_size, format_size, list, text_if};
use std::fmt;
use std::str::FromStr;

impl ErrorDetail {
    /// Returns the kind of error.
    #[must_use]
    pub fn error_code(&self) -> ErrorCode {
        ErrorCode::received(self.code)
    }

    /// Returns [`Failure::summary`].
    #[must_use]
    pub fn summary(&self) -> String {
        Failure::from(self.clone()).summary()
    }
}

impl From<Failure> for ErrorDetail {
    fn from(Failure { code, exit, message, cause, fix }: Failure) -> ErrorDetail {
        ErrorDetail { code: code.number(), message, cause, fix, leader: None, exit_code: exit.into() }
    }
}

impl From<ErrorDetail> for Failure {
    fn from(detail: ErrorDetail) -> Failure {
        let exit = u8::try_from(detail.exit_code).ok().filter(|exit| *exit != 0).unwrap_or(exit::FAILURE);
        Failure::new(detail.error_code(), detail.message).with_exit(exit).cause(detail.cause).fix(detail.fix)
    }
}

/// Turns a clause, such as the remedy of a problem, into a sentence.
///
/// The name of a program keeps its small letter. A clause that ends with a command gets no full stop, which would be
/// copied with it.
#[must_use]
pub fn as_sentence(clause: &str) -> String {
    let mut sentence = clause.to_owned();
    if !clause.starts_with("block")
        && let Some(first) = sentence.get_mut(..1)
    {
        first.make_ascii_uppercase();
    }
    let last_part = clause.rsplit([';', ',']).next().unwrap_or_default();
    if !clause.is_empty() && !last_part.contains("blockctl") && !clause.ends_with('.') {
        sentence.push('.');
    }
    sentence
}

impl v1::GuestSummary {
    /// Returns the guest's number in Proxmox VE, if its name has one.
    #[must_use]
    pub fn vmid(&self) -> Option<u32> {
        let name = self.name.split(':').next()?.rsplit('/').next()?;
        name.strip_prefix("vm-")?.parse().ok()
    }

    /// Returns the name by which people know the guest, such as `VM 101 (mail)`, `CT 102` or `pvc-0d1f (shop/orders)`.
    #[must_use]
    pub fn label(&self) -> String {
        // The number alone is ambiguous if two clusters of Proxmox VE have it. The name then has the owner.
        let name = match (self.kind(), self.vmid().filter(|_| !self.name.contains(':'))) {
            (v1::GuestKind::Vm, Some(vmid)) => format!("VM {vmid}"),
            (v1::GuestKind::Container, Some(vmid)) => format!("CT {vmid}"),
            _ => self.name.clone(),
        };

        // The title of a deleted guest comes from a repository.
        if self.title.is_empty() {
            name
        } else {
            format!("{name} ({:.64})", self.title.escape_debug().to_string())
        }
    }
}

impl v1::HealthCheck {
    /// The most entries of `guests`. Every open dashboard gets all checks every two seconds.
    pub const GUESTS_MAX: usize = 100;
}

impl v1::Impact {
    /// Returns the impact of a lost quorum. Without a leader, nothing more is known about the guests.
    #[must_use]
    pub fn without_quorum() -> v1::Impact {
        let text = "No guest can start. Running guests may be waiting for their disks.";
        v1::Impact { text: text.into(), is_serious: true }
    }
}

impl v1::ApiToken {
    /// Returns whether the message describes a user's login instead of a token.
    #[must_use]
    pub fn is_login(&self) -> bool {
        self.name.is_empty() && !self.user.is_empty()
    }

    /// Returns the caller as the logs name it: `token/NAME` or `user/NAME`.
    #[must_use]
    pub fn caller(&self) -> String {
        if self.is_login() { format!("user/{}", self.user) } else { format!("token/{}", self.name) }
    }

    /// Returns the token's rights, or `None` if its role is from a later release.
    #[must_use]
    pub fn rights(&self) -> Option<Rights> {
        self.role.parse().ok()
    }

    /// Returns whether the token's holder is one of `callers`.
    #[must_use]
    pub fn is_among(&self, callers: Callers) -> bool {
        self.rights().is_some_and(|rights| callers.include(&Principal::Holder(rights)))
    }
}

impl v1::User {
    /// Lists the user's credentials.
    #[must_use]
    pub fn credentials_text(&self) -> String {
        let login = match self.login() {
            v1::LoginMethod::Unspecified => "",
            v1::LoginMethod::Invited => "invitation",
            v1::LoginMethod::Password => "password",
            v1::LoginMethod::PasswordAndTotp => "password with TOTP",
            v1::LoginMethod::Oidc => "single sign-on",
        };
        let certificate = match (self.expires_ms, self.outdated) {
            (0, _) => String::new(),
            (_, true) => "certificate of an old CA (needs user create --replace)".into(),
            (expires_ms, false) => format!("certificate until {}", proto::text::format_date(expires_ms)),
        };
        let all = [login.to_owned(), certificate].into_iter().filter(|text| !text.is_empty());
        Vec::from_iter(all.chain(self.tokens.iter().map(|name| format!("token {name}")))).join(", ")
    }
}

impl fmt::Display for v1::Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.url.is_empty() { write!(f, "https://DASHBOARD{}", self.path) } else { f.write_str(&self.url) }
    }
}

impl fmt::Display for v1::LoginSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.certificate_expires_ms.map(proto::text::format_date) {
            Some(date) => {
                writeln!(f, "Certificate:     for {}, until {date}", self.certificate_names.join(", "))?
            }
            None => writeln!(f, "Certificate:     none installed")?,
        }
        let Some(provider) = &self.provider else { return f.write_str("Single sign-on:  off") };
        writeln!(f, "Single sign-on:  {} as client {}", provider.issuer, provider.client_id)?;
        write!(f, "Roles:           {} (from the claim {})", provider.roles.join(", "), provider.groups_claim)
    }
}

impl Problem {
    /// Returns whether both are the same problem. The texts may differ, because many contain counts or times.
    #[must_use]
    pub fn is_same(&self, other: &Problem) -> bool {
        self.key == other.key
    }
}

impl v1::Node {
    /// Derives `state` and `maintenance` from the other fields.
    #[must_use]
    pub fn with_state(self) -> v1::Node {
        let state = match (self.up, self.draining) {
            (false, _) if self.held_out_ms.is_some() => NodeState::Flapping,
            (false, _) => NodeState::Down,
            (true, true) if self.replicas == 0 => NodeState::Drained,
            (true, true) => NodeState::Draining,
            (true, false) => NodeState::Up,
        };
        v1::Node { state: state.into(), maintenance: self.maintenance_since_ms.is_some(), ..self }
    }
}

impl fmt::Display for v1::DriveErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let repaired = text_if(
            self.repaired_blocks > 0,
            format!(" ({} repaired)", count(self.repaired_blocks, "block")),
        );
        write!(f, "{} read, {} write, {} checksum{repaired}", self.read, self.write, self.checksum)
    }
}

impl fmt::Display for v1::LostRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let extent = text_if(self.partial, "parts of ");
        write!(f, "{extent}{} at byte {}", exact_size(self.length), self.offset)
    }
}

impl v1::RolledBack {
    /// Returns the warning for a return to a snapshot or a minute that has lost data.
    #[must_use]
    pub fn damage_warning(volume: &str) -> String {
        format!(
            "This state of {volume} has lost data, so some reads fail. To find an intact one, run: blockctl volume show {volume}"
        )
    }
}

impl v1::Volume {
    /// Sets the space that one copy occupies, and limits the remaining resync to that much per missing copy. A session
    /// counts a chunk in full until it has compared it, although most of a thin volume is empty.
    #[must_use]
    pub fn with_used(mut self, used: Option<u64>) -> v1::Volume {
        let missing = self.copies.saturating_sub(self.lowest_in_sync).max(1);
        if let (Some(resync), Some(used)) = (&mut self.resync, used) {
            let uncompressed = used.saturating_add(self.saved);
            resync.left_bytes = resync.left_bytes.min(uncompressed.saturating_mul(u64::from(missing)));
        }
        v1::Volume { used, ..self }
    }

    /// Describes the resync of the volume's current session, if there is or was one.
    #[must_use]
    pub fn resync_text(&self) -> Option<String> {
        let resync = self.resync.filter(|resync| resync.left_bytes > 0 || resync.moved_bytes > 0)?;
        let [remaining, copied, rate] = [resync.left_bytes, resync.moved_bytes, resync.rate].map(format_size);
        let eta = resync.seconds_left().map(|seconds| format!(", {} left", approximate_duration(seconds)));
        Some(format!("{remaining} remaining, {copied} copied, {rate}/s{}", eta.unwrap_or_default()))
    }

    /// Summarizes the state in one line, for a client that waits for the volume.
    #[must_use]
    pub fn status_line(&self) -> String {
        let state = self.state();
        let v1::Volume { name, unhealthy_chunks: unhealthy, chunks, .. } = self;
        let resync = self.resync_text().map(|resync| format!(", resync: {resync}")).unwrap_or_default();
        format!("{name} is {state}, {unhealthy} of {} unhealthy{resync}", count(chunks, "chunk"))
    }

    /// Returns the session of its guest, if it is attached.
    #[must_use]
    pub fn guest(&self) -> Option<&v1::Session> {
        self.session.as_ref().filter(|session| session.kind() == v1::SessionKind::Guest)
    }
}

impl v1::Fault {
    /// Describes the replicas on one drive that are not in sync, or the reason why a volume is frozen. In the
    /// second case, the fault has no chunks and may have no drive. `since` follows the reason.
    #[must_use]
    pub fn describe(&self, since: &str) -> String {
        let chunks = text_if(self.chunks > 0, format!("{} on ", count(self.chunks, "chunk")));
        let location = format!("{chunks}{} drive {}: ", self.node_name, drive_id(self.drive));
        let location = text_if(self.drive != 0, location);
        format!("{location}{}{since}; {}", self.reason, self.action)
    }
}

impl v1::ResyncProgress {
    /// Estimates the seconds until the resync is complete. Returns `None` if it is making no progress.
    #[must_use]
    pub fn seconds_left(&self) -> Option<u64> {
        (self.left_bytes > 0 && self.rate > 0).then(|| self.left_bytes.div_ceil(self.rate))
    }
}

impl v1::Placement {
    /// Returns the placement of a volume that has not chosen one.
    #[must_use]
    pub fn unrestricted() -> v1::Placement {
        v1::Placement {
            pool: "default".into(),
            failure_domain: v1::FailureDomain::Node.into(),
            ..Default::default()
        }
    }
}

impl SnapshotName {
    /// Returns the name `VOLUME@SNAPSHOT`.
    #[must_use]
    pub fn new(volume: &str, snapshot: &str) -> SnapshotName {
        SnapshotName { volume: volume.into(), snapshot: snapshot.into() }
    }

    /// Returns the name of a snapshot that metad described.
    #[must_use]
    pub fn of(snapshot: &v1::Snapshot) -> SnapshotName {
        snapshot.name.clone().unwrap_or_default()
    }
}

/// Both parts are required, because metad takes an empty snapshot name for the volume's current state.
impl FromStr for SnapshotName {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<SnapshotName, &'static str> {
        match text.split_once('@') {
            Some((volume, snapshot)) if !volume.is_empty() && !snapshot.is_empty() => {
                Ok(SnapshotName::new(volume, snapshot))
            }
            _ => Err("expected VOLUME@SNAPSHOT"),
        }
    }
}

impl fmt::Display for SnapshotName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.volume, self.snapshot)
    }
}

impl fmt::Display for v1::ConfigChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sign = if self.action() == v1::ConfigAction::Create { '+' } else { '~' };
        write!(f, "{sign} {} {}", self.kind(), self.name)?;
        if self.details.is_empty() { Ok(()) } else { write!(f, ": {}", list(&self.details)) }
    }
}

impl v1::Job {
    /// Returns the job's result, if it has one of this type.
    #[must_use]
    pub fn result<M: prost::Name + Default>(&self) -> Option<M> {
        self.result.as_ref()?.get()
    }

    /// Returns whether the job will do no more work.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        !matches!(self.state(), v1::JobState::Queued | v1::JobState::Running)
    }
}

impl From<schedule::Retention> for v1::Retention {
    fn from(
        schedule::Retention { last, hourly, daily, weekly, monthly, yearly }: schedule::Retention,
    ) -> Self {
        Self { last, hourly, daily, weekly, monthly, yearly }
    }
}

impl From<v1::Retention> for schedule::Retention {
    fn from(v1::Retention { last, hourly, daily, weekly, monthly, yearly }: v1::Retention) -> Self {
        Self { last, hourly, daily, weekly, monthly, yearly }
    }
}

impl From<v1::CacheConfig> for v1::SetCacheRequest {
    fn from(config: v1::CacheConfig) -> Self {
        v1::SetCacheRequest {
            max_bytes: Some(config.max_bytes),
            max_entries: Some(config.max_entries),
            ttl_ms: Some(config.ttl_ms),
            compress: Some(config.compress),
            read_ahead_bytes: Some(config.read_ahead_bytes),
            no_redis: config.redis_hosts.is_empty(),
            redis_hosts: config.redis_hosts,
            ..Default::default()
        }
    }
}

/// Writes the known parts, as in `Micron_7450, serial 2243AB`.
impl std::fmt::Display for v1::DriveHardware {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match (self.model.as_str(), self.serial.as_str()) {
            (model, "") => f.write_str(model),
            ("", serial) => write!(f, "serial {serial}"),
            (model, serial) => write!(f, "{model}, serial {serial}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_remaining_resync_is_limited_to_the_data_of_the_missing_copies() {
        for (lowest_in_sync, used, left) in
            [(3, Some(5), 5), (1, Some(5), 10), (2, Some(500), 100), (2, None, 100)]
        {
            let resync = Some(v1::ResyncProgress { left_bytes: 100, ..Default::default() });
            let volume = v1::Volume { copies: 3, lowest_in_sync, resync, ..Default::default() };
            assert_eq!(volume.with_used(used).resync.unwrap().left_bytes, left);
        }
    }
}
