//! An operator gets back last night's volume, a guest and deleted objects, from the page alone. The guests never boot.

use anyhow::Result;
use xsan_tests::support::browser::Browser;

use super::daily_work::{DIALOG, confirm, prepare, visit};
use super::guests::{IDLE, relay, sign_in};
use super::photograph;
use crate::protection::Lab;

/// Opens the dialog for the oldest point of a source, and returns its command.
fn choose_oldest(browser: &Browser, source: &str, fields: &[(&str, &str)]) -> Result<String> {
    visit(browser, &["Backups", "night", source]);
    browser.wait_text("table", "Restore")?;
    let label = browser.value("[...document.querySelectorAll('td button')].at(-1).ariaLabel")?;
    Ok(prepare(browser, label.as_str().unwrap_or_default(), fields))
}

fn restore(browser: &Browser, lab: &Lab) -> Result<()> {
    let command = choose_oldest(browser, "data", &[])?;
    assert!(
        command.starts_with("xsan-cli backup restore data@") && command.ends_with("--name data-restored")
    );
    browser.wait_text(DIALOG, "would be accepted")?;
    photograph(browser, &lab.network.directory, "restore");
    confirm(browser, "Close");
    browser.click("Close")?;
    photograph(browser, &lab.network.directory, "points");
    lab.wait_for(1, "xsan-cli events", "volume data-restored is restored")?;
    assert_eq!(lab.run(3, "xsan-cli volume export data-restored - --format raw 2>&- | head -c 5")?, "night");

    choose_oldest(browser, "guest:web", &[("Name", "web")])?;
    browser.wait_text(DIALOG, "restore a copy under another name")?;
    browser.fill("Name", "web-2")?;
    browser.wait_text(DIALOG, "The saved definition")?;
    confirm(browser, "Close");
    browser.click("Close")?;
    lab.wait_for(1, "xsan-cli events", "guest web-2 is restored")?;
    visit(browser, &["Guests", "web-2"]);
    prepare(browser, "Start", &[]);
    confirm(browser, "Starting web-2 at host-2");
    lab.wait_for(2, "virsh domstate web-2", "running")?;
    assert_eq!(lab.run(2, "head -c 5 /run/xsan/pools/pool/web-2")?, "night");
    Ok(())
}

fn undelete(browser: &Browser, lab: &Lab) -> Result<()> {
    visit(browser, &["Buckets", "photos"]);
    prepare(browser, "Settings", &[("Keep deleted", " ")]);
    confirm(browser, "Bucket photos is changed");
    browser.wait_text("main", "enabled")?;
    browser.click("Details: a").and_then(|()| browser.wait_text(DIALOG, "null"))?;
    browser.click("Close")?;
    browser.click("Choose all on this page")?;
    browser.wait_text("main", "Chosen: a, b, c")?;
    browser.value("document.querySelector('[aria-label=\"Choose: c\"]').click()")?;
    browser.wait_text("main", "Choose all on this page")?;
    photograph(browser, &lab.network.directory, "objects");
    let command = prepare(browser, "Delete chosen", &[]);
    assert_eq!(command, "xsan-cli object delete photos/a\nxsan-cli object delete photos/b");
    confirm(browser, "2 objects are deleted");
    lab.refuses(1, "xsan-cli object info photos/b", "351");

    browser.click("Show versions")?;
    prepare(browser, "Undelete: a", &[]);
    confirm(browser, "Object a is back");
    photograph(browser, &lab.network.directory, "versions");
    assert_eq!(lab.run(2, "xsan-cli object get photos/a -")?, "night");
    lab.refuses(1, "xsan-cli object info photos/b", "351");
    Ok(())
}

#[test]
fn an_operator_restores_a_volume_and_a_guest_and_undeletes_an_object() -> Result<()> {
    let (lab, repository) = (Lab::start()?, tempfile::tempdir()?);
    lab.define("web", IDLE, &["nbd"])?;
    let write = |text: &str| {
        let import = "truncate -s 1M text; xsan-cli volume import data text --format raw --overwrite";
        lab.run(1, &format!("cd; echo {text} > text; cat text 1<> /run/xsan/pools/pool/web; {import}"))
    };
    write("night")?;
    lab.run(1, "xsan-cli bucket create photos; for key in a b c; do echo night | xsan-cli object put photos/$key -; done")?;
    let (address, browser) = (relay(&lab)?, Browser::start(&lab.network.directory)?);
    sign_in(&browser, &lab, &address, "")?;

    visit(&browser, &["Backups"]);
    crate::repositories::begin(repository.path());
    let directory = repository.path().display().to_string();
    let fields = [
        ("Name", "night"),
        ("Volumes", "data"),
        ("Guests", "web"),
        ("Repository", &directory),
        ("Node", "host-2"),
    ];
    prepare(&browser, "Create schedule", &fields);
    browser.wait_text(DIALOG, "would be accepted")?;
    confirm(&browser, "Schedule night is created");
    visit(&browser, &["night"]);
    browser.wait_text("table", "guest:web")?;
    lab.wait_for(1, "xsan-cli backup schedule list", " ok")?;
    photograph(&browser, &lab.network.directory, "schedule");

    write("today")?;
    let command = prepare(&browser, "Change: night", &[("Newest points", "7")]);
    confirm(&browser, "Schedule night is changed");
    browser.wait_text("main", "the newest 7 points")?;
    assert!(lab.run(1, &command)?.contains("nothing changed"), "{command}");
    lab.run(1, "xsan-cli backup schedule run night")?;

    restore(&browser, &lab)?;
    undelete(&browser, &lab)?;
    assert_eq!(browser.errors()?, [""; 0]);
    Ok(())
}
