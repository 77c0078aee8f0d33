//! An operator runs the guests of three hosts from the page. These guests never boot.

use std::io;
use std::net::{Shutdown, TcpListener};
use std::os::unix::net::UnixStream;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use xsan_protocol::error::Code;
use xsan_tests::support::browser::{Browser, ENTER, TAB};

use super::daily_work::{DIALOG, confirm, prepare, visit};
use super::photograph;
use crate::protection::{Lab, STOP_NODE};

pub(super) const IDLE: &str = "/usr/bin/virt-install --memory 64 --vcpus 1";
const MARKUP: &str = "<img src=x onerror=alert(1)>";
const GUESTS: &str = "table[aria-label=Guests]";
const TCP: (&str, &str) = ("libvirtd connects by", "tcp");

/// Brings the page of the first host out of its network namespace, through a Unix socket. Returns its address.
pub(super) fn relay(lab: &Lab) -> Result<String> {
    let (socket, listener) = (lab.network.directory.join("page"), TcpListener::bind("127.0.0.1:0")?);
    let (path, address) = (socket.display(), format!("https://{}", listener.local_addr()?));
    lab.run(1, &format!("socat UNIX-LISTEN:{path},fork TCP:192.168.1.11:9080 > /dev/null 2>&1 &"))?;
    lab.wait_for(1, &format!("test -S {path} && echo listens"), "listens")?;
    std::thread::spawn(move || -> io::Result<()> {
        loop {
            let (outer, inner) = (listener.accept()?.0, UnixStream::connect(&socket)?);
            let (to_outer, to_inner) = (outer.try_clone()?, inner.try_clone()?);
            std::thread::spawn(move || {
                (io::copy(&mut &outer, &mut &to_inner), to_inner.shutdown(Shutdown::Both))
            });
            std::thread::spawn(move || {
                (io::copy(&mut &inner, &mut &to_outer), to_outer.shutdown(Shutdown::Both))
            });
        }
    });
    Ok(address)
}

/// `options` choose the credentials of `xsan-cli`.
pub(super) fn sign_in(browser: &Browser, lab: &Lab, address: &str, options: &str) -> Result<()> {
    let page: Value = serde_json::from_str(&lab.run(1, &format!("xsan-cli {options} --json page"))?)?;
    let ticket = page["ticket"].as_str().context("the cluster is open")?;
    browser.open(&format!("{address}/#ticket={ticket}&guests"))?;
    browser.wait_text(GUESTS, "web")
}

/// Opens a dialog whose dry run must fail, and leaves it open.
fn refuses(browser: &Browser, button: &str, fields: &[(&str, &str)], reason: &str) -> Result<()> {
    prepare(browser, button, fields);
    browser.wait_text(DIALOG, "would be refused")?;
    browser.wait_text(DIALOG, reason)
}

fn tick_force(browser: &Browser) -> Result<()> {
    browser.value("document.querySelector('dialog [name=force]').focus()")?;
    browser.press(" ")?;
    browser.wait_text(DIALOG, "would be accepted")
}

fn protect(browser: &Browser, lab: &Lab) -> Result<()> {
    visit(browser, &["iso"]);
    refuses(browser, "Protect", &[], "because of its disk sda")?;
    browser.click("Cancel")?;
    visit(browser, &["Guests", "web"]);
    // The form takes only the keyboard.
    prepare(browser, "Protect", &[]);
    browser.press(&format!("h{TAB}iso"))?;
    browser.wait_text("dialog code", "xsan-cli vm protect web --priority high --apart-from iso")?;
    browser.wait_text(DIALOG, "would be accepted")?;
    assert_eq!(lab.info(1, "web")?["protected"], false);
    browser.press(ENTER)?;
    browser.wait_text("main", "high priority")?;
    // A change keeps the settings that it does not touch.
    prepare(browser, "Change protection", &[("Priority", "low")]);
    confirm(browser, "low priority");
    assert_eq!(lab.info(2, "web")?["record"]["apart_from"], json!(["iso"]));
    Ok(())
}

fn snapshot_and_roll_back(browser: &Browser, lab: &Lab) -> Result<()> {
    prepare(browser, "Take snapshot", &[("Name", "first")]);
    confirm(browser, "as after a power failure");
    browser.click("Close")?;
    // The dry run of a running guest ended at its freeze, before any check of the name.
    refuses(browser, "Take snapshot", &[("Name", "first")], "web@first")?;
    browser.click("Cancel")?;
    refuses(browser, "Roll back: first", &[], "running guest web")?;
    browser.click("Cancel")?;
    photograph(browser, &lab.network.directory, "guest");

    lab.run(1, "virsh destroy web; echo new 1<> /run/xsan/pools/pool/web")?;
    browser.wait_text("main", "It stays off until you start it")?;
    let content = || lab.run(1, "head -c 3 /run/xsan/pools/pool/web | tr '\\0' 0");
    lab.wait_for(1, "xsan-cli volume info pool/web", "which is shut off")?;
    prepare(browser, "Roll back: first", &[]);
    browser.wait_text(DIALOG, "pool/web@first, web-nbd@first")?;
    assert_eq!(content()?, "new");
    confirm(browser, "is rolled back");
    assert_eq!(content()?, "000");
    Ok(())
}

fn start_and_move(browser: &Browser, lab: &Lab) -> Result<()> {
    assert_eq!(prepare(browser, "Start", &[("Host", "host-3")]), "xsan-cli vm start web --on host-3");
    confirm(browser, "Starting web at host-3");
    assert_eq!(lab.wait_elsewhere(1, "web", 1)?, 3);
    browser.wait_text("main", "Take one on the page of host-3")?;
    let here = "import('/api.js').then((api) => api.post({ action: 'snapshot_guest', guest: 'web', name: 'x' })).catch((error) => error.number)";
    assert_eq!(browser.value(here)?, Code::GuestRefused.number());

    prepare(browser, "Move", &[("Host", "host-1"), ("libvirtd connects by", "tls")]);
    confirm(browser, "Its move has failed");
    prepare(browser, "Move", &[("Host", "host-1"), TCP]);
    confirm(browser, "Moving web to host-1");
    assert_eq!(lab.wait_elsewhere(1, "web", 3)?, 1);

    visit(browser, &["Guests"]);
    refuses(browser, "Evacuate: host-1", &[TCP], "only its host has its disk sda")?;
    tick_force(browser)?;
    photograph(browser, &lab.network.directory, "evacuation");
    assert_eq!(lab.info(1, "web")?["record"]["moving_to"], Value::Null);
    confirm(browser, "Not moved: iso");
    let host = lab.wait_elsewhere(1, "web", 1)?;
    prepare(browser, "Bring back: host-1", &[TCP]);
    confirm(browser, "Moving web to host-1");
    assert_eq!(lab.wait_elsewhere(1, "web", host)?, 1);
    Ok(())
}

fn lose_a_host(browser: &Browser, lab: &mut Lab) -> Result<()> {
    lab.run(1, "xsan-cli vm move web --to host-3 --transport tcp")?;
    lab.run(3, STOP_NODE)?;
    lab.switch_off(3)?;
    for text in ["unknown", "would not restart", "node host-3 was stopped cleanly", "GUEST_DOWN"] {
        browser.wait_text("main", text)?;
    }
    photograph(browser, &lab.network.directory, "guests");
    visit(browser, &["web"]);
    refuses(browser, "Start", &[("Host", "host-2")], "it may still run at host-3")?;
    tick_force(browser)?;
    photograph(browser, &lab.network.directory, "forced-start");
    confirm(browser, "Starting web at host-2");
    assert_eq!(lab.wait_elsewhere(1, "web", 3)?, 2);
    prepare(browser, "Unprotect", &[]);
    confirm(browser, "is no longer protected");
    assert_eq!(lab.info(1, "web")?["protected"], false);
    Ok(())
}

#[test]
fn an_operator_runs_the_guests_from_the_page_and_a_viewer_only_sees_them() -> Result<()> {
    let mut lab = Lab::start()?;
    lab.run(1, "truncate -s 1M /var/lib/install.iso")?;
    lab.define("iso", &format!("{IDLE} --disk /var/lib/install.iso,device=cdrom"), &[])?;
    lab.define("web", IDLE, &["nbd"])?;
    lab.define("odd", IDLE, &[])?;
    lab.run(1, &format!("virsh start web; virsh start iso; virsh domrename odd '{MARKUP}'"))?;
    let (address, browser) = (relay(&lab)?, Browser::start(&lab.network.directory)?);

    lab.run(1, "xsan-cli user create eve --role viewer --out eve.pem")?;
    sign_in(&browser, &lab, &address, "--credentials eve.pem")?;
    for name in ["Guests", "web", "Volumes", MARKUP] {
        visit(&browser, &[name]);
        browser.wait_text("main", "pool/")?;
        assert_eq!(browser.value("document.querySelectorAll('main button, main img').length")?, 0, "{name}");
    }
    let forced = "import('/api.js').then((api) => api.post({ action: 'shut_down_cluster' })).catch((error) => error.number)";
    assert_eq!(browser.value(forced)?, Code::Denied.number());

    sign_in(&browser, &lab, &address, "")?;
    protect(&browser, &lab)?;
    snapshot_and_roll_back(&browser, &lab)?;
    start_and_move(&browser, &lab)?;
    lose_a_host(&browser, &mut lab)?;

    // A paused guest is saved at once, and these guests would ignore a shutdown.
    lab.run(2, "virsh suspend web")?;
    lab.run(1, "virsh destroy iso; virsh dumpxml iso > iso.xml; virsh undefine iso; virsh create iso.xml")?;
    lab.wait_for(1, "xsan-cli cluster shutdown --dry-run", "transient")?;
    visit(&browser, &["Guests"]);
    refuses(&browser, "Shut down cluster", &[], "is transient")?;
    browser.click("Cancel")?;
    lab.run(1, "virsh destroy iso")?;
    lab.wait_for(1, "xsan-cli cluster shutdown --dry-run | grep -c iso", "0")?;
    prepare(&browser, "Shut down cluster", &[]);
    browser.wait_text(DIALOG, "web at host-2")?;
    confirm(&browser, "Shutting down 1 guest");
    browser.wait_text("#stale", "does not answer")?;
    lab.wait_for(2, "virsh list --all --managed-save", "saved")?;
    assert_eq!(browser.errors()?, [""; 0]);
    Ok(())
}
