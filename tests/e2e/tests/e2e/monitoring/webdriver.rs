//! Drives a headless Chromium through the W3C WebDriver protocol.

use anyhow::{Context, Result, ensure};
use e2e::{Cluster, Json, Process, Run, eventually};
use serde_json::{Value, json};
use std::path::Path;
use std::process::Command;

/// How long to wait for a page to change, in seconds.
const TIMEOUT_SECS: u64 = 90;
/// The key under which the protocol returns a reference to an element.
const ELEMENT: &str = "element-6066-11e4-a52e-4f735466cecf";
/// The protocol's code of the Enter key.
pub const ENTER: &str = "\u{e007}";

/// A browser with one tab. It is closed when dropped. Elements are given as XPath expressions.
pub struct Browser {
    agent: ureq::Agent,
    /// The URL of the WebDriver session.
    session: String,
    _driver: Process,
}

impl Browser {
    /// Starts a browser that accepts any certificate.
    pub fn start(cluster: &Cluster) -> Result<Browser> {
        // Port 0 makes the driver choose a port, which it reveals only in its output and its log.
        let log = cluster.path("chromedriver.log");
        let driver = cluster
            .program("chromedriver")
            .arg("--port=0")
            .arg(format!("--log-path={}", log.display()))
            .start()?;
        let port: u16 = eventually(TIMEOUT_SECS, || {
            let log = std::fs::read_to_string(&log)?;
            let (_, rest) = log.split_once("started successfully on port ").context("no port in the log")?;
            Ok(rest.split_once('\n').context("the line is incomplete")?.0.parse()?)
        })?;
        let agent = ureq::Agent::config_builder().proxy(None).http_status_as_error(false).build().new_agent();
        let mut browser =
            Browser { agent, session: format!("http://127.0.0.1:{port}/session"), _driver: driver };
        // With a pipe instead of a port, the browser exits when the driver dies.
        let args = [
            "--headless",
            "--no-sandbox",
            "--disable-gpu",
            "--no-proxy-server",
            "--hide-scrollbars",
            "--remote-debugging-pipe",
        ];
        let capabilities = json!({
            "acceptInsecureCerts": true, "goog:chromeOptions": {"args": args}, "goog:loggingPrefs": {"browser": "ALL"},
        });
        let created = browser.command("", json!({"capabilities": {"alwaysMatch": capabilities}}))?;
        browser.session += &format!("/{}", created.string("sessionId")?);
        Ok(browser)
    }

    fn command(&self, path: &str, parameters: Value) -> Result<Value> {
        let request = self.agent.post(format!("{}{path}", self.session)).content_type("application/json");
        let mut response = request.send(parameters.to_string())?;
        let value = serde_json::from_str::<Value>(&response.body_mut().read_to_string()?)?["value"].take();
        ensure!(response.status() == 200, "{path} {parameters} failed: {}", value["message"]);
        Ok(value)
    }

    /// Sends a command of the Chrome DevTools Protocol.
    fn devtools(&self, name: &str, parameters: Value) -> Result<Value> {
        self.command("/goog/cdp/execute", json!({"cmd": name, "params": parameters}))
    }

    /// Navigates to `url`. If only its fragment differs, the page is not reloaded.
    pub fn open(&self, url: &str) -> Result<()> {
        self.command("/url", json!({"url": url})).map(drop)
    }

    /// Returns the value of a JavaScript expression, after waiting for it if it is a promise.
    pub fn evaluate(&self, expression: &str) -> Result<Value> {
        self.command("/execute/sync", json!({"script": format!("return {expression}"), "args": []}))
    }

    /// Retries `action` on an element until it succeeds. A failure includes the text of the page.
    fn with_element(&self, xpath: &str, action: impl Fn(&str) -> Result<Value>) -> Result<()> {
        let attempt =
            || action(self.command("/element", json!({"using": "xpath", "value": xpath}))?.string(ELEMENT)?);
        let page = || format!("the page shows {:?}", self.evaluate("document.body.innerText"));
        eventually(TIMEOUT_SECS, attempt).map(drop).with_context(page)
    }

    /// Waits until an element exists.
    pub fn wait_for(&self, xpath: &str) -> Result<()> {
        self.with_element(xpath, |_| Ok(Value::Null))
    }

    /// Waits for an element and clicks it.
    pub fn click(&self, xpath: &str) -> Result<()> {
        self.with_element(xpath, |id| self.command(&format!("/element/{id}/click"), json!({})))
    }

    /// Waits for an input field and replaces its text with keystrokes.
    pub fn fill(&self, xpath: &str, keys: &str) -> Result<()> {
        // Control, A, and the release of Control select the old text.
        let text = format!("\u{e009}a\u{e000}{keys}");
        self.with_element(xpath, |id| self.command(&format!("/element/{id}/value"), json!({"text": text})))
    }

    /// Sets the size of the viewport in CSS pixels, and the system's colour scheme, which is `light` or `dark`.
    pub fn set_screen(&self, width: u32, height: u32, scheme: &str) -> Result<()> {
        let metrics = json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        self.devtools("Emulation.setDeviceMetricsOverride", metrics)?;
        let features = json!([{"name": "prefers-color-scheme", "value": scheme}]);
        self.devtools("Emulation.setEmulatedMedia", json!({"features": features})).map(drop)
    }

    /// Writes the viewport to a PNG file.
    pub fn screenshot(&self, file: &Path) -> Result<()> {
        let image = self.devtools("Page.captureScreenshot", json!({}))?;
        std::fs::write(file, image.string("data")?)?;
        let decoded = Command::new("base64").arg("--decode").arg(file).outcome()?.success()?;
        Ok(std::fs::write(file, decoded.stdout)?)
    }

    /// Returns the errors and warnings that the console has shown since the previous call.
    pub fn console_errors(&self) -> Result<Vec<Value>> {
        let mut entries: Vec<Value> =
            serde_json::from_value(self.command("/se/log", json!({"type": "browser"}))?)?;
        entries.retain(|entry| entry["level"] == "SEVERE" || entry["level"] == "WARNING");
        Ok(entries)
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = self.agent.delete(&self.session).call();
    }
}
