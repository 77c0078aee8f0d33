//! Reads the JSON of smartctl 7 for disks with ATA, NVMe or SCSI.
//!
//! A warning is the verdict of the disk itself, the end of its rated endurance, or sectors that it cannot read now.
//! Counts of earlier errors never fall, so they are only shown.

use serde_json::Value;
use xsan_protocol::proto::DiskReport;

const TEXT_CHARS_MAX: usize = 200;
/// The bits of NVMe's critical warning, without `NVME_TEMPERATURE`.
const NVME_WARNINGS: [(u64, &str); 4] = [
    (0x01, "its spare capacity is below the threshold"),
    (0x04, "its reliability is degraded"),
    (0x08, "it has become read-only"),
    (0x10, "its protection against a power loss has failed"),
];
const NVME_TEMPERATURE: u64 = 0x02;
/// Makers give the ids of ATA's attributes different meanings, so these go by the names of smartctl's database.
const ATA_LIFE_LEFT: [&str; 5] = [
    "Percent_Lifetime_Remain",
    "Percent_Life_Remaining",
    "SSD_Life_Left",
    "Media_Wearout_Indicator",
    "Wear_Leveling_Count",
];
const ATA_ERRORS: [&str; 5] = [
    "Reallocated_Sector_Ct",
    "Reallocate_NAND_Blk_Cnt",
    "Reported_Uncorrect",
    "Uncorrectable_Error_Cnt",
    "Offline_Uncorrectable",
];

fn text(value: &Value) -> Option<String> {
    Some(value.as_str()?.trim().chars().filter(|one| !one.is_control()).take(TEXT_CHARS_MAX).collect())
}

fn small(value: &Value) -> Option<u32> {
    value.as_u64()?.try_into().ok()
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// The error says why the answer has no values.
pub fn parse(answer: &[u8]) -> Result<DiskReport, String> {
    let all: Value = serde_json::from_slice(answer)
        .map_err(|_| "smartctl has printed no JSON; it needs version 7.0 or later")?;
    let Some(has_passed) = all["smart_status"]["passed"].as_bool() else {
        let message = items(&all["smartctl"]["messages"]).iter().find_map(|message| text(&message["string"]));
        return Err(message.unwrap_or_else(|| "the disk does not report its health".to_owned()));
    };
    let (celsius, temperature) = (small(&all["temperature"]["current"]), &all["temperature"]);
    let limit = ["op_limit_max", "drive_trip"]
        .iter()
        .find_map(|name| small(&temperature[name]).filter(|limit| *limit > 0));
    let mut report = DiskReport {
        model: ["model_name", "scsi_model_name"].iter().find_map(|name| text(&all[name])).unwrap_or_default(),
        serial: text(&all["serial_number"]).unwrap_or_default(),
        celsius,
        is_too_hot: celsius.zip(limit).is_some_and(|(now, limit)| now > limit),
        ..DiskReport::default()
    };
    let nvme = &all["nvme_smart_health_information_log"];
    match all.get("ata_smart_attributes") {
        _ if nvme.is_object() => add_nvme(&mut report, nvme),
        Some(attributes) => add_ata(&mut report, items(&attributes["table"])),
        None => add_scsi(&mut report, &all),
    }
    report.wear_percent = small(&all["endurance_used"]["current_percent"]).or(report.wear_percent);
    if !has_passed && nvme["critical_warning"] != NVME_TEMPERATURE {
        report.warnings.insert(0, "it fails its own check of health".to_owned());
    }
    if let Some(wear @ 100..) = report.wear_percent {
        report.warnings.push(format!("it has used {wear} % of its rated endurance"));
    }
    Ok(report)
}

fn add_nvme(report: &mut DiskReport, log: &Value) {
    let bits = log["critical_warning"].as_u64().unwrap_or(0);
    (report.wear_percent, report.media_errors) =
        (small(&log["percentage_used"]), log["media_errors"].as_u64());
    report.is_too_hot |= bits & NVME_TEMPERATURE != 0;
    report
        .warnings
        .extend(NVME_WARNINGS.iter().filter(|(bit, _)| bits & bit != 0).map(|(_, text)| (*text).to_owned()));
}

fn add_ata(report: &mut DiskReport, table: &[Value]) {
    let named = |name: &str| table.iter().find(|attribute| attribute["name"] == name);
    // A raw value may pack several counts. Its text begins with the main one.
    let count =
        |name: &str| named(name)?["raw"]["string"].as_str()?.split([' ', '/']).next()?.parse::<u64>().ok();
    // Some disks leave these at 0, or count from 200.
    let left = ATA_LIFE_LEFT
        .iter()
        .find_map(|name| small(&named(name)?["value"]).filter(|left| (1..=100).contains(left)));
    report.wear_percent = left.map(|left| 100 - left);
    report.media_errors = ATA_ERRORS.into_iter().filter_map(count).reduce(u64::saturating_add);
    let failed = table.iter().filter(|attribute| attribute["when_failed"] == "now");
    for name in failed.filter_map(|attribute| text(&attribute["name"])).take(8) {
        match name.contains("Temp") {
            true => report.is_too_hot = true,
            false => report.warnings.push(format!("{name} is beyond its threshold")),
        }
    }
    if let Some(sectors @ 1..) = count("Current_Pending_Sector") {
        report.warnings.push(format!("it cannot read {sectors} of its sectors"));
    }
}

fn add_scsi(report: &mut DiskReport, all: &Value) {
    let uncorrected = ["read", "write", "verify"]
        .map(|kind| &all["scsi_error_counter_log"][kind]["total_uncorrected_errors"]);
    let counts = uncorrected.into_iter().chain([&all["scsi_grown_defect_list"]]).filter_map(Value::as_u64);
    report.media_errors = counts.reduce(u64::saturating_add);
    report.wear_percent = small(&all["scsi_percentage_used_endurance_indicator"]);
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Wear, errors, the number of warnings, and whether it is too hot.
    fn read(has_passed: bool, mut answer: Value) -> (Option<u32>, Option<u64>, usize, bool) {
        answer["smart_status"] = json!({ "passed": has_passed });
        let report = parse(answer.to_string().as_bytes()).unwrap();
        (report.wear_percent, report.media_errors, report.warnings.len(), report.is_too_hot)
    }

    #[test]
    fn a_hot_nvme_disk_is_not_failing_and_a_worn_one_is() {
        let nvme = |bits: u8, used: u8| {
            let log = json!({ "critical_warning": bits, "percentage_used": used, "media_errors": 7 });
            read(bits == 0, json!({ "nvme_smart_health_information_log": log }))
        };
        assert_eq!([nvme(0, 3), nvme(2, 3)], [(Some(3), Some(7), 0, false), (Some(3), Some(7), 0, true)]);
        assert_eq!([nvme(0, 100).2, nvme(7, 3).2], [1, 3]);
    }

    #[test]
    fn counts_of_ata_and_scsi_are_added_up() {
        let row = |name: &str, value: u8, failed: &str, raw: &str| json!({ "name": name, "value": value, "when_failed": failed, "raw": { "string": raw } });
        let table = [
            row("Reallocated_Sector_Ct", 1, "now", "12 (0 3)"),
            row("Reported_Uncorrect", 98, "past", "2"),
            row("Current_Pending_Sector", 100, "", "8"),
            row("SSD_Life_Left", 0, "", "0"),
            row("Wear_Leveling_Count", 91, "", "300"),
        ];
        assert_eq!(
            read(true, json!({ "ata_smart_attributes": { "table": table } })),
            (Some(9), Some(14), 2, false)
        );
        let scsi = json!({
            "scsi_grown_defect_list": 5,
            "scsi_error_counter_log": { "read": { "total_uncorrected_errors": 1 } },
            "temperature": { "current": 70, "drive_trip": 65 },
        });
        assert_eq!(read(false, scsi), (None, Some(6), 1, true));
    }

    #[test]
    fn an_answer_without_a_verdict_is_no_healthy_disk() {
        let refused = json!({ "smartctl": { "messages": [{ "string": "Permission\u{1b} denied" }] } });
        assert_eq!(parse(refused.to_string().as_bytes()).unwrap_err(), "Permission denied");
        for answer in ["", "[]", "7", "{}", "=======> UNRECOGNIZED OPTION: json"] {
            assert!(parse(answer.as_bytes()).is_err(), "{answer}");
        }
    }
}
