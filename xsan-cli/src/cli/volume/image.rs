//! `xsan-cli volume import` and `export`: their arguments, their calls of `xsan_transfer::image`, and their output.

use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::path::PathBuf;

use clap::ValueEnum;
use serde_json::{Value, json};
use xsan_client::ControlClient;
use xsan_common::config::size::Size;
use xsan_common::logging::output::note;
use xsan_transfer::TransferError;
use xsan_transfer::image::{self, Exported, ImageError, Imported};

use super::describe_changed;
use crate::cli::policy_name;
use crate::cli::properties::PropertyOptions;
use crate::cli::transfer::{self, monitor};
use crate::failure::Failure;

#[derive(Clone, Debug, clap::Args)]
pub struct ImportOptions {
    /// Name of the volume
    pub name: String,
    /// Path of the image, - for standard input, or a URL that qemu-img can read.
    /// Files and pipes may be packed: gz, xz, zst, bz2, tar, zip, OVA or a Vagrant box
    pub source: OsString,
    /// Name of the disk in an archive that has several
    #[arg(long, value_name = "NAME")]
    pub member: Option<String>,
    /// Format of the image [default: the one that its content shows, if the ending of its name confirms that]
    #[arg(long, value_enum, ignore_case = true)]
    pub format: Option<ImageFormat>,
    /// Unpack and convert as the content suggests, whatever the name is.
    /// A raw disk that begins like an image or an archive then gives other bytes
    #[arg(long, conflicts_with = "format")]
    pub detect: bool,
    /// Also import images that take data from other files, such as a backing file.
    /// An image from others could name any file of this host
    #[arg(long)]
    pub allow_external_files: bool,
    /// Import into a volume that has data. All its data is LOST once the import has succeeded
    #[arg(long)]
    pub overwrite: bool,
    /// Erase the old data first, so that it needs no space. A failure then leaves neither the old data nor the new
    #[arg(long, requires = "overwrite")]
    pub erase_first: bool,
    #[command(flatten)]
    pub properties: PropertyOptions,
    /// Has no effect: the command asks nothing
    #[arg(long, short)]
    pub yes: bool,
}

#[derive(Clone, Debug, clap::Args)]
pub struct ExportOptions {
    /// Name of the volume, or of a snapshot such as vm-1@monday
    pub name: String,
    /// Path of the new file, or - for standard output
    pub file: PathBuf,
    /// Format of the file [default: that of its ending: .qcow2, .vmdk, .vdi, .vhdx, .raw or .img; raw for -]
    #[arg(long, value_enum, ignore_case = true)]
    pub format: Option<ImageFormat>,
    /// Format in which the volume holds the guest's disk. raw copies the bytes as they are
    /// [default: raw; a file of a libvirt pool that looks like an image is refused]
    #[arg(long, value_enum, ignore_case = true, value_name = "FORMAT")]
    pub content_format: Option<ImageFormat>,
    /// Also export content that takes data from other files, such as a backing file.
    /// The guest of a raw disk could name any file of this host
    #[arg(long, requires = "content_format")]
    pub allow_external_files: bool,
    /// Replace an existing file
    #[arg(long)]
    pub overwrite: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ImageFormat {
    Qcow2,
    Vmdk,
    Vdi,
    Vhdx,
    Raw,
}

impl From<ImageFormat> for image::ImageFormat {
    fn from(format: ImageFormat) -> Self {
        match format {
            ImageFormat::Qcow2 => Self::Qcow2,
            ImageFormat::Vmdk => Self::Vmdk,
            ImageFormat::Vdi => Self::Vdi,
            ImageFormat::Vhdx => Self::Vhdx,
            ImageFormat::Raw => Self::Raw,
        }
    }
}

pub async fn import(client: &ControlClient, given: ImportOptions, as_json: bool) -> Result<String, Failure> {
    policy_name::check(client, &given.name, given.properties.policy.as_deref()).await?;
    if given.source == "-" && io::stdin().is_terminal() {
        return Err(Failure::Terminal { stream: "input" });
    }
    let defaults = image::ImportOptions::new(given.name);
    let options = image::ImportOptions {
        name: defaults.name,
        member: given.member,
        detect: given.detect,
        format: given.format.map(Into::into),
        allow_external_files: given.allow_external_files,
        overwrite: given.overwrite,
        erase_first: given.erase_first,
        properties: given.properties.into(),
        temporary_directory: transfer::temporary_directory().unwrap_or(defaults.temporary_directory),
        http: transfer::http_settings(),
    };
    let imported = image::import(client, &monitor(), transfer::source(given.source.into())?, options).await?;
    Ok(with_image(&describe_changed(client, &imported.volume, as_json, "imported").await, &imported, as_json))
}

/// Adds the image to the description of its volume, which is text or a JSON object.
fn with_image(description: &str, imported: &Imported, as_json: bool) -> String {
    let Imported { format, packing, member, .. } = imported;
    if as_json {
        let mut fields: Value = serde_json::from_str(description).expect("the description is JSON");
        fields["image"] = json!({ "format": format, "packing": packing, "member": member });
        return format!("{fields:#}");
    }
    let mut text = format!("{}\n\nthe image had the format {format}", description.trim_end());
    if !packing.is_empty() {
        text += &format!(", packed with {}", packing.join(" and "));
    }
    if let Some(member) = member {
        text += &format!(", as {member:?}");
    }
    text
}

pub async fn export(client: &ControlClient, given: ExportOptions, as_json: bool) -> Result<String, Failure> {
    let (name, file) = (given.name, given.file.display().to_string());
    let defaults = image::ExportOptions::new(&name);
    let options = image::ExportOptions {
        name: defaults.name,
        format: given.format.map(Into::into),
        content_format: given.content_format.map(Into::into),
        allow_external_files: given.allow_external_files,
        overwrite: given.overwrite,
        temporary_directory: transfer::temporary_directory().unwrap_or(defaults.temporary_directory),
    };
    let exported = image::export(client, &monitor(), transfer::target(given.file)?, options).await;
    let Exported { format, size_bytes, used_bytes } = exported.map_err(|error| match error {
        TransferError::Image(ImageError::Output(source)) => Failure::unusable("standard output", source),
        error => error.into(),
    })?;
    let format = format.name();
    let Some(used_bytes) = used_bytes else {
        note(format_args!("{name} exported in the format {format}"));
        return Ok(String::new());
    };
    if as_json {
        let fields = json!({
            "exported": name, "file": file, "format": format, "size_bytes": size_bytes, "used_bytes": used_bytes,
        });
        return Ok(format!("{fields:#}"));
    }
    Ok(format!("{name} exported to {file}, which uses {}", Size(used_bytes)))
}
