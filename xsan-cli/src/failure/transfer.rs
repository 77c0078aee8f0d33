//! Remedies for the errors of `xsan_transfer`, in the commands and options of xsan-cli.

use std::borrow::Cow;

use xsan_protocol::error::Code;
use xsan_transfer::backup::{BackupError, Damage, RepositoryError};
use xsan_transfer::diff::Difference;
use xsan_transfer::image::{ImageError, ZIP_PASSWORD};
use xsan_transfer::{Left, TransferError};

use super::{UNCERTAIN_REMEDY, cluster_remedy, number_and_name};

/// Like `Failure::text`, for an error that does not end the command.
pub fn text(error: &TransferError) -> String {
    let of_cluster = match error {
        TransferError::Cluster { source, .. } => Some(source),
        _ => None,
    };
    super::text(number_and_name(error.code(), of_cluster), error, &remedy(error))
}

pub fn remedy(error: &TransferError) -> Cow<'static, str> {
    match error {
TransferError::Cluster { source, .. } => cluster_remedy(source).into(),
TransferError::Object(_) if error.is_uncertain() => UNCERTAIN_REMEDY.into(),
TransferError::Unfinished { left, cause, .. } => of_unfinished(*left, cause),
TransferError::ChainBroken { cause, .. } => remedy(cause),
TransferError::Backup(error) => of_backup(error),
TransferError::Repository { source, .. } => of_repository(source),
TransferError::Image(error) => of_image(error).into(),
TransferError::ContentDiffers { difference, .. } => of_difference(difference).into(),
TransferError::OtherBase { .. } => {
"import the files of one series in order; if you know that the content is the same, give --trust-base".into()
}
_ => error.code().remedy().into(),
}
}

fn of_unfinished(left: Left, cause: &TransferError) -> Cow<'static, str> {
    Cow::Borrowed(match left {
        Left::Deleted | Left::RolledBack => return remedy(cause),
        Left::Incomplete if cause.code() == Code::BackupDamaged => {
            "restore another point, which replaces the volume; or accept the restored part with xsan-cli task cancel --keep"
        }
        Left::Incomplete | Left::Unknown => {
            "remove the cause, then repeat the command; xsan-cli task list shows the state of the volume"
        }
        Left::Unprotected => {
            "remove the cause; then repeat import with --overwrite, or import-diff after a rollback or into a new volume"
        }
    })
}

fn of_backup(error: &BackupError) -> Cow<'static, str> {
    match error {
        BackupError::LostData { .. } => {
            "restore that point; or add --full once, to save the volume as it is".into()
        }
        BackupError::VolumeExists { .. } => "give the new volume another name with --name".into(),
        BackupError::InTheWay { .. } => "restore a copy under another name with --name; or remove that first".into(),
        BackupError::Guest { .. } => "follow the message, then repeat the command".into(),
        BackupError::BucketIncomplete { mark, .. } => {
            format!("repeat the restore that the mark {mark} names, or delete the object with that key to keep the bucket as it is; any other restore needs another --name").into()
        }
        BackupError::KeysWritten { .. } => "for their saved values, restore the point under another name".into(),
        BackupError::PolicyNamesBucket { .. } => "leave out --name, or --with-rules".into(),
        BackupError::RepositoryInside { .. } => "choose a repository outside this bucket".into(),
        BackupError::FileSystemExists { .. } | BackupError::BucketExists { .. } => "give the new one another name with --name".into(),
        BackupError::FileSystemIncomplete { mark, .. } => {
            format!("wait for it; else delete the file system, or remove /{mark} to keep it as it is").into()
        }
        BackupError::PolicyMissing { .. } | BackupError::SavedPolicyMissing { .. } => {
            "make it with xsan-cli policy create, or name another one, such as --policy default".into()
        }
        _ => error.code().remedy().into(),
    }
}

fn of_repository(error: &RepositoryError) -> Cow<'static, str> {
    match error {
        RepositoryError::NoPoint { .. }
        | RepositoryError::NothingToVerify
        | RepositoryError::DeletedMeanwhile => "xsan-cli backup list shows the points".into(),
        RepositoryError::Damaged(Damage::File { file } | Damage::MaybeNewest { file, .. })
            if file.ends_with(".point") =>
        {
            format!("{}; xsan-cli backup delete VOLUME@POINT removes the damaged one", error.code().remedy())
                .into()
        }
        RepositoryError::BuiltOn { .. } => "give --with-later to delete the later points too".into(),
        RepositoryError::BeingRead { .. } => {
            "wait for the restore; after a kill, delete the point's file .reading-TIME".into()
        }
        RepositoryError::Ambiguous { volume, .. } | RepositoryError::Namesakes { volume } => {
            format!("name the point as {volume}@POINT").into()
        }
        _ => error.code().remedy().into(),
    }
}

const fn of_difference(difference: &Difference) -> &'static str {
    match difference {
        Difference::Imported { .. } => "import the next file of the series",
        Difference::SnapshotExists { .. } => {
            "import the next file of the series; if the snapshot has another origin, delete it first"
        }
        Difference::Open { .. } => "close it there, then repeat the command",
        Difference::BaseMissing { .. } => "import the earlier files of the series first",
        Difference::Shrunk { .. } | Difference::Changed { .. } => {
            "roll it back to that snapshot with xsan-cli snapshot rollback; else import a complete backup into a new volume"
        }
        Difference::NotEmpty => "create a new volume, and import into that",
    }
}

fn of_image(error: &ImageError) -> &'static str {
    match error {
        ImageError::Damaged { .. } => {
            "copy the image again from its origin, or repair it with qemu-img check -r all"
        }
        ImageError::CutOff { .. } | ImageError::RawCutOff { .. } | ImageError::Corrupt { .. } => {
            "copy the file again from its origin; if it is a whole raw disk, give --format raw"
        }
        ImageError::Packed { .. } => {
            "unpack it first, or pass a download through a pipe: curl -fL URL | xsan-cli volume import NAME - --detect"
        }
        ImageError::ArchiveUnsupported { .. } => "unpack the archive with tar or unzip, and import the disk",
        ImageError::Encrypted { with: ZIP_PASSWORD, .. } => {
            "unpack the archive with unzip or 7z, which ask for the password, and import the disk"
        }
        ImageError::Encrypted { with: "OpenSSL" | "age" | "PGP", .. } => {
            "decrypt it with that program, and import the result from a file or a pipe"
        }
        ImageError::VhdParent { .. } => "merge it with its parent in the program that wrote it",
        ImageError::ExternalInStream { .. } => {
            "unpack the image beside its other files, and import it with --allow-external-files; refuse images from others"
        }
        ImageError::NoMember { .. } => "name the disk with --member, or name another file",
        ImageError::NoArchive { .. } => "leave out --member",
        ImageError::Temporary { .. } => "set TMPDIR to a directory with room for the data of the image",
        ImageError::BytesBehindChanges { .. } => "join only whole files of export-diff",
        ImageError::FormatUnknown { .. } => "name the format with --format",
        ImageError::FileExists { .. } => "choose another name, or replace the file with --overwrite",
        ImageError::NotRegular { .. } => "name a new file, or - for standard output",
        ImageError::VolumeExists { .. } => "choose another name, or leave these options out",
        ImageError::ContentIsImage { .. } => {
            "give --content-format with the format that the guest's definition names for this disk; raw copies the bytes"
        }
        ImageError::TargetIsImage { .. } => {
            "give --format raw to copy an image of that format as it is; else import into a new file that ends with .img, or write the file in the pool's directory with qemu-img convert"
        }
        ImageError::BackingIsLive { .. } => {
            "clone the snapshot into the pool with xsan-cli volume clone, and export the clone"
        }
        ImageError::VolumeHeld { is_export: false, .. } => "stop the guest, or import into a new volume",
        ImageError::VolumeOpen { is_export: true, .. } | ImageError::VolumeHeld { is_export: true, .. } => {
            "export a snapshot, because a copy of a volume in use mixes old and new data"
        }
        ImageError::BackingLoop { .. } => "correct the backing file with qemu-img rebase -u",
        _ => error.code().remedy(),
    }
}
