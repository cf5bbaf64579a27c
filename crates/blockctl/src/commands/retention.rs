//! The retention rules of snapshots and of backups.

use grpc::v1;
use protection_rules::backups::Retention;

/// Each option skips the periods that the options above it already cover.
#[derive(clap::Args, Clone, Copy, Debug)]
pub struct Keep {
    /// Keep the N most recent ones.
    #[arg(long, value_name = "N", default_value_t = 0)]
    keep_last: u32,
    /// Keep the last one of each of N hours.
    #[arg(long, value_name = "N", default_value_t = 0)]
    keep_hourly: u32,
    /// Keep the last one of each of N days.
    #[arg(long, value_name = "N", default_value_t = 0)]
    keep_daily: u32,
    /// Keep the last one of each of N weeks. Weeks start on Monday.
    #[arg(long, value_name = "N", default_value_t = 0)]
    keep_weekly: u32,
    /// Keep the last one of each of N months.
    #[arg(long, value_name = "N", default_value_t = 0)]
    keep_monthly: u32,
    /// Keep the last one of each of N years.
    #[arg(long, value_name = "N", default_value_t = 0)]
    keep_yearly: u32,
}

impl Keep {
    pub fn retention(self) -> Retention {
        Retention {
            last: self.keep_last,
            hourly: self.keep_hourly,
            daily: self.keep_daily,
            weekly: self.keep_weekly,
            monthly: self.keep_monthly,
            yearly: self.keep_yearly,
        }
    }
}

const RULES: [&str; 6] = ["last", "hourly", "daily", "weekly", "monthly", "yearly"];

/// Parses rules such as `last=48,daily=90`.
pub fn parse_rules(text: &str) -> Result<v1::Retention, String> {
    let mut numbers: [Option<u32>; 6] = [None; 6];
    for part in text.split(',') {
        let (rule, number) = part.trim().split_once('=').ok_or("expected rules such as last=48,daily=90")?;
        let index = RULES.iter().position(|known| *known == rule);
        let index = index.ok_or_else(|| format!("the rules are {}", RULES.join(", ")))?;
        let number = number.parse::<u32>().map_err(|_| format!("expected a number for {rule}"))?;
        if numbers[index].replace(number).is_some() {
            return Err(format!("{rule} is given twice"));
        }
    }
    let [last, hourly, daily, weekly, monthly, yearly] = numbers.map(Option::unwrap_or_default);
    Ok(v1::Retention { last, hourly, daily, weekly, monthly, yearly })
}

/// Formats rules as [`parse_rules`] takes them.
pub fn format_rules(keep: Option<v1::Retention>) -> String {
    let v1::Retention { last, hourly, daily, weekly, monthly, yearly } = keep.unwrap_or_default();
    let rules = RULES.into_iter().zip([last, hourly, daily, weekly, monthly, yearly]);
    let used = rules.filter(|(_, number)| *number > 0);
    Vec::from_iter(used.map(|(rule, number)| format!("{rule}={number}"))).join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_rule_sets_its_own_period() {
        let keep = parse_rules("yearly=6,monthly=5,weekly=4,daily=3,hourly=2,last=1").unwrap();
        assert_eq!(keep, v1::Retention { last: 1, hourly: 2, daily: 3, weekly: 4, monthly: 5, yearly: 6 });
        assert_eq!(parse_rules(&format_rules(Some(keep))), Ok(keep));
    }
}
