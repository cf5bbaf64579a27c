//! Drives a headless Chromium through the W3C WebDriver protocol.

use crate::{Cluster, Json, Process, Run, eventually, prerequisites};
use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::process::Command;

/// How long to wait for a page to change, in seconds.
const TIMEOUT_SECS: u64 = 90;
/// The key under which the protocol returns a reference to an element.
const ELEMENT: &str = "element-6066-11e4-a52e-4f735466cecf";
/// The protocol's code of the Enter key.
pub const ENTER: &str = "\u{e007}";

/// A browser with one tab. It is closed when dropped. Elements are given as XPath expressions.
pub struct Browser {
    /// The program and the arguments that run curl in the driver's network namespace.
    curl: Command,
    /// Holds the body of a request, which can be too long for an argument.
    body_file: PathBuf,
    /// The URL of the WebDriver session.
    session: String,
    _driver: Process,
}

impl Browser {
    /// Starts a browser that accepts any certificate.
    pub fn start(cluster: &Cluster) -> Result<Browser> {
        Browser::start_with(cluster.program("chromedriver"), Command::new("curl"), &cluster.path(""))
    }

    /// Like [`Browser::start`], with commands that run chromedriver and curl in one network namespace, and with a
    /// directory for temporary files.
    pub fn start_with(mut chromedriver: Command, curl: Command, dir: &Path) -> Result<Browser> {
        prerequisites::require(&["curl"])?;
        // Port 0 makes the driver choose a port, which it reveals only in its output and its log.
        let log = dir.join("chromedriver.log");
        let driver = chromedriver.arg("--port=0").arg(format!("--log-path={}", log.display())).start()?;
        let port: u16 = eventually(TIMEOUT_SECS, || {
            let log = std::fs::read_to_string(&log)?;
            let (_, rest) = log.split_once("started successfully on port ").context("no port in the log")?;
            Ok(rest.split_once('\n').context("the line is incomplete")?.0.parse()?)
        })?;
        let body_file = dir.join("webdriver.json");
        let mut browser =
            Browser { curl, body_file, session: format!("http://127.0.0.1:{port}/session"), _driver: driver };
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
            "timeouts": {"script": TIMEOUT_SECS * 1000},
        });
        let created = browser.command("", json!({"capabilities": {"alwaysMatch": capabilities}}))?;
        browser.session += &format!("/{}", created.string("sessionId")?);
        Ok(browser)
    }

    fn request(&self, method: &str, path: &str) -> Command {
        let mut curl = Command::new(self.curl.get_program());
        curl.args(self.curl.get_args()).words("--silent --show-error --noproxy * --request").arg(method);
        curl.arg(format!("{}{path}", self.session));
        curl
    }

    fn command(&self, path: &str, parameters: Value) -> Result<Value> {
        let body = parameters.to_string();
        std::fs::write(&self.body_file, &body)?;
        let mut request = self.request("POST", path);
        request.words("--header Content-Type:application/json --header Expect: --data-binary");
        let response = request.arg(format!("@{}", self.body_file.display())).run()?;
        let value = serde_json::from_str::<Value>(&response)?["value"].take();
        ensure!(value["error"].is_null(), "{path} {body:.500} failed: {}", value["message"]);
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

    /// Runs a script in the page, whatever its content security policy says.
    pub fn inject(&self, script: &str) -> Result<()> {
        let result = self.devtools("Runtime.evaluate", json!({"expression": script}))?;
        ensure!(result["exceptionDetails"].is_null(), "the script has failed: {result}");
        Ok(())
    }

    /// Opens a page of the dashboard without a reload, and waits for its content.
    pub fn visit(&self, page: &str) -> Result<()> {
        self.evaluate(&format!(
            "location.hash === '#/{page}' || new Promise((done) => {{
                addEventListener('hashchange', () => done(), {{ once: true }});
                location.hash = '#/{page}';
            }})"
        ))?;
        self.wait_for("//main//section")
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

    /// Chooses a file in an input of the type `file`.
    pub fn upload(&self, xpath: &str, file: &Path) -> Result<()> {
        self.with_element(xpath, |id| self.command(&format!("/element/{id}/value"), json!({"text": file})))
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
        let _ = self.request("DELETE", "").run();
    }
}
