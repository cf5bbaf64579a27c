//! Runs smartctl 7.0 or later, and interprets its JSON output for NVMe, SATA and SAS devices.

use super::Record;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// SAS devices have their error counts in the `error` log, and SATA devices their wear in the `devstat` log.
const ARGUMENTS: [&str; 7] =
    ["--json", "--nocheck=standby", "--info", "--health", "--attributes", "--log=error", "--log=devstat"];
/// How long to wait for the devices. It exceeds the kernel's timeout of one command.
const TIMEOUT: Duration = Duration::from_secs(90);
/// The SATA attributes that count unrecoverable errors, best first.
const ERROR_ATTRIBUTES: [&str; 3] =
    ["Reported_Uncorrect", "Uncorrectable_Error_Cnt", "Offline_Uncorrectable"];
/// The SATA attributes whose normalized value is the remaining endurance in percent. Their numbers depend on the vendor.
const LIFE_ATTRIBUTES: [&str; 4] =
    ["Percent_Lifetime_Remain", "SSD_Life_Left", "Media_Wearout_Indicator", "Wear_Leveling_Count"];

/// Reads all `disks` concurrently, so that a hung one does not hide the others. A disk without data has the reason.
pub(super) fn read_all(disks: BTreeSet<PathBuf>) -> io::Result<BTreeMap<PathBuf, Result<Record, String>>> {
    let (sender, outputs) = mpsc::channel();
    let mut readings = BTreeMap::new();
    for disk in disks {
        let mut command = Command::new("smartctl");
        let child = command.args(ARGUMENTS).arg(&disk).stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
        readings.insert(disk.clone(), Err("smartctl timed out".into()));
        let sender = sender.clone();
        std::thread::Builder::new().spawn(move || drop(sender.send((disk, child.wait_with_output()))))?;
    }
    drop(sender);
    let deadline = Instant::now() + TIMEOUT;
    while let Ok((disk, output)) = outputs.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
        // The exit status is ignored, because it is also non-zero for a failing device.
        readings
            .insert(disk, output.map_err(|error| error.to_string()).and_then(|output| parse(&output.stdout)));
    }
    Ok(readings)
}

fn parse(output: &[u8]) -> Result<Record, String> {
    let json: Value =
        serde_json::from_slice(output).map_err(|error| format!("smartctl's output is not JSON: {error}"))?;
    let text = |value: &Value| value.as_str().map(str::to_owned);
    let record = Record {
        model: text(&json["model_name"]).or_else(|| text(&json["scsi_model_name"])).unwrap_or_default(),
        serial: text(&json["serial_number"]).unwrap_or_default(),
        passed: json["smart_status"]["passed"].as_bool(),
        wear_ratio: wear_percent(&json).map(|percent| percent / 100.0),
        media_errors: media_errors(&json),
        // A SAS device without a sensor reports 0.
        temperature_celsius: json["temperature"]["current"].as_f64().filter(|celsius| *celsius != 0.0),
        ..Record::default()
    };
    if record.passed.is_none() && record.wear_ratio.is_none() && record.media_errors.is_none() {
        let message = text(&json["smartctl"]["messages"][0]["string"]);
        return Err(message.unwrap_or_else(|| "the device does not support SMART".into()));
    }
    Ok(record)
}

/// Returns the element of the array `table` that has this name.
fn row<'a>(table: &'a Value, name: &str) -> Option<&'a Value> {
    table.as_array()?.iter().find(|row| row["name"] == name)
}

fn attribute<'a>(json: &'a Value, names: &[&str]) -> Option<&'a Value> {
    names.iter().find_map(|name| row(&json["ata_smart_attributes"]["table"], name))
}

fn statistic<'a>(json: &'a Value, name: &str) -> Option<&'a Value> {
    let pages = json["ata_device_statistics"]["pages"].as_array()?;
    pages.iter().find_map(|page| row(&page["table"], name)?.get("value"))
}

fn wear_percent(json: &Value) -> Option<f64> {
    json["nvme_smart_health_information_log"]["percentage_used"]
        .as_f64()
        .or_else(|| json["scsi_percentage_used_endurance_indicator"].as_f64())
        .or_else(|| statistic(json, "Percentage Used Endurance Indicator")?.as_f64())
        .or_else(|| {
            // Some devices have one of these names for an attribute whose value stays at 0, or starts above 100.
            let left = attribute(json, &LIFE_ATTRIBUTES)?["value"].as_f64()?;
            (1.0..=100.0).contains(&left).then_some(100.0 - left)
        })
}

fn media_errors(json: &Value) -> Option<u64> {
    let scsi = |kind: &str| json["scsi_error_counter_log"][kind]["total_uncorrected_errors"].as_u64();
    json["nvme_smart_health_information_log"]["media_errors"]
        .as_u64()
        .or_else(|| ["read", "write", "verify"].into_iter().filter_map(scsi).reduce(u64::saturating_add))
        .or_else(|| statistic(json, "Number of Reported Uncorrectable Errors")?.as_u64())
        .or_else(|| attribute(json, &ERROR_ATTRIBUTES)?["raw"]["value"].as_u64())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    type Values = (Option<bool>, Option<f64>, Option<u64>, Option<f64>);

    fn values(output: &Value) -> (String, Values) {
        let record = parse(output.to_string().as_bytes()).unwrap();
        let values = (record.passed, record.wear_ratio, record.media_errors, record.temperature_celsius);
        (format!("{} {}", record.model, record.serial), values)
    }

    #[test]
    fn nvme_has_its_values_in_the_health_log() {
        let output = json!({
            "model_name": "N", "serial_number": "1", "smart_status": {"passed": false, "nvme": {"value": 4}},
            "nvme_smart_health_information_log": {"critical_warning": 4, "percentage_used": 125, "media_errors": 7},
            "temperature": {"current": 41},
        });
        assert_eq!(values(&output), ("N 1".into(), (Some(false), Some(1.25), Some(7), Some(41.0))));
    }

    #[test]
    fn sata_prefers_the_standard_statistics_to_the_vendors_attributes() {
        let mut output = json!({
            "model_name": "A", "serial_number": "2", "smart_status": {"passed": true}, "temperature": {"current": 30},
            "ata_smart_attributes": {"table": [
                {"id": 177, "name": "Wear_Leveling_Count", "value": 75, "raw": {"value": 812}},
                {"id": 198, "name": "Offline_Uncorrectable", "value": 100, "raw": {"value": 1}},
                {"id": 187, "name": "Reported_Uncorrect", "value": 98, "raw": {"value": 2}},
            ]},
        });
        assert_eq!(values(&output), ("A 2".into(), (Some(true), Some(0.25), Some(2), Some(30.0))));
        output["ata_smart_attributes"]["table"][0]["value"] = 0.into();
        assert_eq!(values(&output).1.1, None, "the attribute is not maintained");
        output["ata_device_statistics"] = json!({"pages": [
            {"number": 4, "table": [{"name": "Number of Reported Uncorrectable Errors", "value": 3}]},
            {"number": 7, "table": [{"name": "Percentage Used Endurance Indicator", "value": 50}]},
        ]});
        assert_eq!(values(&output).1, (Some(true), Some(0.5), Some(3), Some(30.0)));
    }

    #[test]
    fn sas_adds_up_its_error_counters() {
        let output = json!({
            "scsi_model_name": "S", "serial_number": "3", "smart_status": {"passed": true},
            "temperature": {"current": 0}, "scsi_percentage_used_endurance_indicator": 4,
            "scsi_error_counter_log": {
                "read": {"total_errors_corrected": 900, "total_uncorrected_errors": 5},
                "write": {"total_errors_corrected": 0, "total_uncorrected_errors": 1},
            },
        });
        assert_eq!(values(&output), ("S 3".into(), (Some(true), Some(0.04), Some(6), None)));
    }

    #[test]
    fn a_device_without_data_yields_the_reason() {
        let message = "Device is in STANDBY mode, exit(2)";
        let asleep = json!({"smartctl": {"messages": [{"string": message}], "exit_status": 2}});
        assert_eq!(parse(asleep.to_string().as_bytes()).unwrap_err(), message);
        assert!(parse(br#"{"model_name": "QEMU HARDDISK"}"#).unwrap_err().contains("does not support"));
        assert!(parse(b"UNRECOGNIZED OPTION: json").unwrap_err().contains("not JSON"));
    }
}
