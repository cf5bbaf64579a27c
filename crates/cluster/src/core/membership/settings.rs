//! Cluster-wide settings. They are replicated through Raft and changed with `blockctl config set`.

use proto::Span;
use proto::limits::{
    DOWN_OUT_DEFAULT, FULL_PERCENT_DEFAULT, HEARTBEAT_INTERVAL, MAP_BYTES_DEFAULT, NODE_DEAD_TIMEOUT,
    SCRUB_DEFAULT,
};
use proto::text::{format_ms, parse_duration, parse_size};
use schema::event::Fill;
use schema::refusal::AdminRefusal;
use schema::v1;
use serde::{Deserialize, Serialize};

/// The current values of all settings.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Settings {
    /// How long a node or drive may be down before its replicas are rebuilt elsewhere, in milliseconds.
    pub down_out_ms: u64,
    /// How long a node may send no heartbeat before it is marked down, in milliseconds.
    pub node_dead_ms: u64,
    /// The usage at which a drive accepts no new replicas and no new allocations by guests.
    pub full_percent: u64,
    /// How long deleted volumes are retained in the trash, in milliseconds. 0 erases them immediately.
    pub trash_ms: u64,
    /// The drive usage that raises a health warning.
    pub warn_percent: u64,
    /// The drive usage that raises a health error.
    pub critical_percent: u64,
    /// The interval in which every drive is scrubbed once, in milliseconds. 0 disables scrubbing.
    pub scrub_ms: u64,
    /// Whether the leader starts balance jobs by itself.
    pub auto_balance: bool,
    /// Whether the leader chooses the voters among the metads by itself.
    pub auto_voters: bool,
    /// The provisioned space, in percent of the capacity, above which a health warning is raised. 0 disables it.
    pub overcommit_percent: u64,
    /// Whether the feature level stays where it is, so that the daemons can still be downgraded.
    pub hold_level: bool,
    /// How much resyncs may slow down guests.
    pub rebuild_pace: RebuildPace,
    /// Whether volumes in the trash are erased early when a guest's write needs their space.
    pub trash_gives_way: bool,
    /// The bytes of memory that each drive may use for its block map and its checksum cache.
    pub block_map: u64,
    /// Whether every node accepts NBD clients over TCP.
    pub remote_nbd: bool,
}
impl Default for Settings {
    fn default() -> Settings {
        Settings {
            down_out_ms: DOWN_OUT_DEFAULT.as_millis(),
            node_dead_ms: NODE_DEAD_TIMEOUT.as_millis(),
            full_percent: FULL_PERCENT_DEFAULT.into(),
            trash_ms: MS_PER_DAY,
            warn_percent: 80,
            critical_percent: 90,
            scrub_ms: SCRUB_DEFAULT.as_millis(),
            auto_balance: true,
            auto_voters: true,
            overcommit_percent: 400,
            hold_level: false,
            rebuild_pace: RebuildPace::default(),
            trash_gives_way: true,
            block_map: MAP_BYTES_DEFAULT,
            remote_nbd: false,
        }
    }
}

/// How much of their speed guests give up for resyncs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum RebuildPace {
    /// Guests keep about 90 % of their speed.
    Gentle,
    /// Guests keep about 70 % of their speed.
    #[default]
    Balanced,
    /// Guests keep about 40 % of their speed.
    Urgent,
}

impl RebuildPace {
    /// All paces, from the slowest to the fastest.
    pub const ALL: [RebuildPace; 3] = [RebuildPace::Gentle, RebuildPace::Balanced, RebuildPace::Urgent];
}

impl From<RebuildPace> for v1::RebuildPace {
    fn from(pace: RebuildPace) -> Self {
        match pace {
            RebuildPace::Gentle => Self::Gentle,
            RebuildPace::Balanced => Self::Balanced,
            RebuildPace::Urgent => Self::Urgent,
        }
    }
}

/// One setting with its value.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Setting {
    /// See [`Settings::down_out_ms`].
    DownOut(u64),
    /// See [`Settings::node_dead_ms`].
    NodeDead(u64),
    /// See [`Settings::full_percent`].
    FullPercent(u64),
    /// See [`Settings::trash_ms`].
    Trash(u64),
    /// See [`Settings::warn_percent`].
    WarnPercent(u64),
    /// See [`Settings::critical_percent`].
    CriticalPercent(u64),
    /// See [`Settings::scrub_ms`].
    Scrub(u64),
    /// See [`Settings::auto_balance`].
    AutoBalance(bool),
    /// See [`Settings::auto_voters`].
    AutoVoters(bool),
    /// See [`Settings::overcommit_percent`].
    OvercommitPercent(u64),
    /// See [`Settings::hold_level`].
    HoldLevel(bool),
    /// See [`Settings::rebuild_pace`].
    RebuildPace(RebuildPace),
    /// See [`Settings::trash_gives_way`].
    TrashGivesWay(bool),
    /// See [`Settings::block_map`].
    BlockMap(u64),
    /// See [`Settings::remote_nbd`].
    RemoteNbd(bool),
}

const MS_PER_DAY: u64 = 86_400_000;
/// The keys of the settings whose values are words.
const AUTO_BALANCE: &str = "auto_balance";
const HOLD_LEVEL: &str = "hold_level";
const AUTO_VOTERS: &str = "auto_voters";
const REBUILD_PACE: &str = "rebuild_pace";
const REMOTE_NBD: &str = "remote_nbd";
const TRASH_GIVES_WAY: &str = "trash_gives_way";
/// The key of the only setting that is a size, and its minimum and maximum in bytes.
const BLOCK_MAP: &str = "block_map";
const BLOCK_MAP_LIMITS: [u64; 2] = [64 << 10, 32 << 30];
/// For each numeric setting: its key, minimum, maximum, and whether it is a duration (in ms) or a percentage.
const LIMITS: &[(&str, u64, u64, bool)] = &[
    ("down_out", 5_000, 30 * MS_PER_DAY, true),
    ("node_dead", 1_500, 60_000, true),
    ("full_percent", 50, 99, false),
    ("trash", 0, 90 * MS_PER_DAY, true),
    ("warn_percent", 1, 99, false),
    ("critical_percent", 1, 99, false),
    ("scrub", 0, 365 * MS_PER_DAY, true),
    ("overcommit_percent", 0, 100_000, false),
];
// One missed heartbeat must never mark a node down.
const _: () = assert!(LIMITS[1].1 >= 3 * HEARTBEAT_INTERVAL.as_millis());

impl Setting {
    /// Parses a setting as an administrator types it. Durations use the syntax of [`parse_duration`], and
    /// percentages may end in `%`.
    ///
    /// # Errors
    ///
    /// Refuses an unknown key, or a value that is malformed or out of range. The refusal lists what is
    /// allowed.
    pub fn parse(key: &str, value: &str) -> Result<Setting, AdminRefusal> {
        let bad_word = || AdminRefusal::BadSwitch { key: key.to_owned(), value: value.to_owned() };
        if key == BLOCK_MAP {
            let bytes =
                parse_size(value).ok().filter(|n| (BLOCK_MAP_LIMITS[0]..=BLOCK_MAP_LIMITS[1]).contains(n));
            let [low, high] = BLOCK_MAP_LIMITS.map(format_bytes);
            let refusal = AdminRefusal::BadSetting { key: key.into(), value: value.into(), low, high };
            return bytes.map(Setting::BlockMap).ok_or(refusal);
        }
        if key == REBUILD_PACE {
            let pace =
                RebuildPace::ALL.into_iter().find(|pace| v1::RebuildPace::from(*pace).to_string() == value);
            return pace.map(Setting::RebuildPace).ok_or_else(bad_word);
        }
        if [AUTO_BALANCE, AUTO_VOTERS, HOLD_LEVEL, TRASH_GIVES_WAY, REMOTE_NBD].contains(&key) {
            return match value {
                "on" | "off" if key == AUTO_VOTERS => Ok(Setting::AutoVoters(value == "on")),
                "on" | "off" if key == HOLD_LEVEL => Ok(Setting::HoldLevel(value == "on")),
                "on" | "off" if key == TRASH_GIVES_WAY => Ok(Setting::TrashGivesWay(value == "on")),
                "on" | "off" if key == REMOTE_NBD => Ok(Setting::RemoteNbd(value == "on")),
                "on" | "off" => Ok(Setting::AutoBalance(value == "on")),
                _ => Err(bad_word()),
            };
        }
        let Some(&(name, low, high, duration)) = LIMITS.iter().find(|t| t.0 == key) else {
            let known = LIMITS
                .iter()
                .map(|t| t.0)
                .chain([
                    AUTO_BALANCE,
                    AUTO_VOTERS,
                    HOLD_LEVEL,
                    REBUILD_PACE,
                    TRASH_GIVES_WAY,
                    BLOCK_MAP,
                    REMOTE_NBD,
                ])
                .map(str::to_owned)
                .collect();
            return Err(AdminRefusal::UnknownSetting { key: key.to_owned(), known });
        };
        let number = if duration { parse_ms(value) } else { value.trim_end_matches('%').parse().ok() };
        let show = |n: u64| if duration { format_ms(n) } else { n.to_string() };
        let refused = || AdminRefusal::BadSetting {
            key: name.to_owned(),
            value: value.to_owned(),
            low: show(low),
            high: show(high),
        };
        let n = number.filter(|n| (low..=high).contains(n)).ok_or_else(refused)?;
        Ok(match name {
            "down_out" => Setting::DownOut(n),
            "node_dead" => Setting::NodeDead(n),
            "trash" => Setting::Trash(n),
            "warn_percent" => Setting::WarnPercent(n),
            "critical_percent" => Setting::CriticalPercent(n),
            "scrub" => Setting::Scrub(n),
            "overcommit_percent" => Setting::OvercommitPercent(n),
            _ => Setting::FullPercent(n),
        })
    }

    /// Returns the key under which administrators know the setting.
    pub fn key(self) -> &'static str {
        match self {
            Setting::DownOut(_) => "down_out",
            Setting::NodeDead(_) => "node_dead",
            Setting::FullPercent(_) => "full_percent",
            Setting::Trash(_) => "trash",
            Setting::WarnPercent(_) => "warn_percent",
            Setting::CriticalPercent(_) => "critical_percent",
            Setting::Scrub(_) => "scrub",
            Setting::AutoBalance(_) => AUTO_BALANCE,
            Setting::HoldLevel(_) => HOLD_LEVEL,
            Setting::AutoVoters(_) => AUTO_VOTERS,
            Setting::OvercommitPercent(_) => "overcommit_percent",
            Setting::RebuildPace(_) => REBUILD_PACE,
            Setting::TrashGivesWay(_) => TRASH_GIVES_WAY,
            Setting::BlockMap(_) => BLOCK_MAP,
            Setting::RemoteNbd(_) => REMOTE_NBD,
        }
    }
    /// Formats the value so that [`Setting::parse`] accepts it.
    pub fn format_value(self) -> String {
        match self {
            Setting::DownOut(n) | Setting::NodeDead(n) | Setting::Trash(n) | Setting::Scrub(n) => {
                format_ms(n)
            }
            Setting::FullPercent(n)
            | Setting::WarnPercent(n)
            | Setting::CriticalPercent(n)
            | Setting::OvercommitPercent(n) => n.to_string(),
            Setting::AutoBalance(on)
            | Setting::AutoVoters(on)
            | Setting::HoldLevel(on)
            | Setting::RemoteNbd(on)
            | Setting::TrashGivesWay(on) => if on { "on" } else { "off" }.to_owned(),
            Setting::RebuildPace(pace) => v1::RebuildPace::from(pace).to_string(),
            Setting::BlockMap(bytes) => format_bytes(bytes),
        }
    }
}

impl Settings {
    /// Changes one setting.
    ///
    /// # Errors
    ///
    /// Refuses a value with which drives would be full before they raise a warning.
    pub fn set(&mut self, setting: Setting) -> Result<(), AdminRefusal> {
        let (warn, full) = match setting {
            Setting::WarnPercent(warn) => (warn, self.full_percent),
            Setting::FullPercent(full) => (self.warn_percent, full),
            _ => (self.warn_percent, self.full_percent),
        };
        if warn > full {
            return Err(AdminRefusal::WarnAboveFull { warn, full });
        }
        match setting {
            Setting::DownOut(n) => self.down_out_ms = n,
            Setting::NodeDead(n) => self.node_dead_ms = n,
            Setting::FullPercent(n) => self.full_percent = n,
            Setting::Trash(n) => self.trash_ms = n,
            Setting::WarnPercent(n) => self.warn_percent = n,
            Setting::CriticalPercent(n) => self.critical_percent = n,
            Setting::Scrub(n) => self.scrub_ms = n,
            Setting::AutoBalance(on) => self.auto_balance = on,
            Setting::HoldLevel(on) => self.hold_level = on,
            Setting::AutoVoters(on) => self.auto_voters = on,
            Setting::OvercommitPercent(n) => self.overcommit_percent = n,
            Setting::RebuildPace(pace) => self.rebuild_pace = pace,
            Setting::TrashGivesWay(on) => self.trash_gives_way = on,
            Setting::BlockMap(bytes) => self.block_map = bytes,
            Setting::RemoteNbd(on) => self.remote_nbd = on,
        }
        Ok(())
    }
    /// Returns every setting with its current value.
    pub fn all(&self) -> Vec<Setting> {
        vec![
            Setting::DownOut(self.down_out_ms),
            Setting::NodeDead(self.node_dead_ms),
            Setting::FullPercent(self.full_percent),
            Setting::Trash(self.trash_ms),
            Setting::WarnPercent(self.warn_percent),
            Setting::CriticalPercent(self.critical_percent),
            Setting::Scrub(self.scrub_ms),
            Setting::AutoBalance(self.auto_balance),
            Setting::AutoVoters(self.auto_voters),
            Setting::OvercommitPercent(self.overcommit_percent),
            Setting::HoldLevel(self.hold_level),
            Setting::RebuildPace(self.rebuild_pace),
            Setting::TrashGivesWay(self.trash_gives_way),
            Setting::BlockMap(self.block_map),
            Setting::RemoteNbd(self.remote_nbd),
        ]
    }

    /// Returns the usage level of a drive that is `percent` full. A drive keeps its `previous` level down to
    /// one percent below the threshold, so that the level does not oscillate.
    pub fn fill(&self, percent: u64, previous: Option<Fill>) -> Option<Fill> {
        let levels = [
            (Fill::Full, self.full_percent),
            (Fill::Critical, self.critical_percent),
            (Fill::Warn, self.warn_percent),
        ];
        levels
            .into_iter()
            .find(|(f, from)| percent + u64::from(previous >= Some(*f)) >= *from)
            .map(|(f, _)| f)
    }
    /// Returns `full_percent` as a byte.
    pub fn full(&self) -> u8 {
        u8::try_from(self.full_percent).unwrap_or(FULL_PERCENT_DEFAULT)
    }
    /// Returns the heartbeat timeout.
    pub fn node_dead(&self) -> Span {
        Span::millis(self.node_dead_ms)
    }
}

/// Parses a duration into milliseconds. Returns `None` if it is malformed or overflows.
fn parse_ms(text: &str) -> Option<u64> {
    parse_duration(text).ok()?.as_millis().try_into().ok()
}

/// Formats a size as a whole number of the largest possible unit, because [`parse_size`] accepts no fractions.
fn format_bytes(bytes: u64) -> String {
    let power = (bytes.trailing_zeros() / 10).min(3);
    format!("{}{}", bytes >> (10 * power), ["B", "KiB", "MiB", "GiB"][power as usize])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_parsed_and_formatted() {
        assert_eq!(Setting::parse("down_out", "20s"), Ok(Setting::DownOut(20_000)));
        assert_eq!(Setting::parse("down_out", "10min"), Ok(Setting::DownOut(600_000)));
        assert_eq!(Setting::parse("node_dead", "2500ms"), Ok(Setting::NodeDead(2500)));
        assert_eq!(Setting::parse("full_percent", "90%"), Ok(Setting::FullPercent(90)));
        assert_eq!(Setting::parse("trash", "0"), Ok(Setting::Trash(0)));
        assert_eq!(Setting::parse("trash", "3d"), Ok(Setting::Trash(3 * MS_PER_DAY)));
        assert_eq!(Setting::parse("scrub", "7d"), Ok(Setting::Scrub(7 * MS_PER_DAY)));
        assert_eq!((format_ms(0), format_ms(600_000)), ("0s".into(), "10m".into()));
        assert_eq!(format_ms(2_500), "2s 500ms");
    }

    #[test]
    fn the_rebuild_pace_is_one_of_three_words() {
        for setting in RebuildPace::ALL.map(Setting::RebuildPace) {
            assert_eq!(Setting::parse(setting.key(), &setting.format_value()), Ok(setting));
        }
        let remedy = Setting::parse("rebuild_pace", "on").unwrap_err().failure().fix;
        assert_eq!(remedy, "blockctl config set rebuild_pace=balanced");
    }

    #[test]
    fn usage_thresholds_have_one_percent_of_hysteresis() {
        let s = Settings::default();
        let from_none =
            [(79, None), (80, Some(Fill::Warn)), (90, Some(Fill::Critical)), (95, Some(Fill::Full))];
        for (percent, fill) in from_none {
            assert_eq!(s.fill(percent, None), fill, "{percent}");
        }
        assert_eq!(s.fill(94, Some(Fill::Full)), Some(Fill::Full));
        assert_eq!(s.fill(93, Some(Fill::Full)), Some(Fill::Critical));
        assert_eq!(s.fill(79, Some(Fill::Critical)), Some(Fill::Warn));
        assert_eq!(s.fill(78, Some(Fill::Full)), None);
    }

    #[test]
    fn a_value_out_of_range_is_refused_with_the_range() {
        let refused = Setting::parse("down_out", "1s").unwrap_err();
        let AdminRefusal::BadSetting { low, high, .. } = refused else { panic!("{refused:?}") };
        assert_eq!((low.as_str(), high.as_str()), ("5s", "30d"));
        assert!(matches!(Setting::parse("down_out", "soon"), Err(AdminRefusal::BadSetting { .. })));
        assert!(matches!(Setting::parse("down_put", "20s"), Err(AdminRefusal::UnknownSetting { .. })));
    }

    #[test]
    fn the_block_map_is_a_size_that_is_shown_without_rounding() {
        for text in ["64KiB", "1536MiB", "32GiB", "100000B"] {
            assert_eq!(Setting::parse("block_map", text).unwrap().format_value(), text);
        }
        for text in ["63KiB", "33GiB", "512", "on"] {
            assert!(
                matches!(Setting::parse("block_map", text), Err(AdminRefusal::BadSetting { .. })),
                "{text}"
            );
        }
    }
}
