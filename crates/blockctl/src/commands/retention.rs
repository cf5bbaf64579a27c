//! The retention rules of snapshots and of backups.

use crate::output::list;
use api::v1;
use schema::backups::Retention;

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

pub fn describe_retention(keep: Option<v1::Retention>) -> String {
    let v1::Retention { last, hourly, daily, weekly, monthly, yearly } = keep.unwrap_or_default();
    let names = ["last", "hourly", "daily", "weekly", "monthly", "yearly"];
    let rules = names.into_iter().zip([last, hourly, daily, weekly, monthly, yearly]);
    let used = rules.filter(|(_, number)| *number > 0);
    list(&Vec::from_iter(used.map(|(rule, number)| format!("{rule} {number}"))))
}
