//! The files of the page. They are part of the program, as they are written.

const SCRIPT: &str = "text/javascript; charset=utf-8";
const STYLE: &str = "text/css; charset=utf-8";

macro_rules! files {
    ($( $kind:expr => $($path:literal)+; )+) => {
        /// The path, the media type and the content of each file.
        pub const FILES: &[(&str, &str, &str)] = &[
            ("/", "text/html; charset=utf-8", include_str!("page/index.html")),
            $($( (concat!("/", $path), $kind, include_str!(concat!("page/", $path))), )+)+
        ];
    };
}

files! {
    "image/svg+xml" => "icon.svg";
    STYLE => "style.css" "pictures/pictures.css";
    SCRIPT => "main.js" "api.js" "format.js" "widgets.js" "lists.js";
    SCRIPT => "actions/dialog.js" "actions/fields.js" "actions/guests.js" "actions/plans.js" "actions/schedules.js" "actions/upload.js";
    SCRIPT => "pictures/chart.js" "pictures/family.js" "pictures/racks.js" "pictures/space.js" "pictures/stages.js";
    SCRIPT => "views/access.js" "views/audit.js" "views/backups.js" "views/buckets.js" "views/disks.js" "views/events.js" "views/files.js"
        "views/guests.js" "views/nodes.js" "views/nvme.js" "views/objects.js" "views/overview.js" "views/policies.js"
        "views/mirrors.js" "views/tasks.js" "views/volume.js" "views/volumes.js";
}
