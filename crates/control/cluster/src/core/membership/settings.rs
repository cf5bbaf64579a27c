//! Cluster-wide settings: how they are parsed, shown and changed.
//!
//! A [`Setting`] is one key with its value, and [`Settings`] is the replicated row with all of them.
//! `blockctl config set` makes the leader parse a setting and propose it as [`SettingSet`]. `state.proto`
//! says what each one means.

use crate::core::calls::call::invalid;
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::core::hooks::Fact;
use crate::core::tables::changelog::Change;
use crate::state::MetaState;
use crate::stored::setting_set::Setting;
use crate::stored::{SettingSet, Settings};
use errors::{ErrorCode, Failure};
use proto::Span;
use proto::compat::FeatureLevel;
use proto::limits::{FULL_PERCENT_DEFAULT, HEARTBEAT_INTERVAL};
use proto::text::{format_ms, parse_duration, parse_size};
use schema::event::EventKind;
use schema::refusal::AdminRefusal;
use schema::rows::Fill;
use schema::v1::RebuildPace;

const MS_PER_DAY: u64 = 86_400_000;
const PACES: [RebuildPace; 3] = [RebuildPace::Gentle, RebuildPace::Balanced, RebuildPace::Urgent];
const REBUILD_PACE: &str = "rebuild_pace";
/// The keys of the settings that are sizes, and their minimums and maximums in bytes.
const BLOCK_MAP: &str = "block_map";
const BLOCK_MAP_LIMITS: [u64; 2] = [64 << 10, 32 << 30];
const HISTORY_MEMORY: &str = "history_memory";
const HISTORY_MEMORY_LIMITS: [u64; 2] = [64 << 10, 1 << 40];
/// The value of `history_memory` with which it follows each host's memory. It is stored as 0.
const AUTO: &str = "auto";

/// The settings whose values are `on` and `off`.
const SWITCHES: [fn(bool) -> Setting; 7] = [
    Setting::AutoBalance,
    Setting::AutoVoters,
    Setting::Compression,
    Setting::GuidedStart,
    Setting::HoldLevel,
    Setting::RemoteNbd,
    Setting::TrashGivesWay,
];

/// A setting whose value is a number within a range.
struct Numeric {
    key: &'static str,
    unit: NumericUnit,
    min: u64,
    max: u64,
    setting: fn(u64) -> Setting,
}

#[derive(Clone, Copy)]
enum NumericUnit {
    Milliseconds,
    Percent,
}

const NODE_DEAD_MIN_MS: u64 = 1_500;
// One missed heartbeat must never mark a node down.
const _: () = assert!(NODE_DEAD_MIN_MS >= 3 * HEARTBEAT_INTERVAL.as_millis());

const NUMERIC: &[Numeric] = &[
    Numeric::duration("down_out", 5_000, 30 * MS_PER_DAY, Setting::DownOut),
    Numeric::duration("node_dead", NODE_DEAD_MIN_MS, 60_000, Setting::NodeDead),
    Numeric::percent("full_percent", 50, 99, Setting::FullPercent),
    Numeric::duration("trash", 0, 90 * MS_PER_DAY, Setting::Trash),
    Numeric::percent("warn_percent", 1, 99, Setting::WarnPercent),
    Numeric::percent("critical_percent", 1, 99, Setting::CriticalPercent),
    Numeric::duration("scrub", 0, 365 * MS_PER_DAY, Setting::Scrub),
    Numeric::percent("overcommit_percent", 0, 100_000, Setting::OvercommitPercent),
    Numeric::duration("settle_time", 1_000, 30 * MS_PER_DAY, Setting::SettleTime),
];

impl Numeric {
    const fn duration(key: &'static str, min: u64, max: u64, setting: fn(u64) -> Setting) -> Numeric {
        Numeric { key, unit: NumericUnit::Milliseconds, min, max, setting }
    }

    const fn percent(key: &'static str, min: u64, max: u64, setting: fn(u64) -> Setting) -> Numeric {
        Numeric { key, unit: NumericUnit::Percent, min, max, setting }
    }

    fn parse(&self, value: &str) -> Result<Setting, AdminRefusal> {
        let number = match self.unit {
            NumericUnit::Milliseconds => parse_ms(value),
            NumericUnit::Percent => value.trim_end_matches('%').parse().ok(),
        };
        match number {
            Some(number) if (self.min..=self.max).contains(&number) => Ok((self.setting)(number)),
            _ => Err(AdminRefusal::BadSetting {
                key: self.key.to_owned(),
                value: value.to_owned(),
                low: self.format(self.min),
                high: self.format(self.max),
            }),
        }
    }

    fn format(&self, number: u64) -> String {
        match self.unit {
            NumericUnit::Milliseconds => format_ms(number),
            NumericUnit::Percent => number.to_string(),
        }
    }
}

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
            return parse_bounded_size(key, value, BLOCK_MAP_LIMITS).map(Setting::BlockMap);
        }
        if key == HISTORY_MEMORY {
            let bytes =
                if value == AUTO { 0 } else { parse_bounded_size(key, value, HISTORY_MEMORY_LIMITS)? };
            return Ok(Setting::HistoryMemory(bytes));
        }
        if key == REBUILD_PACE {
            let pace = PACES.into_iter().find(|pace| pace.to_string() == value);
            return pace.map(|pace| Setting::RebuildPace(pace.into())).ok_or_else(bad_word);
        }
        if let Some(switch) = SWITCHES.iter().find(|switch| switch(true).key() == key) {
            return match value {
                "on" | "off" => Ok(switch(value == "on")),
                _ => Err(bad_word()),
            };
        }

        let Some(numeric) = NUMERIC.iter().find(|numeric| numeric.key == key) else {
            let known =
                Settings::default().all().into_iter().map(|setting| setting.key().to_owned()).collect();
            return Err(AdminRefusal::UnknownSetting { key: key.to_owned(), known });
        };
        numeric.parse(value)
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
            Setting::SettleTime(_) => "settle_time",
            Setting::AutoBalance(_) => "auto_balance",
            Setting::HoldLevel(_) => "hold_level",
            Setting::AutoVoters(_) => "auto_voters",
            Setting::OvercommitPercent(_) => "overcommit_percent",
            Setting::RebuildPace(_) => REBUILD_PACE,
            Setting::TrashGivesWay(_) => "trash_gives_way",
            Setting::BlockMap(_) => BLOCK_MAP,
            Setting::HistoryMemory(_) => HISTORY_MEMORY,
            Setting::RemoteNbd(_) => "remote_nbd",
            Setting::Compression(_) => "compression",
            Setting::GuidedStart(_) => "guided_start",
        }
    }

    /// Formats the value so that [`Setting::parse`] accepts it.
    pub fn format_value(self) -> String {
        match self {
            Setting::DownOut(n)
            | Setting::NodeDead(n)
            | Setting::Trash(n)
            | Setting::Scrub(n)
            | Setting::SettleTime(n) => format_ms(n),
            Setting::FullPercent(n)
            | Setting::WarnPercent(n)
            | Setting::CriticalPercent(n)
            | Setting::OvercommitPercent(n) => n.to_string(),
            Setting::AutoBalance(on)
            | Setting::AutoVoters(on)
            | Setting::HoldLevel(on)
            | Setting::RemoteNbd(on)
            | Setting::Compression(on)
            | Setting::GuidedStart(on)
            | Setting::TrashGivesWay(on) => if on { "on" } else { "off" }.to_owned(),
            Setting::RebuildPace(pace) => RebuildPace::try_from(pace).unwrap_or_default().to_string(),
            Setting::HistoryMemory(0) => AUTO.to_owned(),
            Setting::BlockMap(bytes) | Setting::HistoryMemory(bytes) => format_bytes(bytes),
        }
    }
}

impl Settings {
    /// Changes one setting.
    ///
    /// # Errors
    ///
    /// Refuses an unknown pace, and a value with which drives would be full before they raise a warning.
    pub fn set(&mut self, setting: Setting) -> Result<(), AdminRefusal> {
        let (warn, full) = match setting {
            Setting::WarnPercent(warn) => (warn, self.full_percent),
            Setting::FullPercent(full) => (self.warn_percent, full),
            _ => (self.warn_percent, self.full_percent),
        };
        if warn > full {
            let message = format!("warn_percent ({warn}) would be above full_percent ({full})");
            let failure = Failure::new(ErrorCode::WARN_ABOVE_FULL, message)
                .cause("writes would fail before the cluster warns")
                .fix(format!("raise full_percent first, or: blockctl config set warn_percent={full}"));
            return Err(failure.into());
        }
        match setting {
            Setting::DownOut(n) => self.down_out_ms = n,
            Setting::NodeDead(n) => self.node_dead_ms = n,
            Setting::FullPercent(n) => self.full_percent = n,
            Setting::Trash(n) => self.trash_ms = n,
            Setting::WarnPercent(n) => self.warn_percent = n,
            Setting::CriticalPercent(n) => self.critical_percent = n,
            Setting::Scrub(n) => self.scrub_ms = n,
            Setting::SettleTime(n) => self.settle_time_ms = Some(n),
            Setting::AutoBalance(on) => self.auto_balance = on,
            Setting::HoldLevel(on) => self.hold_level = on,
            Setting::AutoVoters(on) => self.auto_voters = on,
            Setting::OvercommitPercent(n) => self.overcommit_percent = n,
            Setting::RebuildPace(pace) if !PACES.map(i32::from).contains(&pace) => {
                return Err(AdminRefusal::BadSwitch {
                    key: REBUILD_PACE.into(),
                    value: setting.format_value(),
                });
            }
            Setting::RebuildPace(pace) => self.rebuild_pace = pace,
            Setting::TrashGivesWay(on) => self.trash_gives_way = on,
            Setting::BlockMap(bytes) => self.block_map = bytes,
            Setting::HistoryMemory(bytes) => self.history_memory = (bytes > 0).then_some(bytes),
            Setting::RemoteNbd(on) => self.remote_nbd = on,
            Setting::Compression(on) => self.compression = Some(on),
            Setting::GuidedStart(on) => self.guided_start = Some(on),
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
            Setting::HistoryMemory(self.history_memory.unwrap_or(0)),
            Setting::SettleTime(self.settle_time_ms()),
            Setting::RemoteNbd(self.remote_nbd),
            Setting::Compression(self.compression()),
            Setting::GuidedStart(self.guided_start()),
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
        for (level, threshold) in levels {
            let hysteresis = u64::from(previous >= Some(level));
            if percent + hysteresis >= threshold {
                return Some(level);
            }
        }
        None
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

fn parse_bounded_size(key: &str, value: &str, limits: [u64; 2]) -> Result<u64, AdminRefusal> {
    parse_size(value).ok().filter(|bytes| (limits[0]..=limits[1]).contains(bytes)).ok_or_else(|| {
        let [low, high] = limits.map(format_bytes);
        AdminRefusal::BadSetting { key: key.into(), value: value.into(), low, high }
    })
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

impl Apply for SettingSet {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn level(&self) -> FeatureLevel {
        match self.setting {
            Some(Setting::Compression(_) | Setting::GuidedStart(_)) => FeatureLevel::V0_4,
            _ => FeatureLevel::FIRST,
        }
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let setting = self.setting.ok_or_else(|| invalid("the setting is missing"))?;
        state.settings.set(setting)?;
        state.record_change(Change::Settings);
        if matches!(setting, Setting::Compression(_)) {
            state.announce(Fact::DefaultCompressionChanged);
        }
        state.log_event(
            at,
            EventKind::SettingChanged { key: setting.key().into(), value: setting.format_value() },
        );
        Ok(AdminResponse::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::limits::{DOWN_OUT_DEFAULT, MAP_BYTES_DEFAULT, NODE_DEAD_TIMEOUT, SCRUB_DEFAULT};

    #[test]
    fn the_stored_defaults_are_those_that_the_nodes_assume() {
        let settings = Settings::default();
        assert_eq!(settings.down_out_ms, DOWN_OUT_DEFAULT.as_millis());
        assert_eq!(settings.node_dead(), NODE_DEAD_TIMEOUT);
        assert_eq!(settings.full_percent, u64::from(FULL_PERCENT_DEFAULT));
        assert_eq!(settings.scrub_ms, SCRUB_DEFAULT.as_millis());
        assert_eq!(settings.block_map, MAP_BYTES_DEFAULT);
        assert_eq!(Span::millis(settings.settle_time_ms()), proto::limits::SETTLE_TIME_DEFAULT);
        for setting in settings.all() {
            assert_eq!(Setting::parse(setting.key(), &setting.format_value()), Ok(setting));
        }
    }

    #[test]
    fn a_refused_setting_changes_no_row() {
        let mut state = MetaState::new();
        let no_pace = Setting::RebuildPace(RebuildPace::Unspecified.into());
        for setting in [Some(Setting::WarnPercent(99)), Some(Setting::FullPercent(50)), Some(no_pace), None] {
            assert!(SettingSet { setting }.apply(&mut state, 0).is_err(), "{setting:?}");
            assert!(state.take_changes().is_empty(), "{setting:?}");
        }
    }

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
        for setting in PACES.map(|pace| Setting::RebuildPace(pace.into())) {
            assert_eq!(Setting::parse(setting.key(), &setting.format_value()), Ok(setting));
        }
        let cause = Setting::parse("rebuild_pace", "on").unwrap_err().failure().cause;
        assert_eq!(cause, "the value must be gentle, balanced or urgent");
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
