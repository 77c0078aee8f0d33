//! Reads the JSON of smartctl 7 for disks with ATA, NVMe or SCSI.
//!
//! A warning is the verdict of the disk itself, the end of its rated endurance, or sectors that it cannot read now.
//! Counts of earlier errors never fall, so they are only shown.

use serde_json::Value;
use xsan_protocol::proto::DiskReport;

const TEXT_CHARS_MAX: usize = 200;
/// The bit of smartctl's exit status for a failed check. In the JSON, ATA's SCT status can overwrite that verdict.
const EXIT_FAILING: u64 = 0x08;
/// The additional sense code of SCSI's warnings. smartctl reports each of them as a failed check.
const SCSI_WARNING: u64 = 0x0b;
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
/// These makers count the life down to 1, where it stays.
const ATA_MAKERS_ENDING_AT_1: [&str; 3] = ["intel", "samsung", "solidigm"];
const ATA_PENDING: [&str; 2] = ["Current_Pending_Sector", "Pending_Sector_Count"];
const ATA_ERRORS: [&str; 6] = [
    "Retired_Block_Count",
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

/// The reason for an answer without a verdict.
fn problem(all: &Value) -> String {
    if all["smart_support"]["enabled"].as_bool() == Some(false) {
        return "SMART is disabled on the disk; enable it with smartctl --smart=on".to_owned();
    }
    items(&all["smartctl"]["messages"])
        .iter()
        .filter_map(|message| text(&message["string"]))
        .find(|message| !message.ends_with("ignoring -n option"))
        .unwrap_or_else(|| "the disk does not report its health, or smartctl lacks CAP_SYS_RAWIO".to_owned())
}

/// The error says why the answer has no values.
pub fn parse(answer: &[u8]) -> Result<DiskReport, String> {
    if answer.is_empty() {
        return Err("storage.smart_command has printed nothing; try it as the user of the node".to_owned());
    }
    // smartctl may copy bytes that are not UTF-8 from the names of a disk.
    let all: Value = serde_json::from_str(&String::from_utf8_lossy(answer))
        .map_err(|_| "smartctl has printed no JSON; it needs version 7.0 or later")?;
    let Some(has_passed) = all["smart_status"]["passed"].as_bool() else {
        return Err(problem(&all));
    };
    let has_failed =
        !has_passed || all["smartctl"]["exit_status"].as_u64().is_some_and(|bits| bits & EXIT_FAILING != 0);
    let temperature = &all["temperature"];
    // A SCSI disk without a sensor shows 0.
    let celsius = small(&temperature["current"]).filter(|now| (1..255).contains(now));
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
        Some(attributes) => add_ata(&mut report, &all, items(&attributes["table"])),
        None => add_scsi(&mut report, &all),
    }
    let sense = &all["smart_status"]["scsi"];
    match sense["asc"].as_u64().zip(sense["ascq"].as_u64()) {
        Some((SCSI_WARNING, 0x01 | 0x0a | 0x0c)) => report.is_too_hot = true,
        // A new disk would not help: enclosure, power, statistics, cold and humidity.
        Some((SCSI_WARNING, 0x02 | 0x08 | 0x09 | 0x0b | 0x0d..=0x11)) => {}
        _ if has_failed && nvme["critical_warning"] != NVME_TEMPERATURE => {
            let reason = text(&sense["ie_string"]).map(|reason| format!(" ({reason})")).unwrap_or_default();
            report.warnings.insert(0, format!("it fails its own check of health{reason}"));
        }
        _ => {}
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

/// Prefers the standard's device statistics to the attributes of the makers.
///
/// Ignores `endurance_used` of smartctl 7.5, which is 100 for a disk that leaves its attribute at 0.
fn ata_wear(all: &Value, table: &[Value]) -> Option<u32> {
    let standard = items(&all["ata_device_statistics"]["pages"])
        .iter()
        .flat_map(|page| items(&page["table"]))
        .find(|entry| entry["name"] == "Percentage Used Endurance Indicator")
        .and_then(|entry| small(&entry["value"]));
    let model = format!("{} {}", all["model_family"], all["model_name"]).to_lowercase();
    let ends_at_1 = ATA_MAKERS_ENDING_AT_1.into_iter().any(|maker| model.contains(maker));
    // WD and SK hynix count `Media_Wearout_Indicator` upwards.
    let mut names = ATA_LIFE_LEFT.into_iter().filter(|name| ends_at_1 || *name != "Media_Wearout_Indicator");
    let guessed = names.find_map(|name| {
        let attribute = table.iter().find(|attribute| attribute["name"] == name)?;
        match small(&attribute["value"])? {
            0 if attribute["when_failed"] == "now" => Some(100),
            1 if ends_at_1 => Some(100),
            left @ 1..=100 => Some(100 - left),
            // Some disks leave the value at 0, or count from 200.
            _ => None,
        }
    });
    if guessed == Some(100) { standard.max(guessed) } else { standard.or(guessed) }
}

fn add_ata(report: &mut DiskReport, all: &Value, table: &[Value]) {
    let named = |name: &str| table.iter().find(|attribute| attribute["name"] == name);
    // A raw value may pack several counts. Its text begins with the main one.
    let count =
        |name: &str| named(name)?["raw"]["string"].as_str()?.split([' ', '/']).next()?.parse::<u64>().ok();
    report.wear_percent = ata_wear(all, table);
    report.media_errors = ATA_ERRORS.into_iter().filter_map(count).reduce(u64::saturating_add);
    let failed = table.iter().filter(|attribute| attribute["when_failed"] == "now");
    for name in failed.filter_map(|attribute| text(&attribute["name"])).take(8) {
        match name.contains("Temp") {
            true => report.is_too_hot = true,
            false => report.warnings.push(format!("{name} is beyond its threshold")),
        }
    }
    // Healthy SSDs of Crucial and Micron alternate between 0 and 1 (smartmontools, ticket 1227).
    let harmless = u64::from(small(&all["rotation_rate"]) == Some(0));
    if let Some(sectors) = ATA_PENDING.into_iter().find_map(count).filter(|sectors| *sectors > harmless) {
        report.warnings.push(format!("it cannot read {sectors} of its sectors"));
    }
}

fn add_scsi(report: &mut DiskReport, all: &Value) {
    let uncorrected = ["read", "write", "verify"]
        .map(|kind| &all["scsi_error_counter_log"][kind]["total_uncorrected_errors"]);
    let counts = uncorrected.into_iter().chain([&all["scsi_grown_defect_list"]]).filter_map(Value::as_u64);
    report.media_errors = counts.reduce(u64::saturating_add);
    report.wear_percent = small(&all["scsi_percentage_used_endurance_indicator"]);
    // The second name is that of smartctl before 7.3.
    let pending =
        ["scsi_pending_defects", "pending_defects"].into_iter().find_map(|name| all[name]["count"].as_u64());
    if let Some(sectors @ 1..) = pending {
        report.warnings.push(format!("it cannot read {sectors} of its sectors"));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Wear, errors, the number of warnings, and whether it is too hot.
    fn read(has_passed: bool, mut answer: Value) -> (Option<u32>, Option<u64>, usize, bool) {
        answer["smart_status"]["passed"] = json!(has_passed);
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

    fn ssd(model: &str, name: &str, value: u8, raw: &str) -> Value {
        let row = json!({ "name": name, "value": value, "raw": { "string": raw } });
        json!({ "model_name": model, "rotation_rate": 0, "ata_smart_attributes": { "table": [row] } })
    }

    #[test]
    fn the_wear_of_ata_depends_on_the_maker() {
        let at_1 = |model: &str| read(true, ssd(model, "Media_Wearout_Indicator", 1, "0"));
        assert_eq!([at_1("INTEL X"), at_1("WDC X")], [(Some(100), None, 1, false), (None, None, 0, false)]);
        let mut unused = ssd("X", "SSD_Life_Left", 0, "0");
        unused["endurance_used"] = json!({ "current_percent": 100 });
        assert_eq!(read(true, unused.clone()), (None, None, 0, false));
        let entry = json!({ "name": "Percentage Used Endurance Indicator", "value": 104 });
        unused["ata_device_statistics"] = json!({ "pages": [{ "table": [entry] }] });
        assert_eq!(read(true, unused), (Some(104), None, 1, false));
    }

    #[test]
    fn pending_sectors_warn_except_a_single_one_of_an_ssd() {
        assert_eq!(["1", "2"].map(|raw| read(true, ssd("X", "Pending_Sector_Count", 100, raw)).2), [0, 1]);
        assert_eq!(read(true, json!({ "scsi_pending_defects": { "count": 1 } })).2, 1);
    }

    #[test]
    fn a_hot_scsi_disk_is_not_failing() {
        let scsi = |code: u8, qualifier: u8| {
            read(false, json!({ "smart_status": { "scsi": { "asc": code, "ascq": qualifier } } }))
        };
        assert_eq!(scsi(0x0b, 1), (None, None, 0, true));
        assert_eq!([scsi(0x0b, 2).2, scsi(0x0b, 3).2, scsi(0x5d, 1).2], [0, 1, 1]);
    }

    #[test]
    fn a_verdict_survives_the_sct_status_and_a_damaged_name() {
        assert_eq!(
            [4, 8].map(|bits: u8| read(true, json!({ "smartctl": { "exit_status": bits } })).2),
            [0, 1]
        );
        let answer = b"{\"model_name\":\"\xff\",\"smart_status\":{\"passed\":false}}";
        assert_eq!(parse(answer).unwrap().warnings.len(), 1);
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
