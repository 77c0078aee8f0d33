//! Checks an image at a URL for faults that qemu-img copies without an error.

use ureq::http::Uri;

use super::qemu::Image;
use crate::error::image::ImageError;
use crate::http::HttpSettings;
use crate::job::unblocked;
use crate::monitor::Monitor;

/// qemu-img rounds the size of a file up to this.
const SECTOR_BYTES: u64 = 512;
const REDIRECTS_MAX: u32 = 10;

/// `format`: as qemu-img names it.
pub async fn check(
    monitor: &Monitor,
    http: &HttpSettings,
    image: &Image,
    format: &str,
) -> Result<(), ImageError> {
    let (length, url) = (image.info(Some("raw")).await?.size_bytes, image.shown.clone());
    let (monitor, http) = (monitor.clone(), http.clone());
    if length > SECTOR_BYTES
        && unblocked(move || ignores_range(&monitor, &http, &url, length - SECTOR_BYTES)).await
    {
        let message =
            "its server sends the whole file in place of a part; download the file first".to_owned();
        return Err(ImageError::Tool { image: image.shown.clone(), message });
    }
    // `qemu-img check` finds the lost clusters of other formats.
    let end = if matches!(format, "vdi" | "vpc") { image.data_end(format).await? } else { 0 };
    if end > length {
        let why = format!("it has {length} of at least {end} bytes");
        return Err(ImageError::CutOff { image: image.shown.clone(), why });
    }
    Ok(())
}

/// qemu-img takes the start of such an answer for the part that it has asked for.
fn ignores_range(monitor: &Monitor, http: &HttpSettings, url: &str, offset: u64) -> bool {
    let Ok(uri) = url.parse::<Uri>() else { return false };
    let (Some(scheme @ ("http" | "https")), Some(host)) = (uri.scheme_str(), uri.host()) else {
        return false;
    };
    let port = uri.port_u16().unwrap_or(if scheme == "http" { 80 } else { 443 });
    let ask = || {
        let request = http.agent(monitor, (scheme, host, port), REDIRECTS_MAX)?.0.get(url);
        request.header("range", format!("bytes={offset}-{offset}")).call().map_err(std::io::Error::other)
    };
    let answer = ask()
        .inspect_err(|error| monitor.note(format_args!("the server of the image is not checked: {error}")));
    answer.is_ok_and(|answer| answer.status() == 200)
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;
    use std::process::Command;

    use super::*;

    #[test]
    fn a_server_that_ignores_a_range_is_recognised() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let url = format!("http://{}/disk.raw", listener.local_addr().expect("it is bound"));
        std::thread::spawn(move || {
            for (status, stream) in [206, 200].into_iter().zip(listener.incoming().flatten()) {
                BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
                write!(&stream, "HTTP/1.1 {status} X\r\ncontent-length: 1\r\n\r\nx")
                    .expect("the client waits");
            }
        });
        let ask = || ignores_range(&Monitor::default(), &HttpSettings::default(), &url, 512);
        assert_eq!([ask(), ask()], [false, true]);
    }

    /// The end of a VDI that was cut was imported as zeroes. qemu-img reads a path as it reads a URL.
    #[tokio::test]
    async fn an_image_without_its_last_block_is_refused() {
        let directory = tempfile::tempdir().expect("a directory");
        let [raw, vdi] = ["disk.raw", "disk.vdi"].map(|name| directory.path().join(name));
        std::fs::write(&raw, vec![7; 3 << 20]).expect("writable");
        let made = Command::new("qemu-img").args(["convert", "-O", "vdi"]).args([&raw, &vdi]).status();
        assert!(made.expect("qemu-img is installed").success());
        let image = Image::new(vdi.as_os_str()).expect("a path");
        let (monitor, http) = (Monitor::default(), HttpSettings::default());
        check(&monitor, &http, &image, "vdi").await.expect("it is whole");
        std::fs::File::options()
            .write(true)
            .open(&vdi)
            .and_then(|file| file.set_len(2 << 20))
            .expect("writable");
        assert!(matches!(check(&monitor, &http, &image, "vdi").await, Err(ImageError::CutOff { .. })));
    }
}
