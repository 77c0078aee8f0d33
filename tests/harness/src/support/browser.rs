//! Headless Chromium, through WebDriver. It finds elements by their text, as a user does.
//!
//! The browser resolves no names and uses no proxy, so it reaches only the addresses that a test gives it.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};

use crate::support::http;
use crate::support::process::Running;
use crate::support::wait::{Look, until};

const DEADLINE: Duration = Duration::from_secs(90);
/// WebDriver's codes for keys.
pub const TAB: &str = "\u{E004}";
pub const ENTER: &str = "\u{E007}";
pub const ESCAPE: &str = "\u{E00C}";

pub struct Browser {
    session: String,
    downloads: PathBuf,
    _driver: Running,
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Otherwise the browser ends with its driver, whose pipe it reads.
        let _ = http::send("DELETE", &self.session, "application/json", String::new());
    }
}

impl Browser {
    /// Starts a browser that keeps its files in `directory`.
    pub fn start(directory: &Path) -> Result<Self> {
        let log = directory.join("chromedriver.log");
        let mut command = Command::new("chromedriver");
        command.arg("--port=0").env("HOME", directory).stdin(Stdio::null()).stdout(File::create(&log)?);
        let driver = Running::start(&mut command).context("tools/setup clients installs it")?;
        let port: u16 = until("chromedriver to listen", DEADLINE, || {
            let text = fs::read_to_string(&log)?;
            let port = text
                .split_once("successfully on port ")
                .and_then(|(_, rest)| rest.split_once('.')?.0.parse().ok());
            Ok(port.map_or(Look::NotYet(text), Look::Done))
        })?;
        let profile = format!("--user-data-dir={}", directory.join("browser").display());
        let arguments = [
            "--headless=new",
            // The tests run as root.
            "--no-sandbox",
            "--disable-gpu",
            "--remote-debugging-pipe",
            "--no-proxy-server",
            "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.*",
            "--disable-background-networking",
            "--disable-component-update",
            &profile,
        ];
        let downloads = directory.join("downloads");
        let options = json!({ "args": arguments, "prefs": { "download.default_directory": downloads } });
        let wanted = json!({
            "acceptInsecureCerts": true, "goog:chromeOptions": options, "goog:loggingPrefs": { "browser": "ALL" },
        });
        let mut browser =
            Self { session: format!("http://127.0.0.1:{port}/session"), downloads, _driver: driver };
        let begun = browser.post("", &json!({ "capabilities": { "alwaysMatch": wanted } }))?;
        browser.session += &format!("/{}", begun["sessionId"].as_str().context("the session has no id")?);
        browser.resize(1280, 900).map(|()| browser)
    }

    fn post(&self, path: &str, body: &Value) -> Result<Value> {
        let answer =
            http::send("POST", &format!("{}{path}", self.session), "application/json", body.to_string())?;
        Ok(serde_json::from_str::<Value>(&answer)?["value"].take())
    }

    pub fn open(&self, url: &str) -> Result<()> {
        self.post("/url", &json!({ "url": url })).map(drop)
    }

    pub fn resize(&self, width: u32, height: u32) -> Result<()> {
        let size = json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.post(
            "/goog/cdp/execute",
            &json!({ "cmd": "Emulation.setDeviceMetricsOverride", "params": size }),
        )
        .map(drop)
    }

    /// `scheme` is light or dark.
    pub fn prefer(&self, scheme: &str) -> Result<()> {
        let media = json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] });
        self.post("/goog/cdp/execute", &json!({ "cmd": "Emulation.setEmulatedMedia", "params": media }))
            .map(drop)
    }

    /// Returns the value of an expression in JavaScript. It waits for a promise.
    pub fn value(&self, expression: &str) -> Result<Value> {
        self.post("/execute/sync", &json!({ "script": format!("return {expression}"), "args": [] }))
    }

    /// Fails if axe-core finds a serious barrier. A finding must last, because the page replaces its elements during a check.
    pub fn check_accessibility(&self) -> Result<()> {
        if self.value("typeof axe")? == "undefined" {
            let file = concat!(
                env!("CARGO_MANIFEST_DIR"),
                "/../../target/page-linters/node_modules/axe-core/axe.min.js"
            );
            self.post("/execute/sync", &json!({ "script": fs::read_to_string(file)?, "args": [] }))?;
        }
        let serious = "axe.run({ resultTypes: ['violations'] }).then((found) => found.violations
            .filter((one) => ['serious', 'critical'].includes(one.impact))
            .map((one) => `${one.id}: ${one.nodes[0].html}`))";
        until("a page without barriers", DEADLINE, || {
            let found = self.value(serious)?;
            Ok(if found == json!([]) { Look::Done(()) } else { Look::NotYet(found.to_string()) })
        })
    }

    /// The visible text of the first element with this CSS selector.
    pub fn text(&self, selector: &str) -> Result<String> {
        let text = self.value(&format!("document.querySelector({})?.innerText ?? ''", json!(selector)))?;
        Ok(text.as_str().unwrap_or_default().to_owned())
    }

    pub fn wait_text(&self, selector: &str, wanted: &str) -> Result<()> {
        until(&format!("{wanted:?} in {selector}"), DEADLINE, || {
            Ok(if self.text(selector)?.contains(wanted) {
                Look::Done(())
            } else {
                Look::NotYet(self.text("body")?)
            })
        })
    }

    /// Clicks the link or button with this text or label. While a dialog is open, only its buttons count.
    pub fn click(&self, label: &str) -> Result<()> {
        let find = format!(
            "[...(document.querySelector('dialog[open]') ?? document).querySelectorAll('a, button:enabled')]\
             .find((one) => [one.innerText, one.ariaLabel].includes({}))",
            json!(label)
        );
        until(&format!("a click on {label:?}"), DEADLINE, || {
            let found = self.value(&find)?;
            let Some(id) = found.as_object().and_then(|element| element.values().next()?.as_str()) else {
                return Ok(Look::NotYet(self.text("body")?));
            };
            // The page may have replaced the element meanwhile.
            let clicked = self.post(&format!("/element/{id}/click"), &json!({}));
            Ok(clicked.map_or_else(|error| Look::NotYet(format!("{error:#}")), |_| Look::Done(())))
        })
    }

    /// Types into the field of the open dialog whose label begins with this text. A chooser of files takes a path.
    pub fn fill(&self, label: &str, text: &str) -> Result<()> {
        let found = self.value(&format!(
            "[...document.querySelectorAll('dialog label')].find((one) => one.innerText.startsWith({}))?.control",
            json!(label)
        ))?;
        let id = found.as_object().and_then(|element| element.values().next()?.as_str());
        let id = id.with_context(|| format!("the dialog has no field {label:?}"))?;
        self.post("/execute/sync", &json!({ "script": "arguments[0].value = ''", "args": [found] }))?;
        self.post(&format!("/element/{id}/value"), &json!({ "text": text })).map(drop)
    }

    /// Waits until the browser has saved a text file, and returns its content.
    pub fn downloaded(&self, name: &str) -> Result<String> {
        until(&format!("the download of {name}"), DEADLINE, || {
            let text = fs::read_to_string(self.downloads.join(name)).unwrap_or_default();
            Ok(if text.is_empty() { Look::NotYet(self.text("body")?) } else { Look::Done(text) })
        })
    }

    /// Presses keys, wherever the focus is.
    pub fn press(&self, keys: &str) -> Result<()> {
        let strokes = keys
            .chars()
            .flat_map(|key| ["keyDown", "keyUp"].map(|kind| json!({ "type": kind, "value": key })));
        let keyboard = json!({ "type": "key", "id": "keyboard", "actions": Vec::from_iter(strokes) });
        self.post("/actions", &json!({ "actions": [keyboard] })).map(drop)
    }

    /// Returns a PNG file in Base64.
    pub fn screenshot(&self) -> Result<String> {
        let answer = http::get_json(&format!("{}/screenshot", self.session))?;
        Ok(answer["value"].as_str().context("it is no text")?.to_owned())
    }

    /// Returns the errors of scripts and the violations of the page's policy, since the last call.
    pub fn errors(&self) -> Result<Vec<String>> {
        let log = self.post("/se/log", &json!({ "type": "browser" }))?;
        let errors = log
            .as_array()
            .into_iter()
            .flatten()
            .filter(|line| line["level"] == "SEVERE" && line["source"] != "network");
        Ok(errors.map(|line| line["message"].to_string()).collect())
    }
}
